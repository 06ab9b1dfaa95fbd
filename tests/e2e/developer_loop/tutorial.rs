//! Runs the `console` blocks of the tutorials in `docs/start` in an empty home directory.
//!
//! A line that starts with `$ ` is a command, and the lines after it must appear in its output in that order, with `…`
//! matching anything. A command with `--watch` runs until the end of its section, as in a second terminal.

use std::{
    env, fs,
    io::Write,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use tempfile::TempDir;
use test_support::{Slot, require_root};

use super::{BUILD_TIMEOUT, Process, cache_dir, enter_own_lan, enter_own_network, expect_exit};
use crate::{
    admin::kubectl_path,
    cluster::{coracle, root},
    host_resources::HostResources,
    poll::poll,
    ports::free_port,
};

const END_MARKER: &str = "@exit-code=";

#[test]
fn tutorial_works_as_root() {
    require_root!();
    enter_own_network();
    follow_tutorial("tutorial", &[], true);
}

#[test]
fn sensor_tutorial_works() {
    require_root!();
    enter_own_lan();
    follow_tutorial("sensor-tutorial", &[], true);
}

#[test]
fn tutorial_works_without_root() {
    // In this user namespace, root is an ordinary user without capabilities who can still read the Rust toolchain.
    let is_root = expect_exit(0, Command::new("id").arg("-u")).0.trim() == "0";
    follow_tutorial("tutorial", if is_root { &["unshare", "--map-user=1000", "--map-group=1000"] } else { &[] }, false);
}

fn follow_tutorial(name: &str, wrapper: &[&str], has_own_network: bool) {
    let text = fs::read_to_string(root().join(format!("docs/start/{name}.md"))).expect("read tutorial");
    // The tests' broker is in `.tools/bin`, which is in the shell's `PATH`.
    let text = text.replace("/usr/sbin/mosquitto", "mosquitto");
    let sections: Vec<_> = text.split("\n## ").map(steps).collect();
    assert!(sections.iter().flatten().count() > 10, "the tutorial has too few commands");

    let (target_dir, _lock) = cache_dir(name);
    let mut home = Home::new(wrapper, target_dir);
    if has_own_network {
        home.use_default_network();
    }
    let mut shell = home.bash(&[]);
    shell.stdin(Stdio::piped());
    let mut shell = Process::spawn(shell);

    for section in sections {
        let mut watcher = None;
        let mut has_published = false;
        for Step { command, expected } in section {
            if command.contains("--watch") {
                let process = watcher.insert(Process::spawn(home.bash(&["-c", &format!("exec {command}")])));
                expected.iter().for_each(|pattern| drop(process.read_until(|line| matches(pattern, line))));
                continue;
            }

            // A request is repeated until the watcher has deployed the edit, or the app has handled the messages.
            let is_retried = (watcher.is_some() || has_published) && command.starts_with("curl");
            has_published |= command.contains("mosquitto_pub");
            let timeout = if is_retried { BUILD_TIMEOUT } else { Default::default() };
            if let Err(output) = poll(timeout, || execute(&mut shell, command, &expected)) {
                panic!("`{command}` should print {expected:?}, but printed:\n{output}");
            }
        }
    }
}

struct Step<'a> {
    command: &'a str,
    expected: Vec<&'a str>,
}

fn steps(section: &str) -> Vec<Step<'_>> {
    let blocks = section.split("```console\n").skip(1).filter_map(|rest| rest.split("```").next());
    let mut steps: Vec<Step> = Vec::new();
    for line in blocks.flat_map(str::lines) {
        match line.strip_prefix("$ ") {
            Some(command) => steps.push(Step { command, expected: Vec::new() }),
            None => steps.last_mut().expect("a block starts with a command").expected.push(line),
        }
    }
    steps
}

/// Fails with the output unless the command succeeds and prints the expected lines.
fn execute(shell: &mut Process, command: &str, expected: &[&str]) -> Result<(), String> {
    let stdin = shell.child.stdin.as_mut().expect("stdin is piped");
    writeln!(stdin, "{command}\necho {END_MARKER}$?").expect("write command");
    let output = shell.read_until(|line| line.contains(END_MARKER));

    let mut lines = output.iter();
    let printed = expected.iter().all(|pattern| lines.any(|line| matches(pattern, line)));
    let succeeded = output.last().is_some_and(|line| line.ends_with(&format!("{END_MARKER}0")));
    if printed && succeeded { Ok(()) } else { Err(output.join("\n")) }
}

fn matches(pattern: &str, line: &str) -> bool {
    let Some((prefix, pattern)) = pattern.split_once('…') else { return pattern == line };
    let Some(rest) = line.strip_prefix(prefix) else { return false };
    (0..=rest.len()).filter_map(|start| rest.get(start..)).any(|rest| matches(pattern, rest))
}

/// A user without a kubeconfig, whose local cluster gets its own ports and CIDRs. Dropping it stops that cluster.
struct Home<'a> {
    dir: TempDir,
    wrapper: &'a [&'a str],
    env: Vec<(&'static str, String)>,
    slot: Slot,
}

impl<'a> Home<'a> {
    fn new(wrapper: &'a [&'a str], target_dir: PathBuf) -> Self {
        let dir = tempfile::tempdir().expect("create directory");
        let slot = Slot::claim("network");
        let parent = |file: &Path| file.parent().expect("a parent directory").display().to_string();
        let variable = |name: &str| env::var(name).unwrap_or_else(|_| panic!("{name} is not set"));
        let in_real_home = |name, dir| env::var(name).unwrap_or_else(|_| format!("{}/{dir}", variable("HOME")));
        let binaries = [parent(Path::new(coracle().get_program())), parent(&kubectl_path()), variable("PATH")];
        // Node ports are allocated at random, so the node needs an IP of its own.
        let node_ip = format!("127.1.0.{}", 1 + slot.number);

        let env = vec![
            ("HOME", dir.path().display().to_string()),
            ("PATH", binaries.join(":")),
            ("CARGO_HOME", in_real_home("CARGO_HOME", ".cargo")),
            ("RUSTUP_HOME", in_real_home("RUSTUP_HOME", ".rustup")),
            ("CARGO_TARGET_DIR", target_dir.display().to_string()),
            // The tutorials share their dependencies, and Cargo locks this directory during a build. Their own packages
            // cannot collide as long as each tutorial uses different names.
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
    fn use_default_network(&mut self) {
        self.env.retain(|(name, _)| !name.starts_with("CORACLE_"));
        self.env.extend([("CORACLE_DATAPATH", "kernel".to_owned()), ("no_proxy", "*".to_owned())]);
    }

    fn bash(&self, arguments: &[&str]) -> Command {
        let words = [self.wrapper, &["bash"], arguments].concat();
        let mut command = Command::new(words[0]);
        command.args(&words[1..]).current_dir(self.dir.path()).env_remove("KUBECONFIG").env_remove("XDG_DATA_HOME");
        command.envs(coracle().get_envs().filter_map(|(name, value)| Some((name, value?)))).envs(self.env.clone());
        command
    }
}

impl Drop for Home<'_> {
    fn drop(&mut self) {
        // The tutorials end with this too, unless a step failed.
        let _ = self.bash(&["-c", "coracle down; kill $(cat broker.pid)"]).output();
        if let Some(resources) =
            HostResources::new(&self.dir.path().join(".local/share/coracle"), 64 + self.slot.number)
        {
            resources.clear();
        }
    }
}
