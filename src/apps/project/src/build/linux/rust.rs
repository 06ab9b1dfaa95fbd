//! Compiles a Rust app into a static Linux binary.

use std::{env, path::PathBuf, process::Stdio};

use serde::Deserialize;

use crate::{
    Error, Reporter,
    build::{BuildError, INSTALL_RUST, Step, rust},
    detect::linux::LinuxProject,
    file::FILE_NAME,
};

/// The output of `cargo metadata`.
#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Package>,
}

#[derive(Deserialize)]
struct Package {
    name: String,
    manifest_path: PathBuf,
    default_run: Option<String>,
    targets: Vec<Target>,
}

#[derive(Deserialize)]
struct Target {
    name: String,
    kind: Vec<String>,
}

/// Returns the path of the binary.
pub async fn compile(project: &LinuxProject, architecture: &str, reporter: &Reporter) -> Result<PathBuf, Error> {
    let dir = &project.dir;
    let metadata = Step::new(dir, "cargo", &["metadata", "--no-deps", "--format-version=1"], INSTALL_RUST);
    let metadata: Metadata = serde_json::from_slice(&metadata.exchange(&[]).await?)
        .map_err(|error| BuildError::Settings(format!("the output of cargo metadata is invalid: {error}")))?;
    let (package, binary) = select_binary(&metadata, project)?;

    // The host's own target needs no installation, and its C compiler builds the dependencies' C code.
    let cpu = if architecture == "arm64" { "aarch64" } else { "x86_64" };
    let is_native = cfg!(all(target_os = "linux", target_env = "gnu")) && env::consts::ARCH == cpu;
    let target = format!("{cpu}-unknown-linux-{}", if is_native { "gnu" } else { "musl" });
    if rust::is_target_missing(dir, &target).await {
        return Err(BuildError::MissingTarget(target).into());
    }

    let arguments = ["rustc", "--release", "--target", &target, "--package", package, "--bin", binary];
    let mut cargo = Step::new(dir, "cargo", &arguments, INSTALL_RUST);
    cargo.command.arg(rust::MESSAGE_FORMAT).stdout(Stdio::piped()).env("OPENSSL_STATIC", "1");
    cargo.command.args(["--", "-Ctarget-feature=+crt-static", "-Cstrip=symbols"]);
    if !is_native {
        cargo.command.arg("-Clinker=rust-lld");
    }

    let messages = cargo.run(reporter).await.map_err(|error| match error {
        BuildError::Command { .. } if !is_native => {
            BuildError::NeedsDockerfile(format!("Cargo failed to build for {target}"))
        }
        other => other,
    })?;
    let built = rust::artifacts(&messages).filter_map(|artifact| artifact.executable).last();
    built.ok_or_else(|| BuildError::Settings("Cargo produced no binary".to_owned()).into())
}

/// Returns the package and the name of `build.entry`, or else of the binary that `cargo run` would run.
fn select_binary<'a>(metadata: &'a Metadata, project: &LinuxProject) -> Result<(&'a str, &'a str), BuildError> {
    let mut binaries = Vec::new();
    for package in metadata.packages.iter().filter(|package| package.manifest_path.starts_with(&project.dir)) {
        let targets = package.targets.iter().filter(|target| target.kind == ["bin"]);
        binaries.extend(targets.map(|target| (package, target.name.as_str())));
    }

    let is_default = |(package, name): &&(&Package, &str)| {
        package.manifest_path.parent() == Some(&project.dir)
            && package.default_run.as_ref().unwrap_or(&package.name) == name
    };
    let selected = match (&project.entry, binaries.as_slice()) {
        (Some(entry), _) => binaries.iter().find(|(_, name)| name == entry),
        (None, [only]) => Some(only),
        (None, _) => binaries.iter().find(is_default),
    };

    selected.map(|(package, name)| (package.name.as_str(), *name)).ok_or_else(|| {
        let names = Vec::from_iter(binaries.iter().map(|(_, name)| name));
        BuildError::Settings(format!("set `build.entry` in {FILE_NAME} to one of the project's binaries: {names:?}"))
    })
}
