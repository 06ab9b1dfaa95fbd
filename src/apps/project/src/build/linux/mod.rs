//! Builds a project as a Linux image, without a daemon or root.
//!
//! ```text
//!   sources     the project's files, in several small layers, so that an edit uploads one
//!   program     the dependencies of a Python or Node.js app, or the binary of a Go or Rust app
//!   base        an image with the interpreter, or else CA certificates and time zones
//! ```
//!
//! Nothing runs in a container, so the host's own tools install and compile for each architecture. A project for which they
//! cannot is built from its Dockerfile.

mod base;
mod dockerfile;
mod entrypoint;
mod image;
mod layer;
mod layer_reader;
mod node;
mod node_modules;
mod python;
mod remote_image;
mod rust;
mod sources;

use std::{collections::BTreeMap, path::PathBuf};

use build_context::{Filter, Listing};
use oci::Payload;
use rollout::linux_pod::USER;
use serde::Deserialize;
use serde_json::json;
use tempfile::TempDir;

pub use self::remote_image::download_image;
use self::{
    image::Image,
    layer::{Entry, Tree},
};
use super::{BuildError, adapter::Builder, cache::Cache, project_files, run_build_line};
use crate::{
    Error, Progress, Reporter, Warning,
    detect::{
        Adapter,
        linux::{APP_DIR, DOCKERFILE, LinuxProject, Stack},
    },
    manifests::{DEFAULT_PORT, WorkloadOptions},
};

/// The home directory of the app's user. It is not temporary, because many apps keep their data there.
const HOME_DIR: &str = "/home/app";
/// The program of a Go or Rust app.
const BINARY: &str = "/usr/local/bin/app";

/// The image index of a build.
pub struct LinuxImage {
    /// Its manifests and blobs.
    pub content: Payload,
    /// The location in the sources of a hard-coded database on localhost.
    pub local_database: Option<String>,
    /// The project's files that it has, or that its Dockerfile could copy.
    pub files: Vec<String>,
    output: PathBuf,
    /// Holds the blobs that are not in the cache.
    _scratch: TempDir,
}

/// The inputs of one build.
struct Context<'a> {
    project: &'a LinuxProject,
    name: &'a str,
    options: &'a WorkloadOptions,
    reporter: &'a Reporter,
    cache: Cache,
    filter: Filter,
    listing: Listing,
    /// Set once the sources are packaged, like `local_database`.
    shipped: Vec<String>,
    local_database: Option<String>,
}

/// How a Python or Node.js app starts.
#[derive(Deserialize)]
struct Interpreter {
    /// The minor version of Python, or the major version of Node.js.
    version: String,
    /// A line for `/bin/sh`.
    command: String,
    #[serde(default)]
    env: BTreeMap<String, String>,
    /// The default base image.
    #[serde(skip)]
    base: String,
}

/// Builds `project` as the app `name`, for `options.architectures`.
///
/// # Errors
/// Fails if a tool is missing or fails, or the base image is unavailable.
pub async fn build(
    project: &LinuxProject,
    name: &str,
    options: &WorkloadOptions,
    filter: &Filter,
    reporter: &Reporter,
) -> Result<LinuxImage, Error> {
    let mut context = Context::new(project, name, options, filter.clone(), reporter)?;
    let output = context.cache.project(&project.dir, name)?;
    let scratch = tempfile::tempdir_in(&output).map_err(Error::file(&output))?;

    let default_file = project.dir.join(DOCKERFILE);
    let images = match &project.stack {
        Stack::Dockerfile(file) => {
            context.run_build_command().await?;
            dockerfile::build(&mut context, file, scratch.path()).await?
        }
        _ => match context.assemble().await {
            Err(Error::Build(BuildError::NeedsDockerfile(reason))) if default_file.is_file() => {
                reporter.report(Progress::DockerfileUsed(reason));
                dockerfile::build(&mut context, &default_file, scratch.path()).await?
            }
            images => images?,
        },
    };
    let content = image::index(images);
    Ok(LinuxImage {
        content,
        local_database: context.local_database,
        files: context.shipped,
        output,
        _scratch: scratch,
    })
}

