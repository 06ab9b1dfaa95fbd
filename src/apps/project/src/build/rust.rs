//! Builds a Rust project with Cargo.

use std::{
    env,
    path::{Path, PathBuf},
    process::Stdio,
};

use serde::Deserialize;
use serde_json::Value;
use tokio::process::Command;

use super::{BuildError, INSTALL_RUST, Step};
use crate::{Reporter, detect::parent};

const TARGET: &str = "wasm32-wasip2";
/// The features of Tokio that need threads, sockets or signals.
const NATIVE_FEATURES: [&str; 6] = ["full", "net", "rt-multi-thread", "fs", "process", "signal"];
/// Crates that open sockets or start threads.
const NATIVE_CRATES: [&str; 8] = ["actix-web", "diesel", "poem", "rocket", "salvo", "sqlx", "tide", "warp"];
pub const MESSAGE_FORMAT: &str = "--message-format=json-render-diagnostics";

/// A `compiler-artifact` message.
#[derive(Deserialize)]
pub struct Artifact {
    filenames: Vec<PathBuf>,
    pub executable: Option<PathBuf>,
}

/// Returns the path of the project's binary.
pub async fn build(dir: &Path, reporter: &Reporter) -> Result<PathBuf, BuildError> {
    if let Some(reason) = native_tokio(dir) {
        return Err(BuildError::Unsupported(reason));
    }

    let mut cargo = Step::new(dir, "cargo", &["build", "--release", "--target", TARGET], INSTALL_RUST);
    cargo.command.arg(MESSAGE_FORMAT).stdout(Stdio::piped());
    let messages = match cargo.run(reporter).await {
        Err(BuildError::Command { .. }) if is_target_missing(dir, TARGET).await => {
            return Err(BuildError::MissingTarget(TARGET.to_owned()));
        }
        Err(error @ BuildError::Command { .. }) => return Err(check(dir).err().unwrap_or(error)),
        messages => messages?,
    };

    let files = artifacts(&messages).flat_map(|artifact| artifact.filenames);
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

/// Fails with [`BuildError::Unsupported`] if the manifest has a dependency that is unlikely to run as Wasm.
pub fn check(dir: &Path) -> Result<(), BuildError> {
    let dependencies = dependencies(dir);
    let native = NATIVE_CRATES.into_iter().find(|name| dependencies.get(name).is_some());
    let reason = native_tokio(dir).or_else(|| Some(format!("{} needs sockets or threads", native?)));
    reason.map_or(Ok(()), |reason| Err(BuildError::Unsupported(reason)))
}

/// Parses the output of Cargo with [`MESSAGE_FORMAT`].
pub fn artifacts(messages: &[u8]) -> impl Iterator<Item = Artifact> {
    messages.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice(line).ok())
}

pub async fn is_target_missing(dir: &Path, target: &str) -> bool {
    let mut rustc = Command::new("rustc");
    let output = rustc.args(["--print", "target-libdir", "--target", target]).current_dir(dir).output().await;
    output.is_ok_and(|output| !Path::new(String::from_utf8_lossy(&output.stdout).trim()).exists())
}

/// Describes a feature for which Tokio rejects WASI. With `tokio_unstable`, it accepts some.
fn native_tokio(dir: &Path) -> Option<String> {
    let configs = dir.ancestors().filter_map(|dir| fs_utils::text::read(&dir.join(".cargo/config.toml")).ok());
    let is_unstable = configs.chain(env::var("RUSTFLAGS")).any(|flags| flags.contains("tokio_unstable"));
    let tokio = dependencies(dir)["tokio"].take();

    let features = tokio["features"].as_array().filter(|_| !is_unstable && tokio["optional"] != true)?;
    let feature = NATIVE_FEATURES.into_iter().find(|native| features.iter().any(|feature| feature == native))?;
    Some(format!("Tokio's feature `{feature}` does not build for WASI, where an axum Router runs without it"))
}

fn dependencies(dir: &Path) -> Value {
    let text = fs_utils::text::read(&dir.join("Cargo.toml")).unwrap_or_default();
    let manifest: Value = toml::from_str(&text).unwrap_or_default();
    manifest.get("dependencies").unwrap_or(&manifest["workspace"]["dependencies"]).clone()
}

fn is_wasm(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "wasm")
}
