//! Builds a project with its language's own tools. Their output goes to stderr.

mod adapter;
mod cache;
pub mod linux;
mod outputs;
mod packages;
pub(crate) mod project_files;
mod rust;
mod step;

use std::{
    fs, io,
    path::{Path, PathBuf},
    process::ExitStatus,
};

use build_context::Filter;
use serde::Deserialize;
use spin_app::Source;

pub use self::{cache::DIR_VARIABLE as CACHE_DIR_VARIABLE, outputs::with_outputs};
use self::{linux::LinuxImage, step::Step};
use crate::{
    Error, Progress, Reporter,
    detect::{Adapter, Language, Project, parent, read_package, read_spin_manifest, wasm_main},
    manifests::WorkloadOptions,
    platform::{self, NPM, PYTHON, SHELL, VENV_COMPONENTIZE, VENV_PIP},
};

/// The file that Python and Go projects are built to.
const OUTPUT: &str = "app.wasm";
/// The shell's exit code for a command that does not exist.
const COMMAND_NOT_FOUND: i32 = 127;

const INSTALL_RUST: &str = "install Rust with rustup, then run `rustup target add wasm32-wasip2`";
const INSTALL_NODE: &str = "install Node.js 26 or later, with npm";
const INSTALL_PYTHON: &str = "install Python 3.10 or later, with its venv module (python3-venv on Debian and Ubuntu)";
const INSTALL_GO: &str = "install Go 1.24 or later";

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
    /// The standard library for this Rust target is not installed.
    #[error("failed to build: Rust's {0} target is missing; run `rustup target add {0}`")]
    MissingTarget(String),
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
    /// The project's settings or sources are invalid.
    #[error("failed to build: {0}")]
    Settings(String),
    /// The project needs a facility that WASI lacks.
    #[error(
        "failed to build: {0}\n\
         To run the app as a Linux container, set `target = \"linux\"` in coracle.toml, or create that file with \
         `coracle init --target linux`"
    )]
    Unsupported(String),
    /// This host cannot build the project for the Linux target, and the project has no Dockerfile.
    #[error("failed to build: {0}; add a Dockerfile, which Docker, Podman or Buildah then builds")]
    NeedsDockerfile(String),
    /// The dependencies of a Linux app can be installed only for another version of Python.
    #[error("failed to build: {reason}, and delete `build.base` from coracle.toml")]
    PythonVersion {
        /// The cause and the first part of its fix.
        reason: String,
        /// The minor version that suits them.
        version: String,
    },
    /// The base image is unavailable.
    #[error("{0}; to use another image, set `build.base` in coracle.toml")]
    BaseImage(Box<images::ImageError>),
}

/// The result of a build.
pub enum Built {
    /// The Wasm binary or the Spin manifest to package.
    File(PathBuf),
    /// The [`images::package::Contents`] of an app that runs in an adapter.
    Adapted(PathBuf, Adapter),
    /// The image of the Linux target.
    Linux(Box<LinuxImage>),
    /// An image reference, which needs no build.
    Reference(String),
    /// Static files without a handler.
    Site,
}

/// Runs the command that precedes the build of `project`. Returns whether there is one.
///
/// # Errors
/// Fails if a tool is missing or fails.
pub async fn run_command(project: &Project, reporter: &Reporter) -> Result<bool, Error> {
    let Project::Command { dir, line, output } = project else { return Ok(false) };
    run_build_line(dir, line, matches!(**output, Project::Adapted { adapter: Adapter::JavaScript, .. }), reporter)
        .await?;
    Ok(true)
}

/// Runs a project's own build, after installing the npm packages that it needs.
async fn run_build_line(dir: &Path, line: &str, is_javascript: bool, reporter: &Reporter) -> Result<(), Error> {
    let build = async {
        if is_javascript || line.starts_with("npm ") {
            packages::install_npm(dir, reporter).await?;
        }
        Ok(run_shell(dir, line, reporter).await?)
    };
    outputs::observe(dir, build).await
}

/// Builds `project` as the app `name`, after [`run_command`].
///
/// # Errors
/// Fails if a tool is missing or fails.
pub async fn build(
    project: &Project,
    name: &str,
    options: &WorkloadOptions,
    filter: &Filter,
    reporter: &Reporter,
) -> Result<Built, Error> {
    let file = match project {
        Project::Command { output, .. } => return Box::pin(build(output, name, options, filter, reporter)).await,
        Project::Adapted { adapter: Adapter::JavaScript, entry: None, .. } => {
            let cause = "the build has generated no wrangler configuration; in coracle.toml, set `build.entry` to the \
                         module that exports `fetch`, or `assets.directory` for a static site";
            Err(BuildError::Settings(cause.to_owned()).into())
        }
        // A Job is a command, even if it can also start a server.
        Project::Adapted { dir, adapter: Adapter::Go, entry: None } if options.job => {
            Ok(build_go_command(dir, reporter).await?)
        }
        Project::Adapted { dir, adapter, entry } => {
            return match adapter::build(dir, *adapter, entry.as_deref(), name, options, filter, reporter).await? {
                Some(contents) => Ok(Built::Adapted(contents, *adapter)),
                None => Ok(Built::File(build_go_command(dir, reporter).await?)),
            };
        }
        Project::Linux(project) => {
            return Ok(Built::Linux(Box::new(linux::build(project, name, options, filter, reporter).await?)));
        }
        Project::Site(_) => return Ok(Built::Site),
        Project::Image(reference) => return Ok(Built::Reference(reference.clone())),
        Project::Binary(file) | Project::PrebuiltSpin(file) => Ok(file.clone()),
        Project::Spin(manifest) => {
            outputs::observe(parent(manifest), build_spin(manifest, reporter)).await.map(|()| manifest.clone())
        }
        Project::Directory(dir, Language::Rust) => Ok(rust::build(dir, reporter).await?),
        Project::Directory(dir, Language::JavaScript) => outputs::observe(dir, build_javascript(dir, reporter)).await,
        Project::Directory(dir, Language::Python) => build_python(dir, reporter).await,
    };
    file.map(Built::File)
}

