//! Builds a Rust project with Cargo.

use std::{
    path::{Path, PathBuf},
    process::Stdio,
};

use serde::Deserialize;
use serde_json::Value;
use tokio::process::Command;

use super::{BuildError, INSTALL_RUST, Step};
use crate::{output::print_hint, run::project::parent};

const TARGET: &str = "wasm32-wasip2";
/// The features of Tokio that need threads, sockets or signals.
const NATIVE_FEATURES: [&str; 6] = ["full", "net", "rt-multi-thread", "fs", "process", "signal"];
const NATIVE_SERVER_HINT: &str = "\
Tokio's network, threads and files do not build for WASI. An axum Router runs without them, as in the project of \
`coracle new`; see docs/apps/rust.md. To keep them, run the app as a Linux container.";

/// Returns the path of the project's binary.
pub async fn build(dir: &Path) -> Result<PathBuf, BuildError> {
    /// A `compiler-artifact` message.
    #[derive(Deserialize)]
    struct Artifact {
        filenames: Vec<PathBuf>,
    }

    let mut cargo = Step::new(dir, "cargo", &["build", "--release", "--target", TARGET], INSTALL_RUST);
    cargo.command.arg("--message-format=json-render-diagnostics").stdout(Stdio::piped());
    let messages = match cargo.run().await {
        Err(BuildError::Command { .. }) if is_target_missing(dir).await => {
            let tool = format!("Rust's {TARGET} target");
            let fix = "run `rustup target add wasm32-wasip2`";
            return Err(BuildError::MissingTool { tool, fix });
        }
        Err(error @ BuildError::Command { .. }) if has_native_server(dir) => {
            print_hint(NATIVE_SERVER_HINT);
            return Err(error);
        }
        messages => messages?,
    };

    let artifacts = messages.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice(line).ok());
    let files = artifacts.flat_map(|artifact: Artifact| artifact.filenames);
    // A dependency that is also a cdylib stays in `deps`.
    let binaries: Vec<_> = files.filter(|file| is_wasm(file) && !parent(file).ends_with("deps")).collect();
    match binaries.as_slice() {
        [binary] => Ok(binary.clone()),
        [] => {
            Err(BuildError::Settings("Cargo produced no .wasm file; a library needs crate-type = [\"cdylib\"]".into()))
        }
        several => Err(BuildError::Settings(format!("Cargo produced several .wasm files; run one of {several:?}"))),
    }
}

async fn is_target_missing(dir: &Path) -> bool {
    let mut rustc = Command::new("rustc");
    let output = rustc.args(["--print", "target-libdir", "--target", TARGET]).current_dir(dir).output().await;
    output.is_ok_and(|output| !Path::new(String::from_utf8_lossy(&output.stdout).trim()).exists())
}

fn has_native_server(dir: &Path) -> bool {
    let text = fs_utils::text::read(&dir.join("Cargo.toml")).unwrap_or_default();
    let manifest: Value = toml::from_str(&text).unwrap_or_default();
    let features = manifest["dependencies"]["tokio"]["features"].as_array();
    features.into_iter().flatten().any(|feature| NATIVE_FEATURES.iter().any(|native| feature == native))
}

fn is_wasm(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "wasm")
}
