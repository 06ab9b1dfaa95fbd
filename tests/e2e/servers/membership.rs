//! Who belongs to the cluster: changed while it serves, and told truly by every server.

use std::fs;

use serde_json::Value;

use super::{Servers, refusal};
use crate::sharing::free_port;

impl Servers {
    /// Runs `coracle member`; what it says beside its answer, or why it is refused.
    fn member(&self, server: usize, arguments: &[&str]) -> Result<String, String> {
        let output = self.verb(server, &[&["member"], arguments, &["-o", "json"]].concat());
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        let answer: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        if output.status.success() && answer["status"] == "Success" { Ok(said) } else { Err(said) }
    }

    /// The same, once the leader has heard enough of all.
    pub(super) fn change(&self, server: usize, arguments: &[&str]) -> String {
        self.wait(|| self.member(server, arguments))
    }

    /// Waits until the Service `kubernetes` leads to the servers that run, and to no others.
    fn until_advertised(&self) {
        let mut wanted: Vec<String> = self.running().map(|server| self.ports[server].to_string()).collect();
        wanted.sort();
        let asked = self.running().next().expect("one runs");
        self.wait(|| {
            let text = self.kubectl(asked, &["get", "endpointslices", "-o", "jsonpath={.items[*].ports[*].port}"])?;
            let mut ports: Vec<&str> = text.split_whitespace().collect();
            ports.sort_unstable();
            if ports == wanted { Ok(()) } else { Err(format!("it leads to {ports:?}, not {wanted:?}")) }
        });
    }
}

#[test]
fn one_server_becomes_three_and_five_and_one_again() {
    let mut servers = Servers::form(3);
    servers.create(0, &["configmap", "kept"]);
    let token = servers.token("server");
    servers.add(Some(&token));
    servers.wait(|| match servers.member(1, &["promote", "4"]).expect_err("four are no better than three") {
        why if why.contains("there would be 4 voters: an even number") => Ok(()),
        why => Err(why),
    });
    servers.change(1, &["promote", "4", "--force"]);
    servers.add(Some(&token));
    servers.until("five vote", |members| members.iter().filter(|member| member["voter"] == true).count() == 5);
    servers.change(1, &["transfer-leader", "5"]);
    servers.until("the last one leads", |members| members.last().is_some_and(|last| last["leader"] == true));
    for (server, is_even) in [(0, true), (1, false), (2, true), (3, false)] {
        let said = servers.change(4, &["remove", &(server + 1).to_string()]);
        assert_eq!(said.contains("add one, or remove another"), is_even, "{said}");
        servers.kill(server);
        servers.has_all(&["kept".to_owned()]);
    }
    assert_eq!(servers.members(4).len(), 1);
    servers.until_advertised();
}

#[test]
fn a_lost_server_is_missed_by_all_and_no_empty_one_joins_under_its_name() {
    let mut servers = Servers::form(3);
    let token = servers.token("server");
    servers.until_advertised();
    let lost = servers.leader();
    servers.kill(lost);
    servers.until_advertised();
    for server in servers.running() {
        assert_eq!(servers.members(server)[lost]["silent"], true, "as server {server} tells it");
    }

    fs::remove_dir_all(servers.data(lost)).expect("wiped");
    servers.ports[lost] = free_port();
    let why = refusal(servers.command(lost, Some(&token)));
    assert!(why.contains(&format!("is the name of server {}, which is unreachable", lost + 1)), "{why}");
    servers.change((lost + 1) % 3, &["remove", &(lost + 1).to_string()]);
    servers.start(lost, Some(&token));
    servers.until_advertised();
}

#[test]
fn a_server_with_another_network_is_told_the_clusters_and_keeps_its_token() {
    let mut servers = Servers::form(1);
    let token = String::from_utf8(servers.verb(0, &["member", "add", "s1"]).stdout).expect("text");
    servers.ports.push(free_port());
    servers.processes.push(None);
    let mut command = servers.command(1, Some(&token));
    command.args(["--service-cidr", "127.97.0.0/16"]);
    let why = refusal(command);
    assert!(why.contains("--service-cidr 127.96.0.0/16"), "{why}");
    servers.start(1, Some(&token));
}

#[test]
fn a_server_that_is_started_again_with_another_network_is_told_the_one_it_had() {
    let mut servers = Servers::form(1);
    servers.kill(0);
    for other in ["--service-cidr=127.97.0.0/16", "--cluster-cidr=127.80.0.0/12", "--cluster-domain=edge.example"] {
        let mut command = servers.command(0, None);
        command.arg(other);
        let why = refusal(command);
        let before = "--cluster-cidr 127.64.0.0/12 --service-cidr 127.96.0.0/16 --cluster-domain cluster.local";
        assert!(why.contains(before), "{other}: {why}");
    }
    servers.start(0, None);
}

#[test]
fn the_log_tells_once_of_a_lost_server_and_a_lost_quorum_and_of_their_return() {
    let mut servers = Servers::form(3);
    let leader = servers.leader();
    let [first, second] = [1, 2].map(|step| (leader + step) % 3);
    // What a busy machine made it say so far does not count.
    let before = fs::read_to_string(servers.log(leader)).expect("a log").len();
    let says_once = |servers: &Servers, line: &str| {
        let log = servers.wait(|| {
            let log = fs::read_to_string(servers.log(leader)).expect("a log").split_off(before);
            if log.contains(line) { Ok(log) } else { Err(format!("it does not say {line:?}")) }
        });
        assert!(log.matches(line).count() == 1 && !log.contains("WARN openraft"), "{log}");
    };
    let missed = format!("server {} is unreachable", first + 1);
    servers.kill(first);
    says_once(&servers, &missed);
    servers.kill(second);
    says_once(&servers, "has lost quorum");
    says_once(&servers, &missed);
    servers.start(first, None);
    says_once(&servers, "has regained quorum");
}