/// Returns the base image that suits `project`, with its digest if the registry is reachable. A static binary needs none.
///
/// # Errors
/// Fails if the app has no start command.
pub async fn default_base(project: &LinuxProject, name: &str, reporter: &Reporter) -> Result<Option<String>, Error> {
    let options = WorkloadOptions::default();
    let context = Context::new(project, name, &options, Filter::new(&project.dir), reporter)?;
    let Some(Interpreter { base, .. }) = context.interpreter().await? else { return Ok(None) };

    Ok(Some(base::pin(&base, &context.cache, reporter).await.unwrap_or_else(|error| {
        reporter.report(Warning::BaseUnpinned(error));
        base
    })))
}

impl LinuxImage {
    /// Writes the image as an OCI layout, and returns its directory.
    ///
    /// # Errors
    /// Fails if the cache is not writable.
    pub fn write_layout(&self) -> Result<PathBuf, Error> {
        let dir = self.output.join("image");
        image::write_layout(&self.content, &dir).map_err(Error::file(&dir))?;
        Ok(dir)
    }
}

impl<'a> Context<'a> {
    fn new(
        project: &'a LinuxProject,
        name: &'a str,
        options: &'a WorkloadOptions,
        filter: Filter,
        reporter: &'a Reporter,
    ) -> Result<Self, Error> {
        let listing = match project.stack {
            Stack::Dockerfile(_) => Listing::default(),
            _ => project_files::scan(&filter, None)?,
        };
        let cache = Cache::open()?;
        Ok(Self { project, name, options, reporter, cache, filter, listing, shipped: Vec::new(), local_database: None })
    }

    async fn assemble(&mut self) -> Result<Vec<Image>, Error> {
        // The base image comes first, since the project's own build may take minutes.
        let interpreter = self.interpreter().await?;
        if let Some(Interpreter { command, .. }) = &interpreter
            && self.project.start_command().is_none()
        {
            self.reporter.report(Progress::StartCommand(command.clone()));
        }
        let mut images = self.bases(interpreter.as_ref()).await?;
        let has_built = self.run_build_command().await?;
        if let Some(interpreter) = interpreter.as_ref().filter(|_| self.project.stack == Stack::Node) {
            self.filter.output_dirs.extend(node::script_dirs(&self.filter.project, &interpreter.command));
        }
        if has_built || !self.filter.output_dirs.is_empty() {
            self.listing = project_files::scan(&self.filter, None)?;
        }
        let sources = sources::package(self).await?;
        self.local_database = sources.local_database;
        self.shipped = sources.files;

        for (image, architecture) in images.iter_mut().zip(&self.options.architectures) {
            match &interpreter {
                Some(interpreter) => self.add_dependencies(image, architecture, interpreter).await?,
                None => self.add_binary(image, architecture).await?,
            }
            for layer in &sources.layers {
                image.push(layer.clone());
            }

            let entrypoint = interpreter.as_ref().map_or_else(
                || vec![BINARY.to_owned()],
                |it| entrypoint::of_line(&it.command, !self.options.arguments.is_empty()),
            );
            image.config.remove("Cmd");
            image.set("Entrypoint", entrypoint);
            image.set("WorkingDir", APP_DIR);
            image.set("User", format!("{USER}:{USER}"));
            image.set_env("HOME", HOME_DIR);
            image.set_env("PORT", &self.port().to_string());
        }
        Ok(images)
    }

    /// Returns `None` for a compiled app.
    async fn interpreter(&self) -> Result<Option<Interpreter>, Error> {
        let command = self.project.start_command();
        match self.project.stack {
            Stack::Python => python::describe(self, command).await.map(Some),
            Stack::Node => node::describe(self.project, command).await.map(Some),
            Stack::Go | Stack::Rust | Stack::Dockerfile(_) => Ok(None),
        }
    }

