//! Test fixture: projects in temporary directories, and the toolchains and caches that build them.

use std::{
    env, fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
};

use tempfile::TempDir;

use super::{
    address,
    engines::{first_build, first_deployment},
    expect_exit, persistent_dir, serve,
};
use crate::cluster::{Cluster, coracle, root};

/// The outputs of a build in the checkout.
const BUILD_OUTPUT: [&str; 4] = ["node_modules", "package-lock.json", "target", ".venv"];

/// Returns a directory with these files.
pub fn with_files(files: &[(&str, &str)]) -> TempDir {
    let dir = tempfile::tempdir().expect("create directory");
    for (name, content) in files {
        let path = dir.path().join(name);
        fs::create_dir_all(path.parent().expect("a parent")).expect("create directory");
        fs::write(path, content).expect("write file");
    }
    dir
}

/// Copies the sources of a project.
pub fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("create directory");
    for entry in fs::read_dir(from).expect("list directory") {
        let name = entry.expect("list directory").file_name();
        if BUILD_OUTPUT.iter().any(|output| name == *output) {
            continue;
        }

        let source = from.join(&name);
        if source.is_dir() {
            copy(&source, &to.join(&name));
        } else {
            fs::copy(&source, to.join(&name)).expect("copy file");
        }
    }
}

/// Adds the Go toolchain that `scripts/setup.sh test` may have installed.
pub fn path_with_go() -> String {
    format!("{}:{}", root().join(".tools/go/bin").display(), env::var("PATH").expect("PATH is set"))
}

/// Returns the variables for caches that outlive the test run, so that an engine is built once per change of its adapter.
pub fn build_caches() -> [(&'static str, PathBuf); 2] {
    [("CORACLE_CACHE_DIR", persistent_dir("client")), ("GOCACHE", persistent_dir("go-build"))]
}

/// Returns the command that builds a project and prints its manifests.
pub fn dry_run(project: &Path) -> Command {
    let mut command = coracle();
    command.arg("run").arg(project).args(["--name", "app", "--dry-run"]);
    command.env("PATH", path_with_go()).envs(build_caches());
    command
}

/// Builds a project, and returns its manifests.
pub fn build(project: &Path) -> String {
    first_build(project, || expect_exit(0, &mut dry_run(project))).0
}

/// Deploys a project that needs a toolchain as `app`, and returns its address.
pub fn build_and_deploy(cluster: &Cluster, project: &Path) -> SocketAddr {
    let mut command = serve(cluster, project, &["--name", "app", "--detach"]);
    command.env("PATH", path_with_go()).envs(build_caches());
    address(&first_deployment(project, cluster.data(), || expect_exit(0, &mut command)).0)
}
