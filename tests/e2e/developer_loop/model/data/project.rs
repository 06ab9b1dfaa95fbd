//! A project's directory. Commands edit its project file, so each version changes only other files.

use std::{fs, process::Command};

use super::location::{SHIPPED_FILE, VOLUME_PATH};
use crate::{
    cluster::{Cluster, guest, root},
    developer_loop::{
        cli,
        model::repository::Repository,
        projects::{build_caches, copy, path_with_go},
    },
};

const PROJECT_FILE: &str = "coracle.toml";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    Wasm,
    Linux,
}

pub struct Project {
    pub name: &'static str,
    pub target: Target,
    repository: Repository,
}

/// Returns the line of a project file that declares a volume.
pub fn volume_line() -> String {
    format!("volumes.data.path = '{VOLUME_PATH}'")
}

impl Project {
    /// Creates a project that takes its name from its directory. `settings` are lines of its project file.
    pub fn new(name: &'static str, target: Target, settings: &[String]) -> Self {
        let project = Self { name, target, repository: Repository::new(name) };
        let build = match target {
            Target::Wasm => {
                format!("requests_per_instance = 100\nbuild.output = '{}'", guest("probe-writes.wasm").display())
            }
            Target::Linux => {
                copy(&root().join("wasm-examples/testing/probe-writes/linux"), &project.repository.dir());
                project.write(SHIPPED_FILE, "shipped");
                "target = 'linux'".to_owned()
            }
        };
        project.write(PROJECT_FILE, &format!("{build}\nenv_file = 'version.env'\n{}\n", settings.join("\n")));
        project
    }

    /// Creates an unrelated project with the same name and the same project file.
    pub fn namesake(&self) -> Self {
        let other = Self::new(self.name, self.target, &[]);
        other.write(PROJECT_FILE, &self.project_file());
        other
    }

    /// Changes the Pod template, and the image of a Linux app.
    pub fn set_version(&self, number: u32) {
        self.write("version.env", &format!("VERSION={number}\n"));
        self.write("version.txt", &number.to_string());
    }

    /// Calls `action` while the project file lacks a line.
    pub fn without_line<T>(&self, line: &str, action: impl FnOnce() -> T) -> T {
        let original = self.project_file();
        assert!(original.contains(line), "{line} is missing from:\n{original}");
        self.write(PROJECT_FILE, &original.replace(line, ""));
        let result = action();
        self.write(PROJECT_FILE, &original);
        result
    }

    /// Returns a subcommand that runs in the project.
    pub fn coracle(&self, cluster: &Cluster, arguments: &[&str]) -> Command {
        let mut command = cli(cluster, arguments);
        command.current_dir(self.repository.dir()).env("PATH", path_with_go()).envs(build_caches());
        command
    }

    fn project_file(&self) -> String {
        fs::read_to_string(self.repository.dir().join(PROJECT_FILE)).expect("read project file")
    }

    fn write(&self, path: &str, content: &str) {
        let path = self.repository.dir().join(path);
        fs::create_dir_all(path.parent().expect("a parent")).expect("create directory");
        fs::write(path, content).expect("write file");
    }
}