    /// Returns the base of each architecture.
    async fn bases(&self, interpreter: Option<&Interpreter>) -> Result<Vec<Image>, Error> {
        let mut pinned = None;
        if let Some(reference) = self.project.base.as_ref().or(interpreter.map(|interpreter| &interpreter.base)) {
            let resolved = base::pin(reference, &self.cache, self.reporter).await?;
            if resolved != *reference {
                self.reporter.report(Progress::BaseResolved(resolved.clone()));
            }
            pinned = Some(resolved);
        }

        let mut images = Vec::new();
        for architecture in &self.options.architectures {
            images.push(match &pinned {
                Some(pinned) => base::download(pinned, architecture, &self.cache, self.reporter).await?,
                None => base::minimal(architecture, &self.cache).await?,
            });
        }
        Ok(images)
    }

    /// Runs `build.command`, or else the `build` script of a Node.js app. Returns whether there is one.
    async fn run_build_command(&self) -> Result<bool, Error> {
        let LinuxProject { dir, stack, build_command, .. } = self.project;
        let default = || node::build_command(dir).filter(|_| *stack == Stack::Node);
        let Some(line) = build_command.clone().or_else(default).filter(|line| !line.is_empty()) else {
            return Ok(false);
        };

        let result = run_build_line(dir, &line, *stack == Stack::Node, self.reporter).await;
        if result.is_err() && build_command.is_none() {
            self.reporter.report(Progress::BuildScriptFailed);
        }
        result?;
        Ok(true)
    }

    /// The dependencies are those for the interpreter of the base image, which may differ from the project's.
    async fn add_dependencies(&self, image: &mut Image, architecture: &str, app: &Interpreter) -> Result<(), Error> {
        let version_of = |variable: &str, parts: usize| {
            let version = image.env(variable).unwrap_or(&app.version);
            Vec::from_iter(version.split('.').take(parts)).join(".")
        };

        if self.project.stack == Stack::Python {
            let layer = python::layer(self, &version_of("PYTHON_VERSION", 2), architecture, &app.command).await?;
            image.push(layer);
            image.prepend_path(&format!("{}/bin", python::PREFIX));
        } else {
            let layer = node_modules::layer(self, &version_of("NODE_VERSION", 3), architecture, &app.command).await?;
            image.push(layer);
            image.prepend_path(&format!("{APP_DIR}/node_modules/.bin"));
        }

        for (name, value) in &app.env {
            image.set_env(name, value);
        }
        Ok(())
    }

    async fn add_binary(&self, image: &mut Image, architecture: &str) -> Result<(), Error> {
        #[derive(Deserialize)]
        struct Compiled {
            binary: PathBuf,
        }

        let binary = if self.project.stack == Stack::Go {
            let request = json!({"action": "compile", "architecture": architecture});
            self.builder(Adapter::Go)?.call::<Compiled>(request).await.map_err(needs_dockerfile)?.binary
        } else {
            rust::compile(self.project, architecture, self.reporter).await?
        };

        self.filter.check_binary(BINARY, &binary, &self.listing)?;

        let mut tree = Tree::default();
        tree.add(BINARY, Entry::File(binary));
        image.push(tree.into_layer(&self.cache).await?);
        image.prepend_path(APP_DIR);
        Ok(())
    }

    fn builder(&self, adapter: Adapter) -> Result<Builder, Error> {
        let LinuxProject { dir, entry, .. } = self.project;
        Builder::new(dir, adapter, entry.as_deref(), self.name, self.options, &self.listing, self.reporter)
    }

    fn port(&self) -> u16 {
        self.options.port.unwrap_or(DEFAULT_PORT)
    }
}

/// For this target, what a builder does not support needs a Dockerfile.
fn needs_dockerfile(error: Error) -> Error {
    match error {
        Error::Build(BuildError::Unsupported(reason)) => BuildError::NeedsDockerfile(reason).into(),
        other => other,
    }
}
