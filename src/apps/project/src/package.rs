//! Packages the output of a build as an image.

use std::path::PathBuf;

use build_context::Filter;
use images::package::{Artifact, Assets};
use rollout::workload::Kind;
use tokio::time::Instant;

use crate::{Error, LinuxImage, Reporter, WorkloadOptions, build::Built, shipped, skipped, static_files};

/// The namespace and name of an app's objects.
pub struct Target {
    /// It is also the first part of the image's repository.
    pub namespace: String,
    /// An RFC 1035 label.
    pub name: String,
}

/// A packaged build.
pub struct Build {
    /// It has not been pushed.
    pub image: Image,
    /// How the image runs.
    pub kind: Kind,
    /// When the build tools exited.
    pub finished: Instant,
    /// See [`rollout::describe_commit`].
    pub commit: Option<String>,
    /// The overrides, merged with the project file as it was read for this build.
    pub options: WorkloadOptions,
    pub(crate) filter: Filter,
}

/// The image that an app's Pods run.
pub enum Image {
    /// A Wasm app or a static site.
    Built {
        /// The Wasm binary, the Spin manifest, the list of an adapted app's files, or the directory of a static site.
        output: PathBuf,
        /// The content of the image.
        artifact: Box<Artifact>,
    },
    /// An app of the Linux target.
    Linux(Box<LinuxImage>),
    /// An image that is in a registry already.
    Reference(String),
}

impl Target {
    /// Returns the app's repository in the cluster registry.
    pub fn repository(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }
}

impl Build {
    /// Returns the paths in the project of the files that only the app can read.
    pub fn private_files(&self) -> Vec<String> {
        match &self.image {
            Image::Built { artifact, .. } => {
                shipped::own_files(&self.filter, artifact).iter().map(|path| self.filter.name(path)).collect()
            }
            Image::Linux(image) => image.files.clone(),
            Image::Reference(_) => Vec::new(),
        }
    }

    /// Returns the URL paths of the files that anybody can read.
    pub fn public_files(&self) -> &[String] {
        match &self.image {
            Image::Built { artifact, .. } => &artifact.published,
            Image::Linux(_) | Image::Reference(_) => &[],
        }
    }

    /// Describes the static files, if the app has any.
    ///
    /// # Errors
    /// Fails like [`static_files::select`].
    pub fn assets(&self) -> Result<Option<Assets>, Error> {
        assets_of(&self.options, &self.filter)
    }
}

fn assets_of(options: &WorkloadOptions, filter: &Filter) -> Result<Option<Assets>, Error> {
    let Some(directory) = &options.assets else { return Ok(None) };
    let include = options.has_project_file.then(|| filter.include.clone());
    static_files::select(directory, options.fallback.clone(), options.handler_first.clone(), include).map(Some)
}

/// Packages the output of a build, and checks that the options apply to it.
pub(crate) fn package(
    built: Built,
    mut options: WorkloadOptions,
    filter: Filter,
    reporter: &Reporter,
) -> Result<Build, Error> {
    let finished = Instant::now();
    let unusable = |reason| Err(Error::Inapplicable(reason));
    let assets = assets_of(&options, &filter)?;
    if let Built::Adapted(_, adapter) = built {
        options.add_adapter_defaults(adapter);
    }

    let (image, exports) = match (built, assets) {
        (_, None) if options.fallback.is_some() => return unusable("--fallback needs --assets"),
        (_, None) if options.handler_first.is_some() => return unusable("--handler-first needs --assets"),
        (Built::Reference(_), Some(_)) => return unusable("assets (--assets) cannot be added to an image reference"),
        (Built::Reference(reference), None) => (Image::Reference(reference), None),
        (Built::Linux(image), _) => (Image::Linux(image), None),
        (Built::Site, _) if options.has_migrations() || options.mounts.has_schema() || !options.triggers.is_empty() => {
            return unusable("migrations, a schema and triggers need a handler, and this app is a static site");
        }
        (Built::Site, None) => return unusable("a static site needs --assets"),
        (Built::Site, Some(assets)) => {
            let artifact = Box::new(Artifact::from_assets(&assets)?);
            skipped::check(static_files::skipped_worker(&assets, &artifact), &options.skip)?;
            (Image::Built { output: assets.directory, artifact }, Some(images::Kind::Http))
        }
        (Built::File(output) | Built::Adapted(output, _), assets) => {
            let mut artifact = Artifact::from_path(&output)?;
            if !options.triggers.is_empty() && artifact.app.is_some() {
                return unusable("a Spin application declares its triggers in spin.toml, not in coracle.toml");
            }
            let exports = entry_point(&artifact).ok_or_else(|| Error::NoEntryPoint(output.clone()))?;
            if let Some(assets) = &assets {
                artifact = match artifact.with_assets(assets) {
                    Err(error) if static_files::is_only_configuration(assets, &error) => {
                        options.assets = None;
                        Artifact::from_path(&output)?
                    }
                    artifact => artifact?,
                };
            }
            (Image::Built { output, artifact: Box::new(artifact) }, Some(exports))
        }
    };

    if let Image::Built { artifact, .. } = &image {
        shipped::check(&filter, artifact)?;
        static_files::report_omissions(artifact, reporter);
    }

    let kind = options.kind(exports)?;
    if kind == Kind::Job && options.release_command().is_some() {
        return unusable("`release_command` (--release-command) needs a server or a handler, and this app is a Job");
    }
    options.may_be_linux = exports.is_none();
    options.check_health(kind, reporter)?;
    options.read_migrations()?;
    Ok(Build { image, kind, finished, commit: None, options, filter })
}

fn entry_point(artifact: &Artifact) -> Option<images::Kind> {
    match &artifact.app {
        Some(app) if app.serves_http() => Some(images::Kind::Http),
        Some(app) if app.is_command() => Some(images::Kind::Command),
        Some(_) => Some(images::Kind::Events),
        None => artifact.interfaces.values().next().and_then(images::Interface::kind),
    }
}