/// Checks that `project` can run as Wasm, without compiling it.
///
/// # Errors
/// Fails with [`BuildError::Unsupported`] if it may need more.
pub async fn check_wasm(project: &Project, name: &str, reporter: &Reporter) -> Result<(), Error> {
    match project {
        Project::Adapted { dir, adapter, entry } => {
            adapter::check(dir, *adapter, entry.as_deref(), name, reporter).await
        }
        Project::Directory(dir, Language::Rust) => Ok(rust::check(dir)?),
        _ => Ok(()),
    }
}

/// Lists the files of a project that its image may have, relative to `dir`.
///
/// # Errors
/// Fails if a directory is unreadable, or the project is too large.
pub fn list_files(dir: &Path) -> Result<Vec<String>, Error> {
    Ok(project_files::scan(&Filter::new(dir), None)?.files.into_keys().collect())
}

async fn build_spin(manifest: &Path, reporter: &Reporter) -> Result<(), Error> {
    for component in read_spin_manifest(manifest)?.components {
        let Some(build) = component.build else { continue };
        let workdir = parent(manifest).join(build.workdir.unwrap_or_default());
        fs::read_dir(&workdir).map_err(Error::file(&workdir))?;

        for line in build.commands {
            let result = run_shell(&workdir, &line, reporter).await;
            if result.is_err()
                && matches!(&component.source, Source::Path(path) if parent(manifest).join(path).exists())
            {
                reporter.report(Progress::BinariesExist);
            }
            result?;
        }
    }
    Ok(())
}

async fn run_shell(dir: &Path, line: &str, reporter: &Reporter) -> Result<(), BuildError> {
    let mut step = Step::new(dir, SHELL, &[], "install a shell");
    platform::set_script(&mut step.command, line);
    step.line = line.to_owned();

    step.run(reporter).await.map(drop).map_err(|error| match error {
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

async fn build_go_command(dir: &Path, reporter: &Reporter) -> Result<PathBuf, BuildError> {
    let mut go = Step::new(dir, "go", &["build", "-o", OUTPUT, "."], INSTALL_GO);
    go.command.env("GOOS", "wasip1").env("GOARCH", "wasm");
    go.run(reporter).await?;
    Ok(dir.join(OUTPUT))
}

async fn build_javascript(dir: &Path, reporter: &Reporter) -> Result<PathBuf, Error> {
    let Some(output) = wasm_main(&read_package(dir)?).map(|main| dir.join(main)) else {
        let fix = "package.json has neither a handler nor a known site builder. In coracle.toml, set `build.entry` to the \
                   module that exports `fetch`, or `build.command` and `assets.directory` for a static site";
        return Err(BuildError::Settings(fix.to_owned()).into());
    };

    packages::install_npm(dir, reporter).await?;
    Step::new(dir, NPM, &["run", "build"], INSTALL_NODE).run(reporter).await?;
    Ok(output)
}

/// The `[tool.coracle]` table of `pyproject.toml`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PythonSettings {
    module: String,
    world: String,
}

async fn build_python(dir: &Path, reporter: &Reporter) -> Result<PathBuf, Error> {
    let settings = python_settings(dir).map_err(|cause| {
        BuildError::Settings(format!("pyproject.toml needs [tool.coracle] with `module` and `world`: {cause}"))
    })?;

    let venv = dir.join(".venv");
    if !dir.join(VENV_PIP).exists() {
        let created = Step::new(dir, PYTHON, &["-m", "venv", ".venv"], INSTALL_PYTHON).run(reporter).await;
        created.map_err(|error| match error {
            BuildError::Command { .. } => BuildError::MissingTool { tool: "venv".to_owned(), fix: INSTALL_PYTHON },
            other => other,
        })?;
    }
    let pip = Step::new(dir, VENV_PIP, &["install", "-r", "requirements.txt"], "delete .venv and try again");
    packages::install_if_changed(&[dir.join("requirements.txt")], &venv, pip.run(reporter)).await?;

    let mut arguments = if dir.join("wit").is_dir() { vec!["-d", "wit"] } else { Vec::new() };
    arguments.extend(["-w", &settings.world, "componentize", &settings.module, "-o", OUTPUT]);
    let mut componentize = Step::new(dir, VENV_COMPONENTIZE, &arguments, "add it to requirements.txt");
    componentize.command.env("VIRTUAL_ENV", venv);
    componentize.run(reporter).await?;
    Ok(dir.join(OUTPUT))
}

fn python_settings(dir: &Path) -> Result<PythonSettings, Box<dyn std::error::Error>> {
    let project: serde_json::Value = toml::from_str(&fs_utils::text::read(&dir.join("pyproject.toml"))?)?;
    Ok(PythonSettings::deserialize(project.pointer("/tool/coracle").ok_or("the table is missing")?)?)
}
