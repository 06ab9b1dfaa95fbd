//! `target = "linux"`: images that the client assembles, and their deployments.

mod image;
mod lifecycle;
mod notes;
mod shipped_files;
mod written_files;

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
};

use tempfile::TempDir;
use test_support::{FakeRegistry, base_images};

use super::{
    address, expect_exit,
    projects::{build_caches, path_with_go},
};
use crate::{
    cluster::{Cluster, coracle},
    ports::free_node_port,
};

/// The project of the app `shop`, whose developer has a mirror of Docker Hub.
struct Project {
    root: TempDir,
    mirror: FakeRegistry,
    node_port: String,
}

impl Project {
    fn new(files: &[(&str, &str)]) -> Self {
        let root = tempfile::tempdir().expect("create directory");
        let mirror = FakeRegistry::start();
        fs::write(root.path().join("registries.yaml"), base_images::mirror_config(&mirror)).expect("write file");

        let project = Self { root, mirror, node_port: free_node_port().to_string() };
        for (path, content) in files {
            project.write(path, content);
        }
        project
    }

    fn dir(&self) -> PathBuf {
        self.root.path().join("shop")
    }

    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.dir().join(path)).expect("read file")
    }

    fn write(&self, path: &str, content: &str) {
        let path = self.dir().join(path);
        fs::create_dir_all(path.parent().unwrap_or(Path::new(""))).expect("create directory");
        fs::write(path, content).expect("write file");
    }

    fn edit(&self, path: &str, from: &str, to: &str) {
        let text = self.read(path);
        assert!(text.contains(from), "{path} lacks {from}:\n{text}");
        self.write(path, &text.replacen(from, to, 1));
    }

    /// Returns a subcommand that runs in the project, pulls only from the mirror, and does not wait for crashes.
    fn coracle(&self, arguments: &[&str]) -> Command {
        let mut command = coracle();
        command.args(arguments).current_dir(self.dir()).env("PATH", path_with_go()).envs(build_caches());
        command.env("CORACLE_PRIVATE_REGISTRY", self.root.path().join("registries.yaml"));
        command.env("CORACLE_DISABLE_DEFAULT_REGISTRY_ENDPOINT", "true");
        command.env("CORACLE_MIN_READY", "0");
        command
    }

    fn in_cluster(&self, cluster: &Cluster, arguments: &[&str]) -> Command {
        let mut command = self.coracle(arguments);
        command.env("KUBECONFIG", cluster.data().join("admin.kubeconfig"));
        command
    }

    fn deploy_command(&self, cluster: &Cluster) -> Command {
        self.in_cluster(cluster, &["deploy", "--node-port", &self.node_port])
    }

    fn deploy(&self, cluster: &Cluster) -> SocketAddr {
        address(&expect_exit(0, &mut self.deploy_command(cluster)).0)
    }
}
