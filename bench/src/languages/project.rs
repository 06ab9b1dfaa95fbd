//! Creates and builds the projects.

use std::{
    env, fs, io,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use tempfile::TempDir;
use tokio::process::Command;

use super::{
    BUILD_TIMEOUT, Language,
    linux::{self, Mirror},
};
use crate::{Arguments, command, error::BenchError};

/// Every project responds with this text, until it is edited.
pub const GREETING: &str = "Hello from";
/// The name of the project's directory and Deployment.
pub const NAME: &str = "app";
/// `scripts/setup.sh` installs Go here if the host's is too old.
const GO_DIR: &str = ".tools/go/bin";

/// A project in a temporary directory.
pub struct Project {
    pub language: Language,
    /// The text of [`Self::source`] before any edit.
    pub original_source: String,
    /// Only a project for the Linux target has one.
    mirror: Option<Mirror>,
    temp_dir: TempDir,
}

impl Project {
    pub async fn create(arguments: &Arguments, language: Language) -> Result<Self, BenchError> {
        let temp_dir = arguments.temp_dir()?;
        let dir = temp_dir.path().join(NAME);
        if let Some(template) = language.template() {
            let mut new = Command::new(&arguments.coracle);
            command::output(new.args(["new", "--template", template]).arg(&dir)).await?;
        } else if let Some(original) = language.directory() {
            copy_sources(Path::new(original), &dir).map_err(BenchError::file(original))?;
        }

        let mut mirror = None;
        if language.is_linux() {
            mirror = Some(linux::set_up(arguments, language, &dir, temp_dir.path()).await?);
        }

        let source = dir.join(language.source());
        let original_source = fs::read_to_string(&source).map_err(BenchError::file(&source))?;
        if !original_source.contains(GREETING) {
            return Err(BenchError::Other(format!("failed to find {GREETING:?} in {}", source.display())));
        }
        Ok(Self { language, original_source, mirror, temp_dir })
    }

    /// Builds the project without deploying it, and returns the wall time.
    pub async fn build(&self, arguments: &Arguments) -> Result<Duration, BenchError> {
        let mut build = self.run_command(arguments)?;
        let started = Instant::now();
        command::output_within(BUILD_TIMEOUT, build.arg("--dry-run")).await?;
        Ok(started.elapsed())
    }

    /// Builds the project twice more, the second time with an empty cache, and fails unless the manifests are the same. They name the
    /// image by its digest.
    pub async fn check_reproducible(&self, arguments: &Arguments) -> Result<(), BenchError> {
        let mut build = self.run_command(arguments)?;
        let first = command::output_within(BUILD_TIMEOUT, build.arg("--dry-run")).await?;
        build.env("CORACLE_CACHE_DIR", self.scratch_dir().join("empty-cache"));
        if command::output_within(BUILD_TIMEOUT, &mut build).await? != first {
            return Err(BenchError::Other(format!("two builds of {} have different digests", self.language)));
        }
        Ok(())
    }

    pub fn dir(&self) -> PathBuf {
        self.scratch_dir().join(NAME)
    }

    /// A directory for files that must not trigger a rebuild.
    pub fn scratch_dir(&self) -> &Path {
        self.temp_dir.path()
    }

    pub fn source(&self) -> PathBuf {
        self.dir().join(self.language.source())
    }

    /// Returns the value of `CORACLE_CACHE_DIR`.
    pub fn cache_dir(&self, arguments: &Arguments) -> Result<PathBuf, BenchError> {
        let cache = arguments.build_cache.clone().unwrap_or_else(|| self.scratch_dir().join("cache"));
        std::path::absolute(&cache).map_err(BenchError::file(&cache))
    }

    /// Returns `coracle run` for this project.
    pub fn run_command(&self, arguments: &Arguments) -> Result<Command, BenchError> {
        let mut run = with_go(Command::new(&arguments.coracle))?;
        run.arg("run").arg(self.dir()).args(["--name", NAME, "--port", &arguments.port.to_string()]);
        run.env("CORACLE_CACHE_DIR", self.cache_dir(arguments)?).env_remove("CARGO_TARGET_DIR");
        if self.language == Language::Guestbook {
            run.arg("--sqlite-schema").arg(self.dir().join("schema.sql"));
        }
        if let Some(mirror) = &self.mirror {
            mirror.configure(&mut run);
        }
        Ok(run)
    }
}

/// Copies a project without the output of Cargo.
fn copy_sources(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let copy = to.join(entry.file_name());
        if !entry.file_type()?.is_dir() {
            fs::copy(entry.path(), copy)?;
        } else if entry.file_name() != "target" {
            copy_sources(&entry.path(), &copy)?;
        }
    }
    Ok(())
}

/// Puts the Go toolchain first in the `PATH` of `command`.
pub fn with_go(mut command: Command) -> Result<Command, BenchError> {
    let mut path = std::path::absolute(GO_DIR).map_err(BenchError::file(GO_DIR))?.into_os_string();
    path.push(":");
    path.push(env::var_os("PATH").unwrap_or_default());
    command.env("PATH", path);
    Ok(command)
}
