//! The progress and the warnings of a build. Their text may come from a project's files, so it needs escaping for a terminal.

use std::path::PathBuf;

use component_base::errors::printable;
use derive_more::{Display, From};
use images::ImageError;
use pod_annotations::LOCALHOST_PORT;
use rollout::linux_pod::USER;

use crate::{Error, detect::linux::DOCKERFILE, file::FILE_NAME, local_database};

/// The number of paths or rules that are named.
pub(crate) const SHOWN_MAX: usize = 10;

/// The receiver of a build's events.
pub type Reporter = rollout::Reporter<Event>;

/// Something that happened during a build, and that is not its result.
#[derive(Debug, From)]
pub enum Event {
    /// A step has started, or has made a choice.
    Progress(Progress),
    /// The build continues despite a problem.
    Warning(Warning),
}

/// A step of a build, or the fix for the failure that follows.
#[derive(Debug, Display)]
#[expect(missing_docs, reason = "the messages explain the variants")]
pub enum Progress {
    #[display("Running {_0}")]
    Running(String),
    #[display("Downloading {image} for {architecture}")]
    Downloading { image: String, architecture: String },
    #[display("Using the build's configuration {}", _0.display())]
    GeneratedConfiguration(PathBuf),
    #[display("Building for {_0}; for other nodes, set `build.architectures` in {FILE_NAME}")]
    HostArchitecture(&'static str),
    #[display("Using the {DOCKERFILE}, because {_0}")]
    DockerfileUsed(String),
    #[display("The project is a static site. To use its {DOCKERFILE} instead, pass --target linux")]
    DockerfileUnused,
    #[display("The app starts with `{_0}`; to change that, set `start_command`")]
    StartCommand(String),
    #[display("To keep this base image, set `build.base = \"{_0}\"` in {FILE_NAME}")]
    BaseResolved(String),
    #[display("Not deploying {_0}")]
    NotDeployed(Omitted),
    #[display("Not publishing {_0}")]
    NotPublished(Omitted),
    #[display("To deploy the existing binaries, pass --no-build")]
    BinariesExist,
    #[display("If the app runs without that script, set `build.command = \"\"` in {FILE_NAME}")]
    BuildScriptFailed,
    #[display("If the Dockerfile copies an ignored file, list it in `build.include` of {FILE_NAME}")]
    DockerfileFailed,
}

/// A problem that does not fail a build.
#[derive(Debug, Display)]
#[expect(missing_docs, reason = "the messages explain the variants")]
pub enum Warning {
    /// A part of the project's own configuration, or of its rules for static files, has no effect.
    #[display("{_0}")]
    Unsupported(String),
    #[display("{_0} more lines do not apply")]
    MoreRulesUnsupported(usize),
    /// The text is that of a language's builder, and may have several lines.
    #[display("{_0}")]
    Builder(String),
    #[display("not publishing {_0}")]
    NotPublished(Omitted),
    #[display("`health` is ignored, because this app has no port")]
    HealthIgnored,
    #[display("skipping the migrations: {_0}")]
    MigrationsSkipped(Error),
    #[display("the project may not run as Wasm: {_0}")]
    WasmUnchecked(Error),
    #[display("{_0}")]
    BaseUnknown(Error),
    #[display("`build.base` has no digest: {_0}")]
    BaseUnpinned(Error),
    #[display("using the base image of the last build: {_0}")]
    BaseCached(ImageError),
    #[display("the Dockerfile sets no USER other than root, so the app runs as the user {USER}")]
    RootUser,
    #[display("{FILE_NAME} has a volume at {path}, but the image's WORKDIR is {working_dir:?}")]
    VolumeOutsideWorkdir { path: String, working_dir: String },
    #[display(
        "{_0} is deployed, and a new volume starts with a copy; to keep it on your host, list it in `build.exclude` of {FILE_NAME}"
    )]
    VolumeSeeded(String),
    #[display("{_0} {}; read the address from a secret", local_database::WARNING)]
    LocalDatabase(String),
    #[display(
        "{_0}: a server on localhost is unreachable in a Pod; listen on 0.0.0.0, or set the annotation {LOCALHOST_PORT} to its port"
    )]
    LoopbackListener(String),
}

/// The files that an image lacks for one reason.
#[derive(Debug)]
pub struct Omitted {
    /// Their paths in the project, or their URL paths.
    pub paths: Vec<String>,
    /// The rule that leaves them out.
    pub reason: String,
}

impl std::fmt::Display for Omitted {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (shown, others) = self.paths.split_at(self.paths.len().min(SHOWN_MAX));
        // A line break in a file's name must not start another message.
        formatter.write_str(&printable(&shown.join(", ")))?;
        if !others.is_empty() {
            write!(formatter, " and {} more", others.len())?;
        }
        write!(formatter, ": {}", self.reason)
    }
}
