//! The error of reading, building or packaging a project.

use std::{
    io,
    path::{Path, PathBuf},
};

use component_base::errors::printable;
use images::package::IGNORE_FILE;

use crate::{
    BuildError, Unaccepted,
    build::CACHE_DIR_VARIABLE,
    detect::{self, linux::LinuxProject},
    file::FILE_NAME,
    local_database,
};

/// The reason that a project yields no version. Messages name the fix where there is one.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the variants")]
pub enum Error {
    #[error(transparent)]
    Build(#[from] BuildError),
    #[error(transparent)]
    Filter(#[from] build_context::Error),
    #[error(transparent)]
    Images(#[from] images::ImageError),
    /// The cluster is unreadable, or the version does not pass its guards.
    #[error(transparent)]
    Rollout(#[from] rollout::Error),
    #[error("{path}: {source}")]
    File { path: PathBuf, source: io::Error },
    #[error("failed to {action}: {source}")]
    System { action: &'static str, source: io::Error },
    #[error("failed to find a directory for the build cache; set {CACHE_DIR_VARIABLE}")]
    NoCacheDirectory,

    // Finding the project.
    #[error(
        "{0} contains none of {files}, {index}; name a .wasm file, or create a project with `coracle new`",
        files = detect::marker_files().join(", "),
        index = detect::INDEX_PAGE
    )]
    UnknownProject(PathBuf),
    #[error("{}", LinuxProject::UNKNOWN)]
    UnknownLinuxProject,
    /// `by_hand` names the keys of a static site.
    #[error(
        "failed to recognise the project in {dir}: it has neither a handler nor a known site builder. For a static site, \
         {by_hand}; for a handler, set `build.entry` to the module that exports `fetch`"
    )]
    UnknownPackage { dir: PathBuf, by_hand: String },
    #[error("name an app, or run this command in its project; {0} has no {FILE_NAME}")]
    OutsideProject(PathBuf),
    #[error("failed to derive a name from {0:?}; pass --name")]
    NoName(String),
    #[error("failed to derive a name from {0}; set `name` in {FILE_NAME}")]
    NoNameInFile(PathBuf),
    #[error("the app's name or namespace has changed; run the command again")]
    Renamed,

    // Its files.
    #[error("{path}:{line}: {reason}")]
    Syntax { path: PathBuf, line: usize, reason: String },
    /// A project file or a wrangler configuration is invalid as a whole.
    #[error("{}", printable(&format!("{}: {reason}", .path.display())))]
    Configuration { path: PathBuf, reason: String },
    #[error("{path}: {source}")]
    SpinManifest { path: PathBuf, source: Box<spin_app::AppError> },
    #[error("failed to derive settings from {dir}: {reason}")]
    DerivedSettings { dir: PathBuf, reason: String },
    #[error("{0} already exists; edit it, or delete it first")]
    FileExists(PathBuf),
    #[error("--environment needs a {FILE_NAME}; create one with `coracle init`")]
    EnvironmentWithoutFile,
    #[error("{path} has no environment {name:?}; it defines {}", if .known.is_empty() { "none".to_owned() } else { .known.join(", ") })]
    UnknownEnvironment { path: PathBuf, name: String, known: Vec<String> },
    #[error(
        "environment {environment} would inherit `{}`, and so use another app's messages or data; set each again in \
         [environments.{environment}] of {FILE_NAME}, to a value of its own or, to share, to the same one",
        .keys.join("`, `")
    )]
    InheritedData { environment: String, keys: Vec<String> },
    #[error(
        "environment {environment} would inherit a trigger of the Spin component {component}, and so use another app's messages; \
         take the trigger's topic or server from a variable, and set that in [environments.{environment}.variables] of {FILE_NAME}"
    )]
    InheritedSpinTrigger { environment: String, component: String },

    // Its options.
    /// An option needs another option, or another kind of app. The text names both.
    #[error("{0}")]
    Inapplicable(&'static str),
    #[error("{0} cannot be used with {1}; see {FILE_NAME}")]
    Conflict(&'static str, &'static str),
    #[error("an app with `target = \"linux\"` cannot have {0}")]
    WasmOnly(&'static str),
    #[error("{FILE_NAME} has {0} both in `secrets` and as a variable")]
    SecretIsVariable(String),
    #[error(transparent)]
    RoutePattern(#[from] images::assets::PatternError),

    // Files that must not be shipped.
    #[error(
        "{0} is a server's code; to run it, add a go.mod or a Dockerfile and pass --target linux, and to publish it as a static \
         file, write `assets.directory = \".\"` into {FILE_NAME}"
    )]
    ServerCode(PathBuf),
    #[error(
        "the static files include the sources of `build.command`; put them in a directory of their own, or list the sources in \
         {IGNORE_FILE}"
    )]
    PublicSources,
    #[error("failed to check which static files must stay private: {0}")]
    PrivacyUnchecked(Box<Self>),
    /// The text is the reason why the guard does not run.
    #[error(
        "{}, so the files that it guards would be public; in {FILE_NAME}, set `assets.handler_first` to their paths, or to [] if it \
         guards none",
        printable(.0)
    )]
    Unguarded(String),
    #[error(
        "failed to package {}: {omission}; list it in the component's `exclude_files`, or add it to `build.include`",
        printable(.path)
    )]
    MountsOmittedFile { path: String, omission: build_context::Omission },

    // The result of its build.
    #[error("failed to run {0}: it exports neither an HTTP handler nor a command; see `coracle image inspect`")]
    NoEntryPoint(PathBuf),
    /// The source at this location connects to localhost, and nothing configures a new app otherwise.
    #[error(
        "{0} {warning}, and the app has no secret or variable that could name another; take the address from a secret, or pass \
         --yes if the app does not use that database",
        warning = local_database::WARNING
    )]
    LocalDatabase(String),
    #[error("{0}")]
    Skipped(Unaccepted),
    #[error(
        "failed to deploy for the Linux target: no node of the cluster can run Linux containers, which need root on amd64 or \
         arm64. Start a cluster with `sudo coracle up`, or install Coracle as a service, and select it with --context"
    )]
    NoLinuxNode,
    #[error("`build.architectures` in {FILE_NAME} lacks the nodes' {}", .0.join(" and "))]
    MissingArchitectures(Vec<String>),
}

impl Error {
    /// Returns a `map_err` closure for an I/O error on `path`.
    pub(crate) fn file(path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::File { path, source }
    }

    pub(crate) fn configuration(path: &Path, reason: impl ToString) -> Self {
        Self::Configuration { path: path.to_owned(), reason: reason.to_string() }
    }
}

impl From<kube::Error> for Error {
    fn from(error: kube::Error) -> Self {
        Self::Rollout(error.into())
    }
}
