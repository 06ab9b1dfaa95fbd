//! Git repositories, which give a project its identity.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use tempfile::TempDir;

use crate::developer_loop::expect_exit;

/// A repository that shares no commit with any other.
pub struct Repository {
    /// Holds only [`Self::dir`].
    parent: TempDir,
    name: &'static str,
}

impl Repository {
    /// Creates the repository in a directory called `name`.
    pub fn new(name: &'static str) -> Self {
        let repository = Self { parent: tempfile::tempdir().expect("create directory"), name };
        let dir = repository.dir();
        fs::create_dir(&dir).expect("create directory");
        git(&dir, &["init"]);
        git(&dir, &["commit", "--allow-empty", "--message", &format!("Start {}", dir.display())]);
        repository
    }

    pub fn dir(&self) -> PathBuf {
        self.parent.path().join(self.name)
    }

    /// Returns a new clone.
    pub fn check_out(&self) -> TempDir {
        let dir = tempfile::tempdir().expect("create directory");
        git(dir.path(), &["clone", &self.dir().to_string_lossy(), "."]);
        dir
    }
}

fn git(dir: &Path, arguments: &[&str]) {
    let mut command = Command::new("git");
    command.env("GIT_CONFIG_GLOBAL", "/dev/null").args(["-c", "user.name=Ana", "-c", "user.email=ana@example.test"]);
    expect_exit(0, command.args(arguments).current_dir(dir));
}
