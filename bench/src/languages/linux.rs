//! The projects for the Linux target. Their base images are made of this host's interpreters.

use std::{
    fs,
    path::{Path, PathBuf},
};

use test_support::{FakeRegistry, base_images};
use tokio::process::Command;

use super::{BUILD_TIMEOUT, Language};
use crate::{Arguments, command, error::BenchError};

const EXPRESS_PACKAGE: &str = r#"{"type": "module", "dependencies": {"express": "5"}}"#;
const EXPRESS_SERVER: &str = r#"import express from "express";

const app = express();
app.get("/", (_request, response) => response.send("Hello from Express\n"));
app.listen(process.env.PORT);
"#;

/// A mirror of Docker Hub with one base image.
pub struct Mirror {
    _registry: FakeRegistry,
    config: PathBuf,
}

/// Completes the project in `dir`, and serves its base image.
pub async fn set_up(
    arguments: &Arguments,
    language: Language,
    dir: &Path,
    scratch_dir: &Path,
) -> Result<Mirror, BenchError> {
    let write = |path: PathBuf, text: &str| fs::write(&path, text).map_err(BenchError::file(&path));
    let registry = FakeRegistry::start();
    if language == Language::JavascriptLinux {
        fs::create_dir(dir).map_err(BenchError::file(dir))?;
        write(dir.join("package.json"), EXPRESS_PACKAGE)?;
        write(dir.join(language.source()), EXPRESS_SERVER)?;
        base_images::serve_node(&registry);
    } else {
        let for_wasm = dir.join("coracle.toml");
        fs::remove_file(&for_wasm).map_err(BenchError::file(&for_wasm))?;
        base_images::serve_python(&registry);
    }

    let config = scratch_dir.join("registries.yaml");
    write(config.clone(), &base_images::mirror_config(&registry))?;
    let mirror = Mirror { _registry: registry, config };

    // This records the base image's digest, so that later builds do not need the mirror.
    let mut init = Command::new(&arguments.coracle);
    init.args(["init", "--target", "linux"]).arg(dir).env("CORACLE_CACHE_DIR", scratch_dir.join("init-cache"));
    mirror.configure(&mut init);
    command::output_within(BUILD_TIMEOUT, &mut init).await?;
    Ok(mirror)
}

impl Mirror {
    /// Makes a client pull only from this mirror.
    pub fn configure(&self, client: &mut Command) {
        client.env("CORACLE_PRIVATE_REGISTRY", &self.config).env("CORACLE_DISABLE_DEFAULT_REGISTRY_ENDPOINT", "true");
    }
}
