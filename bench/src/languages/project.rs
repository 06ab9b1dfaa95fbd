//! Creates and builds the projects.

use std::{
    env, fs,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use tempfile::TempDir;
use tokio::process::Command;

use super::{BUILD_TIMEOUT, Language};
use crate::{Arguments, command, error::BenchError};

/// Every project responds with this text, until it is edited.
pub const GREETING: &str = "Hello from";
/// The name of the project's directory and Deployment.
pub const NAME: &str = "app";
const GUESTBOOK_DIR: &str = "wasm-examples/testing/guestbook";
const GUESTBOOK_FILES: [&str; 4] = ["Cargo.toml", "spin.toml", "schema.sql", "src/lib.rs"];
/// `scripts/setup.sh` installs Go here if the host's is too old.
const GO_DIR: &str = ".tools/go/bin";

/// A project in a temporary directory.
pub struct Project {
    pub language: Language,
    /// The text of [`Self::source`] before any edit.
    pub original_source: String,
    temp_dir: TempDir,
}

impl Project {
    pub async fn create(arguments: &Arguments, language: Language) -> Result<Self, BenchError> {
        let temp_dir = arguments.temp_dir()?;
        let dir = temp_dir.path().join(NAME);
        if let Some(template) = language.template() {
            let mut new = Command::new(&arguments.coracle);
            command::output(new.args(["new", "--template", template]).arg(&dir)).await?;
        } else {
            fs::create_dir_all(dir.join("src")).map_err(BenchError::file(&dir))?;
            for file in GUESTBOOK_FILES {
                let original = Path::new(GUESTBOOK_DIR).join(file);
                fs::copy(&original, dir.join(file)).map_err(BenchError::file(&original))?;
            }
        }

        let source = dir.join(language.source());
        let original_source = fs::read_to_string(&source).map_err(BenchError::file(&source))?;
        if !original_source.contains(GREETING) {
            return Err(BenchError::Other(format!("failed to find {GREETING:?} in {}", source.display())));
        }
        Ok(Self { language, original_source, temp_dir })
    }

    /// Builds the project without deploying it, and returns the wall time.
    pub async fn build(&self, arguments: &Arguments) -> Result<Duration, BenchError> {
        let mut build = self.run_command(arguments)?;
        let started = Instant::now();
        command::output_within(BUILD_TIMEOUT, build.arg("--dry-run")).await?;
        Ok(started.elapsed())
    }

    pub fn dir(&self) -> PathBuf {
        self.scratch_dir().join(NAME)
    }

    /// A directory for files that must not trigger a rebuild.
    pub fn scratch_dir(&self) -> &Path {
        self.temp_dir.path()
    }

    pub fn source(&self) -> PathBuf {
        self.dir().join(self.language.source())
    }

    /// Returns `coracle run` for this project.
    pub fn run_command(&self, arguments: &Arguments) -> Result<Command, BenchError> {
        let cache = arguments.build_cache.clone().unwrap_or_else(|| self.scratch_dir().join("cache"));
        let cache = std::path::absolute(&cache).map_err(BenchError::file(&cache))?;

        let mut run = with_go(Command::new(&arguments.coracle))?;
        run.arg("run").arg(self.dir()).args(["--name", NAME, "--port", &arguments.port.to_string()]);
        run.env("CORACLE_CACHE_DIR", cache).env_remove("CARGO_TARGET_DIR");
        if self.language == Language::Guestbook {
            run.arg("--sqlite-schema").arg(self.dir().join("schema.sql"));
        }
        Ok(run)
    }
}

/// Puts the Go toolchain first in the `PATH` of `command`.
pub fn with_go(mut command: Command) -> Result<Command, BenchError> {
    let mut path = std::path::absolute(GO_DIR).map_err(BenchError::file(GO_DIR))?.into_os_string();
    path.push(":");
    path.push(env::var_os("PATH").unwrap_or_default());
    command.env("PATH", path);
    Ok(command)
}
