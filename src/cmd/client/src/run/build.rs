//! Builds a project with its language's own tools. Their output goes to stderr.

use std::{
    fs, io,
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
};

use serde::Deserialize;
use spin_app::Source;
use tokio::process::Command;

use super::project::{Language, Project, parent, read_package, read_spin_manifest, wasm_main};
use crate::{
    CliError,
    output::print_hint,
    platform::{self, NPM, PYTHON, SHELL, VENV_COMPONENTIZE, VENV_PIP},
};

const RUST_TARGET: &str = "wasm32-wasip2";
/// The file that Python and Go projects are built to.
const OUTPUT: &str = "app.wasm";
/// The shell's exit code for a command that does not exist.
const COMMAND_NOT_FOUND: i32 = 127;

const INSTALL_RUST: &str = "install Rust with rustup, then run `rustup target add wasm32-wasip2`";
const INSTALL_NODE: &str = "install Node.js 20 or later, with npm";
const INSTALL_PYTHON: &str = "install Python 3.10 or later, with its venv module (python3-venv on Debian and Ubuntu)";
const INSTALL_GO: &str = "install Go 1.22 or later";

/// The reason a build failed.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    /// A part of the toolchain is not installed.
    #[error("failed to build: {tool} is missing; {fix}")]
    MissingTool {
        /// The missing part.
        tool: String,
        /// Installation instructions.
        fix: &'static str,
    },
    /// A command could not be started.
    #[error("failed to run `{command}`: {source}")]
    Spawn {
        /// The command line.
        command: String,
        /// The underlying error.
        source: io::Error,
    },
    /// A command failed, and has printed why.
    #[error("failed to build: `{command}` failed with {status}")]
    Command {
        /// The command line.
        command: String,
        /// Its exit status.
        status: ExitStatus,
    },
    /// The project's settings do not identify one Wasm binary.
    #[error("failed to build: {0}")]
    Settings(String),
}

/// The result of a build.
pub enum Built {
    /// The Wasm binary or the Spin manifest to package.
    File(PathBuf),
    /// An image reference, which needs no build.
    Reference(String),
    /// Static files without a handler.
    Site,
}

/// Builds `project`.
///
/// # Errors
/// Fails if a tool is missing or fails.
pub async fn build(project: &Project) -> Result<Built, CliError> {
    let file = match project {
        Project::Command { dir, line, output } => {
            if line.starts_with("npm ") && dir.join("package.json").exists() {
                install_npm_packages(dir).await?;
            }
            run_shell(dir, line).await?;
            return Box::pin(build(output)).await;
        }
        Project::Site(_) => return Ok(Built::Site),
        Project::Image(reference) => return Ok(Built::Reference(reference.clone())),
        Project::Binary(file) | Project::PrebuiltSpin(file) => Ok(file.clone()),
        Project::Spin(manifest) => build_spin(manifest).await.map(|()| manifest.clone()),
        Project::Directory(dir, Language::Rust) => Ok(build_rust(dir).await?),
        Project::Directory(dir, Language::JavaScript) => build_javascript(dir).await,
        Project::Directory(dir, Language::Python) => build_python(dir).await,
        Project::Directory(dir, Language::Go) => {
            let mut go = Step::new(dir, "go", &["build", "-o", OUTPUT, "."], INSTALL_GO);
            go.command.env("GOOS", "wasip1").env("GOARCH", "wasm");
            go.run().await?;
            Ok(dir.join(OUTPUT))
        }
    };
    file.map(Built::File)
}

async fn build_spin(manifest: &Path) -> Result<(), CliError> {
    for component in read_spin_manifest(manifest)?.components {
        let Some(build) = component.build else { continue };
        let workdir = parent(manifest).join(build.workdir.unwrap_or_default());
        fs::read_dir(&workdir).map_err(CliError::file(&workdir))?;

        for line in build.commands {
            let result = run_shell(&workdir, &line).await;
            if result.is_err()
                && matches!(&component.source, Source::Path(path) if parent(manifest).join(path).exists())
            {
                print_hint("To deploy the existing binaries, pass --no-build");
            }
            result?;
        }
    }
    Ok(())
}

async fn run_shell(dir: &Path, line: &str) -> Result<(), BuildError> {
    let mut step = Step::new(dir, SHELL, &[], "install a shell");
    platform::set_script(&mut step.command, line);
    step.line = line.to_owned();

    step.run().await.map(drop).map_err(|error| match error {
        BuildError::Command { status, .. } if status.code() == Some(COMMAND_NOT_FOUND) => {
            let fix = line.split_whitespace().find_map(|word| match word {
                "cargo" => Some(INSTALL_RUST),
                "npm" | "npx" => Some(INSTALL_NODE),
                "go" => Some(INSTALL_GO),
                _ => None,
            });
            let fix = fix.unwrap_or("install the command that the shell did not find");
            BuildError::MissingTool { tool: format!("a command in `{line}`"), fix }
        }
        other => other,
    })
}

