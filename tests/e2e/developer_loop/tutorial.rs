//! Runs the `console` blocks of the tutorials in `docs/start` in an empty home directory.
//!
//! A line that starts with `$ ` is a command, and the lines after it must appear in its output in that order, with `…`
//! matching anything. A command with `--watch` runs until the end of its section, as in a second terminal.
//! A command must exit with 0, or with 1 if an `error: ` line is expected. `^C` interrupts it after the preceding line.

use std::{collections::BTreeMap, fs, io::Write, process::Stdio, time::Duration};

use rustix::process::{Pid, Signal, kill_process};
use test_support::require_root;

use super::{
    BUILD_TIMEOUT, Process, address, cache_dir, enter_own_lan, enter_own_network,
    home::{Home, without_root},
    traffic::Traffic,
};
use crate::{cluster::root, poll::poll};

const END_MARKER: &str = "@exit-code=";
const PID_MARKER: &str = "@pid=";
const CTRL_C: &str = "^C";

#[test]
fn tutorial_works_as_root() {
    require_root!();
    enter_own_network();
    follow_tutorial("tutorial", &read_tutorial("tutorial"), &[], true);
}

#[test]
fn sensor_tutorial_works() {
    require_root!();
    enter_own_lan();
    follow_tutorial("sensor-tutorial", &read_tutorial("sensor-tutorial"), &[], true);
}

#[test]
fn tutorial_works_without_root() {
    // This template compiles much faster than the default one, which the test as root builds.
    let text = read_tutorial("tutorial")
        .replace("coracle new hello", "coracle new hello --template rust-wasi")
        .replace("from Rust, world", "from a WebAssembly component in pod hello-…");
    follow_tutorial("tutorial", &text, without_root(), false);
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

pub fn read_tutorial(name: &str) -> String {
    let text = fs::read_to_string(root().join(format!("docs/start/{name}.md"))).expect("read tutorial");
    assert!(steps(&text).len() > 10, "the tutorial has too few commands");
    // The tests' broker is in `.tools/bin`, which is in the shell's `PATH`.
    text.replace("/usr/sbin/mosquitto", "mosquitto")
}

fn follow_tutorial(name: &str, text: &str, wrapper: &[&str], has_own_network: bool) {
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

pub struct Step<'a> {
    command: &'a str,
    expected: Vec<&'a str>,
}

pub fn steps(section: &str) -> Vec<Step<'_>> {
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
pub struct Shell<'a> {
    process: Process,
    home: &'a Home<'a>,
}

impl<'a> Shell<'a> {
    pub fn new(home: &'a Home<'a>) -> Self {
        let mut bash = home.bash(&[]);
        bash.stdin(Stdio::piped());
        Self { process: Process::spawn(bash), home }
    }

    pub fn follow(&mut self, section: &[Step]) {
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
    pub fn output(&mut self, command: &str) -> Vec<String> {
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
