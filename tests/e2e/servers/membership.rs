//! Online membership changes, and the member list that each server reports.

use std::fs;

use serde_json::Value;

use super::Servers;
use crate::{cluster::coracle, doctor, ports::free_port, process::startup_error};

impl Servers {
    /// Runs `coracle member` and returns its stderr, as `Ok` on success and `Err` on failure.
    fn member(&self, server: usize, arguments: &[&str]) -> Result<String, String> {
        let output = self.subcommand(server, &[&["member"], arguments, &["-o", "json"]].concat());
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        let response: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        if output.status.success() && response["status"] == "Success" { Ok(stderr) } else { Err(stderr) }
    }

    /// Retries `coracle member` until it succeeds, which requires the leader to have recent contact with the members.
    pub(super) fn change_membership(&self, server: usize, arguments: &[&str]) -> String {
        self.poll(|| self.member(server, arguments))
    }

    /// Waits until the endpoints of the `kubernetes` Service are exactly the running servers.
    fn wait_for_endpoints(&self) {
        let mut expected: Vec<String> = self.running().map(|server| self.ports[server].to_string()).collect();
        expected.sort();
        let server_index = self.running().next().expect("a server is running");
        self.poll(|| {
            let text =
                self.kubectl(server_index, &["get", "endpointslices", "-o", "jsonpath={.items[*].ports[*].port}"])?;
            let mut ports: Vec<&str> = text.split_whitespace().collect();
            ports.sort_unstable();
            if ports == expected { Ok(()) } else { Err(format!("endpoint ports are {ports:?}, expected {expected:?}")) }
        });
    }
}

#[test]
fn cluster_grows_from_one_to_five_servers_and_shrinks_back() {
    let mut servers = Servers::form(3);
    servers.create(0, &["configmap", "kept"]);
    let token = servers.token("server");
    servers.add(Some(&token));
    servers.poll(|| match servers.member(1, &["promote", "4"]).expect_err("an even voter count must be rejected") {
        message if message.contains("there would be 4 voters: an even number") => Ok(()),
        message => Err(message),
    });

    servers.change_membership(1, &["promote", "4", "--force"]);
    servers.add(Some(&token));
    servers.wait_for_members("five members are voters", |members| {
        members.iter().filter(|member| member["voter"] == true).count() == 5
    });
    servers.change_membership(1, &["transfer-leader", "5"]);
    servers.wait_for_members("the last server is the leader", |members| {
        members.last().is_some_and(|last| last["leader"] == true)
    });

    for (server, is_even) in [(0, true), (1, false), (2, true), (3, false)] {
        let stderr = servers.change_membership(4, &["remove", &(server + 1).to_string()]);
        assert_eq!(stderr.contains("Add a server or remove another"), is_even, "{stderr}");
        servers.kill(server);
        servers.assert_all_exist(&["kept".to_owned()]);
    }

    assert_eq!(servers.members(4).len(), 1);
    servers.wait_for_endpoints();
}

#[test]
fn lost_server_is_reported_unreachable_and_its_name_stays_reserved() {
    let mut servers = Servers::form(3);
    let token = servers.token("server");
    servers.wait_for_endpoints();
    let lost = servers.leader();
    servers.kill(lost);
    servers.wait_for_endpoints();
    for server in servers.running() {
        assert_eq!(servers.members(server)[lost]["silent"], true, "as reported by server {server}");
    }
    let report = doctor::Report::of(coracle(), &servers.data((lost + 1) % 3));
    report.assert("members", "warn", &format!("coracle member remove {}", lost + 1));

    fs::remove_dir_all(servers.data(lost)).expect("remove directory");
    servers.ports[lost] = free_port();
    let message = startup_error(servers.command(lost, Some(&token)));
    assert!(message.contains(&format!("is the name of server {}, which is unreachable", lost + 1)), "{message}");
    servers.change_membership((lost + 1) % 3, &["remove", &(lost + 1).to_string()]);
    servers.start(lost, Some(&token));
    servers.wait_for_endpoints();
}

#[test]
fn join_with_different_cidr_fails_without_consuming_the_token() {
    let mut servers = Servers::form(1);
    let token = String::from_utf8(servers.subcommand(0, &["member", "add", "s1"]).stdout).expect("valid string");
    servers.allocate();
    let mut command = servers.command(1, Some(&token));
    command.args(["--service-cidr", "127.97.0.0/16"]);
    let message = startup_error(command);
    assert!(message.contains("--service-cidr 127.96.0.0/16"), "{message}");
    servers.start(1, Some(&token));
}

#[test]
fn restart_with_different_network_settings_is_rejected() {
    let mut servers = Servers::form(1);
    servers.kill(0);
    for other in ["--service-cidr=127.97.0.0/16", "--cluster-cidr=127.80.0.0/12", "--cluster-domain=edge.example"] {
        let mut command = servers.command(0, None);
        command.arg(other);
        let message = startup_error(command);
        let before = "--cluster-cidr 127.64.0.0/12 --service-cidr 127.96.0.0/16 --cluster-domain cluster.local";
        assert!(message.contains(before), "{other}: {message}");
    }
    servers.start(0, None);
}

#[test]
fn server_and_quorum_loss_and_recovery_are_logged_once() {
    let mut servers = Servers::form(3);
    let leader = servers.leader();
    let [first, second] = [1, 2].map(|step| (leader + step) % 3);

    // Ignore earlier lines, which a busy host may have caused.
    let before = fs::read_to_string(servers.log(leader)).expect("open log").len();
    let assert_logged_once = |servers: &Servers, line: &str| {
        let log = servers.poll(|| {
            let log = fs::read_to_string(servers.log(leader)).expect("open log").split_off(before);
            if log.contains(line) { Ok(log) } else { Err(format!("the log does not contain {line:?}")) }
        });
        assert!(log.matches(line).count() == 1 && !log.contains("WARN openraft"), "{log}");
    };

    let unreachable = format!("server {} is unreachable", first + 1);
    servers.kill(first);
    assert_logged_once(&servers, &unreachable);

    servers.kill(second);
    assert_logged_once(&servers, "has lost quorum");
    assert_logged_once(&servers, &unreachable);
    servers.start(first, None);
    assert_logged_once(&servers, "has regained quorum");
}
