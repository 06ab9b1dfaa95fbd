//! A project with `target = "linux"`.

use std::path::{Path, PathBuf};

use super::{Adapter, Language, Project};
use crate::file::ProjectFile;

/// The directory of the project's files in its image, which is also the working directory.
pub const APP_DIR: &str = "/app";
pub const DOCKERFILE: &str = "Dockerfile";

/// The settings of a build for the Linux target. Paths are absolute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinuxProject {
    pub dir: PathBuf,
    pub stack: Stack,
    /// A JavaScript module, a Python `MODULE:NAME`, a Go package or a Cargo binary.
    pub entry: Option<String>,
    pub base: Option<String>,
    pub build_command: Option<String>,
    start_command: Option<String>,
}

/// The toolchain that builds an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Stack {
    Python,
    Node,
    Go,
    Rust,
    Dockerfile(PathBuf),
}

impl LinuxProject {
    /// The error for a directory that [`Self::detect`] rejects.
    pub const UNKNOWN: &str = "the Linux target needs a Python, Node.js, Go or Rust project, or a Dockerfile";

    /// Returns the project in `dir`, unless it has neither a known language nor a Dockerfile.
    pub fn detect(dir: &Path) -> Option<Self> {
        let stack = match Project::detect(dir, false) {
            Ok(Project::Directory(_, Language::Rust)) => Stack::Rust,
            Ok(Project::Adapted { adapter: Adapter::Go, .. }) => Stack::Go,
            Ok(Project::Directory(_, Language::Python) | Project::Adapted { adapter: Adapter::Python, .. }) => {
                Stack::Python
            }
            _ if dir.join("package.json").is_file() => Stack::Node,
            _ => Stack::Dockerfile(Some(dir.join(DOCKERFILE)).filter(|file| file.is_file())?),
        };
        Some(Self::new(dir, stack))
    }

    /// Returns the project that `file` describes, or else the reason why the file is invalid.
    pub(super) fn configured(file: &ProjectFile) -> Result<Self, &'static str> {
        let settings = &file.settings;
        let build = &settings.build;
        let detected = match &build.dockerfile {
            Some(path) => Some(Self::new(file.dir(), Stack::Dockerfile(file.resolve(path)))),
            None => Self::detect(file.dir()),
        };
        let project = Self {
            entry: build.entry.clone().map(|entry| entry.0),
            base: build.base.clone().map(|base| base.0),
            build_command: build.command.clone(),
            start_command: settings.start_command.clone().map(|line| line.0),
            ..detected.ok_or(Self::UNKNOWN)?
        };

        let is_dockerfile = matches!(project.stack, Stack::Dockerfile(_));
        let is_missing = |path: &String| !project.dir.join(path).is_file();
        if build.output.is_some() {
            Err("`build.output` cannot be used with the Linux target")
        } else if matches!(&project.stack, Stack::Dockerfile(file) if !file.is_file()) {
            Err("`build.dockerfile` names no file")
        } else if project.stack == Stack::Node && project.entry.as_ref().is_some_and(is_missing) {
            Err("`build.entry` names no file; to run the output of a build, set `start_command` instead")
        } else if settings.volumes.values().any(|volume| Path::new(&volume.path.0) == Path::new(APP_DIR)) {
            Err(
                "a volume at /app would hide the project's files; mount it at a directory below, or at / to keep all changes",
            )
        } else if is_dockerfile && (build.entry.is_some() || build.base.is_some()) {
            Err("`build.entry` and `build.base` cannot be used with a Dockerfile")
        } else if project.start_command.is_some() && !matches!(project.stack, Stack::Python | Stack::Node) {
            Err("`start_command` needs a Python or Node.js app; pass arguments to any other with `args`")
        } else if project.start_command.is_some() && build.entry.is_some() {
            Err("`start_command` cannot be used with `build.entry`")
        } else {
            Ok(project)
        }
    }

    fn new(dir: &Path, stack: Stack) -> Self {
        Self { dir: dir.to_owned(), stack, entry: None, base: None, build_command: None, start_command: None }
    }

    /// Returns the start command of the project file. Without it or an entry, that of the Procfile counts.
    pub fn start_command(&self) -> Option<String> {
        self.start_command.clone().or_else(|| self.procfile("web").filter(|_| self.entry.is_none()))
    }

    /// Returns the command of a process type in the Procfile.
    pub fn procfile(&self, process: &str) -> Option<String> {
        let text = fs_utils::text::read(&self.dir.join("Procfile")).ok()?;
        let mut entries = text.lines().filter_map(|line| line.split_once(':'));
        entries.find(|(name, _)| name.trim() == process).map(|(_, line)| line.trim().to_owned())
    }
}
