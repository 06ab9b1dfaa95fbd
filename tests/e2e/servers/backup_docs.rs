//! Runs the commands in `docs/operate/backup.md`. Each host is a directory, and `systemctl` and `ssh` are simulated.

use std::{collections::BTreeMap, fs, path::PathBuf, process::Command};

use super::Servers;
use crate::{
    cluster::{isolate_from_host, root},
    process::succeeded,
};

/// The prompts of the hosts, with their servers. The new host becomes the first of three.
const PROMPTS: [(&str, usize); 5] = [("# ", 0), ("new# ", 1), ("s1# ", 1), ("s2# ", 2), ("s3# ", 3)];
const PRELUDE: &str = r#"coracle() { "$BINARY" "$@"; }
ssh() { host=$1; shift; (export CORACLE_CONFIG="etc-$host/config.yaml"; "$@"); }"#;

struct Hosts {
    servers: Servers,
    /// The command lines that have not run yet, by heading.
    sections: BTreeMap<String, Vec<String>>,
}

impl Hosts {
    fn new() -> Self {
        let text = fs::read_to_string(root().join("docs/operate/backup.md")).expect("read documentation");
        let sections = text.split("\n## ").filter_map(|section| {
            let (heading, body) = section.split_once('\n')?;
            let blocks = body.split("```").skip(1).step_by(2);
            let lines = blocks.flat_map(|block| block.lines().skip(1)).filter(|line| !line.is_empty());
            Some((heading.to_owned(), lines.map(str::to_owned).collect::<Vec<_>>()))
        });
        let sections = sections.filter(|(_, lines)| !lines.is_empty()).collect();

        let mut hosts = Self { servers: Servers::form(0), sections };
        for server in 0..4 {
            hosts.servers.allocate();
            fs::create_dir(hosts.etc(server)).expect("create directory");
            let config = format!("data-dir: {}\n", hosts.servers.data(server).display());
            fs::write(hosts.etc(server).join("config.yaml"), config).expect("write configuration");
        }
        hosts
    }

    fn etc(&self, server: usize) -> PathBuf {
        self.servers.dir.path().join(format!("etc-s{server}"))
    }

    fn start(&mut self, server: usize) {
        let token = fs::read_to_string(self.etc(server).join("token")).ok();
        let mut command = self.servers.command(server, token.as_deref());
        command.env("CORACLE_CONFIG", self.etc(server).join("config.yaml"));
        self.servers.start_command(server, command);
    }

    /// Runs the commands under `heading`, and returns the output of the last.
    fn run_section(&mut self, heading: &str) -> String {
        let lines = self.sections.remove(heading).unwrap_or_else(|| panic!("no commands under {heading:?}"));
        lines.iter().fold(String::new(), |_, line| self.run(line))
    }

    fn run(&mut self, line: &str) -> String {
        let command = PROMPTS.iter().find_map(|(prompt, server)| Some((line.strip_prefix(prompt)?, *server)));
        let (command, server) = command.unwrap_or_else(|| panic!("unknown prompt: {line}"));
        if let Some(arguments) = command.strip_prefix("systemctl ") {
            let verb = arguments.rsplit_once(" coracle@").expect("a unit").0;
            assert!(matches!(verb, "stop" | "restart" | "start" | "enable --now"), "{line}");
            if matches!(verb, "stop" | "restart") {
                self.servers.kill(server);
            }
            if verb != "stop" {
                self.start(server);
            }
            return String::new();
        }

        let script = command
            .replace("/var/lib/coracle/data", &format!("server-{server}"))
            .replace("/etc/coracle", &format!("etc-s{server}"))
            .replace("/mnt/", "mnt/");
        assert!(!script.contains(" /"), "the command would leave the test's directory: {script}");

        let mut shell = isolate_from_host(Command::new("sh"));
        shell.args(["-ec", &format!("{PRELUDE}\n{script}")]).current_dir(self.servers.dir.path());
        shell.env("BINARY", env!("CARGO_BIN_EXE_coracle")).env_remove("KUBECONFIG");
        shell.env("CORACLE_CONFIG", self.etc(server).join("config.yaml"));
        succeeded(shell.output().expect("run shell")).0
    }

    /// Restores one database and one store, and checks that everything else keeps its newer state.
    fn undo_mistakes(&mut self) {
        self.run("# coracle sql shop 'DELETE FROM orders'");
        self.run("# coracle sql shop --database archive 'CREATE TABLE newer AS SELECT 1'");
        self.run("# coracle sql blog 'INSERT INTO posts VALUES (2)'");
        self.run(
            "# coracle kv delete full --store carts; coracle kv set newer 1 --store carts; coracle kv set newer 1",
        );
        let others = "# coracle sql blog 'SELECT * FROM posts'; coracle sql shop -d archive .tables; coracle kv list";
        let before = self.run(others);

        self.run_section("Restoring one database");
        assert!(self.run("# coracle sql shop 'SELECT sum(item) FROM orders'").contains("15"));
        assert_eq!(self.run("# coracle kv list --store carts"), "newer");
        self.run_section("Restoring one key-value store");
        assert_eq!(self.run("# coracle kv list --store carts"), "full");

        assert_eq!(self.run(others), before);
        self.servers.retry_kubectl(0, &["get", "secret", "later"]);
    }

    fn assert_restored(&self) {
        for server in self.servers.running() {
            assert_eq!(self.servers.retry_kubectl(server, &["get", "secrets", "-o", "name"]), "secret/saved\n");
        }
    }

    fn wait_for_three_voters(&self) {
        self.servers.wait_for_members("three members are voters", |members| {
            members.len() == 3 && members.iter().all(|member| member["voter"] == true)
        });
    }
}

#[test]
fn documented_commands_back_up_and_restore() {
    let mut hosts = Hosts::new();
    hosts.start(0);
    hosts.servers.create(0, &["secret", "generic", "saved"]);
    hosts.run("# coracle sql shop 'CREATE TABLE orders (item); INSERT INTO orders VALUES (7), (8)'");
    hosts.run("# coracle sql blog 'CREATE TABLE posts AS SELECT 1'");
    hosts.run("# coracle kv set full 1 --store carts");
    let listed = hosts.run_section("Saving a snapshot");
    assert!(listed.ends_with("mnt/backup/cluster.snapshot"), "{listed}");

    hosts.run_section("Scheduled snapshots");
    hosts.servers.poll(|| {
        let listed = succeeded(hosts.servers.subcommand(0, &["snapshot", "list", "--verify"])).0;
        if listed.contains("/snapshots/scheduled-") { Ok(()) } else { Err(listed) }
    });

    hosts.servers.create(0, &["secret", "generic", "later"]);
    hosts.undo_mistakes();
    hosts.run_section("Restoring on the same host");
    hosts.assert_restored();
    assert!(hosts.servers.data(0).join("server/replaced-1/store").is_dir());

    hosts.servers.kill(0);
    hosts.run_section("Restoring on another host");
    hosts.assert_restored();

    for server in [2, 3] {
        hosts.run(&format!("s{server}# ssh s1 coracle member add s{server} > /etc/coracle/token"));
        hosts.start(server);
    }
    hosts.wait_for_three_voters();
    hosts.servers.create(3, &["secret", "generic", "later"]);
    hosts.run_section("Restoring a cluster of three servers");
    hosts.wait_for_three_voters();
    hosts.assert_restored();

    // This needs a node, so `volumes::backup` runs it.
    hosts.sections.remove("Restoring one PVC");
    assert_eq!(hosts.sections, BTreeMap::new(), "these commands did not run");
}
