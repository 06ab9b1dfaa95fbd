//! Test fixture: a user with an empty home directory, for whom the CLI starts a local cluster.

use std::{
    env, fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
};

use rustix::process::geteuid;
use tempfile::TempDir;
use test_support::Slot;

use super::projects::{build_caches, path_with_go};
use crate::{admin::kubectl_path, cluster::coracle, host_resources::HostResources, ports::free_port};

/// Returns the command that a [`Home`] must run in to have no privileges.
pub fn without_root() -> &'static [&'static str] {
    // In this user namespace, root is an ordinary user without capabilities who can still read the Rust toolchain.
    if geteuid().is_root() { &["unshare", "--map-user=1000", "--map-group=1000"] } else { &[] }
}

/// A user without a kubeconfig, whose local cluster gets its own ports and CIDRs. Dropping it stops that cluster.
pub struct Home<'a> {
    dir: TempDir,
    wrapper: &'a [&'a str],
    env: Vec<(&'static str, String)>,
    slot: Slot,
}

impl<'a> Home<'a> {
    pub fn new(wrapper: &'a [&'a str], target_dir: PathBuf) -> Self {
        let dir = tempfile::tempdir().expect("create directory");
        let slot = Slot::claim("network");
        let parent = |file: &Path| file.parent().expect("a parent directory").display().to_string();
        let variable = |name: &str| env::var(name).unwrap_or_else(|_| panic!("{name} is not set"));
        let in_real_home = |name, dir| env::var(name).unwrap_or_else(|_| format!("{}/{dir}", variable("HOME")));
        let binaries = [parent(Path::new(coracle().get_program())), parent(&kubectl_path()), path_with_go()];
        // Node ports are allocated at random, so the node needs an IP of its own.
        let node_ip = format!("127.1.0.{}", 1 + slot.number);

        let env = vec![
            ("HOME", dir.path().display().to_string()),
            ("PATH", binaries.join(":")),
            ("CARGO_HOME", in_real_home("CARGO_HOME", ".cargo")),
            ("RUSTUP_HOME", in_real_home("RUSTUP_HOME", ".rustup")),
            ("CARGO_TARGET_DIR", target_dir.display().to_string()),
            // The tests share their dependencies, and Cargo locks this directory during a build. Their own packages
            // cannot collide as long as each `target_dir` is used for different names.
            ("CARGO_BUILD_BUILD_DIR", target_dir.with_file_name("tutorial-build").display().to_string()),
            // `make guests` has downloaded the crates.
            ("CARGO_NET_OFFLINE", "true".to_owned()),
            ("no_proxy", node_ip.clone()),
            ("CORACLE_LISTEN", format!("127.0.0.1:{}", free_port())),
            ("CORACLE_KUBELET_LISTEN", format!("{node_ip}:{}", free_port())),
            ("CORACLE_NODE_IP", node_ip),
            ("CORACLE_CLUSTER_CIDR", format!("127.{}.0.0/16", 64 + slot.number)),
            ("CORACLE_SERVICE_CIDR", format!("127.{}.0.0/16", 96 + slot.number)),
        ];
        Self { dir, wrapper, env, slot }
    }

    /// Drops the options that keep clusters in one network namespace apart.
    pub fn use_default_network(&mut self) {
        self.env.retain(|(name, _)| !name.starts_with("CORACLE_"));
        self.env.extend([("CORACLE_DATAPATH", "kernel".to_owned()), ("no_proxy", "*".to_owned())]);
    }

    /// Replaces each directory of `PATH` that has kubectl with links to its other programs.
    pub fn hide_kubectl(&mut self) {
        let (_, path) = self.env.iter_mut().find(|(name, _)| *name == "PATH").expect("PATH is set");
        let mut dirs: Vec<_> = env::split_paths(path.as_str()).collect();
        for (index, dir) in dirs.iter_mut().enumerate().filter(|(_, dir)| dir.join("kubectl").exists()) {
            let links = self.dir.path().join(format!(".bin-{index}"));
            fs::create_dir(&links).expect("create directory");
            let programs = fs::read_dir(dir.as_path()).expect("list directory").flatten();
            for program in programs.filter(|program| program.file_name() != "kubectl") {
                symlink(program.path(), links.join(program.file_name())).expect("create link");
            }
            *dir = links;
        }
        *path = env::join_paths(dirs).expect("join paths").into_string().expect("PATH is UTF-8");
    }

    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the data directory of the local cluster.
    pub fn data_dir(&self) -> PathBuf {
        self.dir.path().join(".local/share/coracle")
    }

    /// Returns an IP in the cluster's CIDR that no Pod gets. Guests can connect to it, unlike to 127.0.0.1.
    pub fn spare_ip(&self) -> String {
        format!("127.{}.255.254", 64 + self.slot.number)
    }

    pub fn bash(&self, arguments: &[&str]) -> Command {
        self.command("bash", arguments)
    }

    /// Returns a command that runs as this user, in the home directory.
    pub fn command(&self, program: &str, arguments: &[&str]) -> Command {
        let words = [self.wrapper, &[program], arguments].concat();
        let mut command = Command::new(words[0]);
        command.args(&words[1..]).current_dir(self.dir.path()).env_remove("KUBECONFIG").env_remove("XDG_DATA_HOME");
        command.envs(coracle().get_envs().filter_map(|(name, value)| Some((name, value?)))).envs(self.env.clone());
        command.envs(build_caches());
        command
    }
}

impl Drop for Home<'_> {
    fn drop(&mut self) {
        // The tutorials end with this too, unless a step failed.
        let _ = self.bash(&["-c", "coracle down; kill $(cat broker.pid)"]).output();
        if let Some(resources) = HostResources::new(&self.data_dir(), 64 + self.slot.number) {
            resources.clear();
        }
    }
}
