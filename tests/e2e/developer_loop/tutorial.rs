//! Runs the `console` blocks of the tutorials in `docs/start` in an empty home directory.
//!
//! A line that starts with `$ ` is a command, and the lines after it must appear in its output in that order, with `…`
//! matching anything. A command with `--watch` runs until the end of its section, as in a second terminal.
//! A command must exit with 0, or with 1 if an `error: ` line is expected. `^C` interrupts it after the preceding line.

use std::{
    collections::BTreeMap,
    env, fs,
    io::Write,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use rustix::process::{Pid, Signal, geteuid, kill_process};
use tempfile::TempDir;
use test_support::{Slot, require_root};

use super::{BUILD_TIMEOUT, Process, address, cache_dir, enter_own_lan, enter_own_network, traffic::Traffic};
use crate::{
    admin::kubectl_path,
    cluster::{coracle, root},
    host_resources::HostResources,
    poll::poll,
    ports::free_port,
};

const END_MARKER: &str = "@exit-code=";
const PID_MARKER: &str = "@pid=";
const CTRL_C: &str = "^C";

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
    follow_tutorial("tutorial", without_root(), false);
}

#[test]
fn deployments_tutorial_fails_no_request_and_loses_no_row() {
    let text = read_tutorial("deployments");
    let sections: Vec<_> = text.split("\n## ").map(steps).collect();
    let [_introduction, first, later @ .., clean_up] = &sections[..] else { panic!("the tutorial is too short") };

    let (target_dir, _lock) = cache_dir("deployments");
    let mut home = Home::new(without_root(), target_dir);
    home.hide_kubectl();
    let mut shell = Shell::new(&home);
    shell.output("! command -v kubectl");
    shell.follow(first);

    // The pause leaves CPU time for the builds.
    let traffic = Traffic::start(address(&shell.output("echo $URL")[0]), "/orders", Duration::from_millis(20));
    for section in later {
        shell.follow(section);
        traffic.wait_for_progress();
    }
    let acknowledged = traffic.stop();

    let rows = shell.output("coracle sql shop 'SELECT item FROM orders'");
    let mut stored = BTreeMap::<&str, usize>::new();
    for row in &rows {
        *stored.entry(row.as_str()).or_default() += 1;
    }
    let wrong: Vec<_> = acknowledged.iter().filter(|item| stored.get(item.as_str()) != Some(&1)).collect();
    assert!(wrong.is_empty(), "of {} orders, these are lost or duplicated: {wrong:?}", acknowledged.len());
    shell.follow(clean_up);
}

/// Returns the command that the shell must run in to have no privileges.
fn without_root() -> &'static [&'static str] {
    // In this user namespace, root is an ordinary user without capabilities who can still read the Rust toolchain.
    if geteuid().is_root() { &["unshare", "--map-user=1000", "--map-group=1000"] } else { &[] }
}

fn read_tutorial(name: &str) -> String {
    let text = fs::read_to_string(root().join(format!("docs/start/{name}.md"))).expect("read tutorial");
    assert!(steps(&text).len() > 10, "the tutorial has too few commands");
    // The tests' broker is in `.tools/bin`, which is in the shell's `PATH`.
    text.replace("/usr/sbin/mosquitto", "mosquitto")
}

fn follow_tutorial(name: &str, wrapper: &[&str], has_own_network: bool) {
    let text = read_tutorial(name);
    let (target_dir, _lock) = cache_dir(name);
    let mut home = Home::new(wrapper, target_dir);
    if has_own_network {
        home.use_default_network();
    }

    let mut shell = Shell::new(&home);
    for section in text.split("\n## ") {
        shell.follow(&steps(section));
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

/// The terminal in which the reader types.
struct Shell<'a> {
    process: Process,
    home: &'a Home<'a>,
}

impl<'a> Shell<'a> {
    fn new(home: &'a Home<'a>) -> Self {
        let mut bash = home.bash(&[]);
        bash.stdin(Stdio::piped());
        Self { process: Process::spawn(bash), home }
    }

    fn follow(&mut self, section: &[Step]) {
        let mut watcher = None;
        let mut has_published = false;
        for Step { command, expected } in section {
            if command.contains("--watch") {
                let process = watcher.insert(Process::spawn(self.home.bash(&["-c", &format!("exec {command}")])));
                for pattern in expected {
                    process.read_until(|line| matches(pattern, line));
                }
                continue;
            }

            // A request is repeated until the watcher has deployed the edit, or the app has handled the messages.
            let is_retried = (watcher.is_some() || has_published) && command.starts_with("curl");
            has_published |= command.contains("mosquitto_pub");
            let timeout = if is_retried { BUILD_TIMEOUT } else { Duration::ZERO };
            if let Err(output) = poll(timeout, || self.execute(command, expected)) {
                panic!("`{command}` should print {expected:?}, but printed:\n{}", output.join("\n"));
            }
        }
    }

    /// Runs a command that must succeed, and returns its lines.
    fn output(&mut self, command: &str) -> Vec<String> {
        self.execute(command, &[]).unwrap_or_else(|output| panic!("`{command}` failed:\n{}", output.join("\n")))
    }

    /// Returns the output, as an error unless it has the expected lines and exit code.
    fn execute(&mut self, command: &str, expected: &[&str]) -> Result<Vec<String>, Vec<String>> {
        let mut output = Vec::new();
        let code = if let Some(position) = expected.iter().position(|line| *line == CTRL_C) {
            output = self.interrupt_after(command, expected[position - 1]);
            130
        } else {
            self.send(command);
            u8::from(expected.iter().any(|line| line.starts_with("error: ")))
        };
        if !output.last().is_some_and(|line| line.contains(END_MARKER)) {
            output.extend(self.process.read_until(|line| line.contains(END_MARKER)));
        }

        let mut lines = output.iter();
        let has_printed = expected.iter().all(|pattern| lines.any(|line| matches(pattern, line)));
        let has_code = output.last().is_some_and(|line| line.ends_with(&format!("{END_MARKER}{code}")));
        if has_printed && has_code { Ok(output) } else { Err(output) }
    }

    /// Sends SIGINT to the command once it has printed a line that matches. Returns the output so far.
    fn interrupt_after(&mut self, command: &str, pattern: &str) -> Vec<String> {
        self.send(&format!("(echo {PID_MARKER}$BASHPID; exec {command})"));
        let line = self.process.wait_for(PID_MARKER);
        let pid = line.strip_prefix(PID_MARKER).and_then(|pid| Pid::from_raw(pid.parse().ok()?)).expect("a PID");

        let mut output = self.process.read_until(|line| matches(pattern, line) || line.contains(END_MARKER));
        if !output.last().is_some_and(|line| line.contains(END_MARKER)) {
            kill_process(pid, Signal::INT).expect("send signal");
            output.push(CTRL_C.to_owned());
        }
        output
    }

    fn send(&mut self, command: &str) {
        let stdin = self.process.child.stdin.as_mut().expect("stdin is piped");
        writeln!(stdin, "{command}\necho {END_MARKER}$?").expect("write command");
    }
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

    /// Replaces each directory of `PATH` that has kubectl with links to its other programs.
    fn hide_kubectl(&mut self) {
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