async fn build_rust(dir: &Path) -> Result<PathBuf, BuildError> {
    /// A `compiler-artifact` message.
    #[derive(Deserialize)]
    struct Artifact {
        filenames: Vec<PathBuf>,
    }

    let mut cargo = Step::new(dir, "cargo", &["build", "--release", "--target", RUST_TARGET], INSTALL_RUST);
    cargo.command.arg("--message-format=json-render-diagnostics").stdout(Stdio::piped());
    let messages = match cargo.run().await {
        Err(BuildError::Command { .. }) if is_rust_target_missing(dir).await => {
            let tool = format!("Rust's {RUST_TARGET} target");
            let fix = "run `rustup target add wasm32-wasip2`";
            return Err(BuildError::MissingTool { tool, fix });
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

async fn is_rust_target_missing(dir: &Path) -> bool {
    let mut rustc = Command::new("rustc");
    let output = rustc.args(["--print", "target-libdir", "--target", RUST_TARGET]).current_dir(dir).output().await;
    output.is_ok_and(|output| !Path::new(String::from_utf8_lossy(&output.stdout).trim()).exists())
}

async fn build_javascript(dir: &Path) -> Result<PathBuf, CliError> {
    let Some(output) = wasm_main(&read_package(dir)?).map(|main| dir.join(main)) else {
        let fix = "set \"main\" in package.json to the .wasm file that `npm run build` writes; for a static site, run \
                   `coracle init`";
        return Err(BuildError::Settings(fix.to_owned()).into());
    };

    install_npm_packages(dir).await?;
    Step::new(dir, NPM, &["run", "build"], INSTALL_NODE).run().await?;
    Ok(output)
}

async fn install_npm_packages(dir: &Path) -> Result<(), CliError> {
    let install = Step::new(dir, NPM, &["install", "--no-audit", "--no-fund"], INSTALL_NODE);
    install_if_changed(&dir.join("package.json"), &dir.join("node_modules"), install).await
}

/// The `[tool.coracle]` table of `pyproject.toml`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PythonSettings {
    module: String,
    world: String,
}

async fn build_python(dir: &Path) -> Result<PathBuf, CliError> {
    let settings = python_settings(dir).map_err(|cause| {
        BuildError::Settings(format!("pyproject.toml needs [tool.coracle] with `module` and `world`: {cause}"))
    })?;

    let venv = dir.join(".venv");
    if !dir.join(VENV_PIP).exists() {
        let created = Step::new(dir, PYTHON, &["-m", "venv", ".venv"], INSTALL_PYTHON).run().await;
        created.map_err(|error| match error {
            BuildError::Command { .. } => BuildError::MissingTool { tool: "venv".to_owned(), fix: INSTALL_PYTHON },
            other => other,
        })?;
    }
    let pip = Step::new(dir, VENV_PIP, &["install", "-r", "requirements.txt"], "delete .venv and try again");
    install_if_changed(&dir.join("requirements.txt"), &venv, pip).await?;

    let mut arguments = if dir.join("wit").is_dir() { vec!["-d", "wit"] } else { Vec::new() };
    arguments.extend(["-w", &settings.world, "componentize", &settings.module, "-o", OUTPUT]);
    let mut componentize = Step::new(dir, VENV_COMPONENTIZE, &arguments, "add it to requirements.txt");
    componentize.command.env("VIRTUAL_ENV", venv);
    componentize.run().await?;
    Ok(dir.join(OUTPUT))
}

fn python_settings(dir: &Path) -> Result<PythonSettings, Box<dyn std::error::Error>> {
    let project: serde_json::Value = toml::from_str(&fs_utils::text::read(&dir.join("pyproject.toml"))?)?;
    Ok(PythonSettings::deserialize(project.pointer("/tool/coracle").ok_or("the table is missing")?)?)
}

/// Runs `install` unless it has succeeded for this content of `manifest`, of which a copy stays in `packages`.
async fn install_if_changed(manifest: &Path, packages: &Path, install: Step) -> Result<(), CliError> {
    let wanted = fs::read(manifest).map_err(CliError::file(manifest))?;
    let stamp = packages.join(".coracle-installed");
    if fs::read(&stamp).is_ok_and(|installed| installed == wanted) {
        return Ok(());
    }

    install.run().await?;
    fs::create_dir_all(packages).and_then(|()| fs::write(&stamp, wanted)).map_err(CliError::file(&stamp))
}

fn is_wasm(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "wasm")
}

/// One command of a build.
struct Step {
    command: Command,
    /// The command line as it is shown.
    line: String,
    program: &'static str,
    /// Installation instructions for a missing program.
    fix: &'static str,
}

impl Step {
    /// A `program` that contains a slash is relative to `dir`.
    fn new(dir: &Path, program: &'static str, arguments: &[&str], fix: &'static str) -> Self {
        let mut command = Command::new(if program.contains('/') { dir.join(program) } else { program.into() });
        command.args(arguments).current_dir(dir).stdin(Stdio::null()).stdout(io::stderr()).kill_on_drop(true);
        Self { command, line: format!("{program} {}", arguments.join(" ")), program, fix }
    }

    /// Returns stdout if it is piped.
    async fn run(mut self) -> Result<Vec<u8>, BuildError> {
        print_hint(&format!("Running {}", self.line));
        match async { platform::wait_for_build(self.command.spawn()?).await }.await {
            Ok(output) if output.status.success() => Ok(output.stdout),
            Ok(output) => Err(BuildError::Command { command: self.line, status: output.status }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Err(BuildError::MissingTool { tool: self.program.to_owned(), fix: self.fix })
            }
            Err(source) => Err(BuildError::Spawn { command: self.line, source }),
        }
    }
}
