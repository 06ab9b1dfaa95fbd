//! Hosts whose wall clocks step, or are wrong at boot.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    process::Command,
};

use component_base::{Clock, SystemClock};
use serde_json::json;

use super::{stdout_or_stderr, wait_for_output};
use crate::network::lab::{Kind, Lab, PodSpec};

const SHIM: &str = include_str!("../../nemesis/src/machines/shim.c");
const HOUR: i64 = 3600;
const DAY: i64 = 24 * HOUR;
const YEAR: i64 = 365 * DAY;
const READY: &str = "jsonpath={.items[*].status.conditions[?(@.type=='Ready')].status}";

/// Preloads the clock shim into every later `coracle` command, with the control file of the node in its arguments.
fn install_shim(lab: &mut Lab) {
    let source = lab.dir().join("shim.c");
    let library = lab.dir().join("shim.so");
    fs::write(&source, SHIM).expect("write shim");
    let compiled = Command::new("cc").args(["-shared", "-fPIC", "-o"]).arg(&library).arg(&source).arg("-ldl").output();
    stdout_or_stderr(&compiled.expect("run cc")).expect("compile shim");

    let node = r#"$(echo "$*" | sed -n 's/.*--node-name \([^ ]*\).*/\1/p')"#;
    let script =
        format!("export LD_PRELOAD={} NEMESIS_CONTROL={}/clock-{node}", library.display(), lab.dir().display());
    lab.setup_script = Some(script);
}

/// Sets a node's offset from real time. A running node must have had one when it started.
fn shift_clock(lab: &Lab, node: usize, seconds: i64) {
    let path = lab.dir().join(format!("clock-{}", lab.node(node).name));
    let control = File::options().create(true).write(true).truncate(false).open(path).expect("open control file");
    control.set_len(4096).expect("extend control file");
    control.write_all_at(&(seconds * 1_000_000_000).to_ne_bytes(), 0).expect("write control file");
}

/// Waits until the node lifecycle controller has reconciled every node, which restores this label.
fn reconcile_nodes(lab: &Lab) {
    lab.kubectl(&["label", "nodes", "--all", "beta.kubernetes.io/os-"]);
    wait_for_output(lab, &["get", "nodes", "-l", "!beta.kubernetes.io/os", "-o", "name"], "");
}

#[test]
fn clock_steps_affect_neither_healthy_nodes_nor_the_detection_of_a_dead_one() {
    let Some(mut lab) = Lab::new(2) else { return };
    install_shim(&mut lab);
    (0..2).for_each(|node| shift_clock(&lab, node, 0));
    lab.start(&["--node-monitor-grace-period=15s"]);

    let unset = DAY - SystemClock.now().as_second();
    for (node, seconds) in [(1, HOUR), (1, -HOUR), (0, HOUR), (0, unset), (0, -HOUR)] {
        shift_clock(&lab, node, seconds);
        reconcile_nodes(&lab);
        assert_eq!(lab.kubectl(&["get", "nodes", "-o", READY]), "True True", "{seconds} s on node {node}");
    }
    assert_eq!(lab.kubectl(&["get", "events", "-A", "--field-selector=reason=NodeNotReady", "-o", "name"]), "");

    lab.power_off(1);
    shift_clock(&lab, 0, -2 * HOUR);
    wait_for_output(&lab, &["get", "nodes", "-o", READY], "True Unknown");
}

#[test]
fn cluster_recovers_when_its_hosts_boot_years_apart() {
    let Some(mut lab) = Lab::on_segments(&[10; 4]) else { return };
    lab.servers = 3;
    install_shim(&mut lab);
    let unset = DAY - SystemClock.now().as_second();

    // One server and the agent join with unset clocks.
    (0..4).zip([0, unset, 0, unset]).for_each(|(node, seconds)| shift_clock(&lab, node, seconds));
    lab.start(&[]);
    lab.poll(|| match lab.coracle(0, &["member", "list"]) {
        members if members.matches("voter").count() == 2 => Ok(()),
        members => Err(members),
    });

    // In the second round, no host has the right time.
    for (round, shifts) in [[-3 * YEAR, -3 * DAY, 0, unset], [unset, -3 * YEAR, -3 * DAY, unset]].iter().enumerate() {
        lab.poll(|| {
            let missing = (0..3).find(|node| !lab.data(*node).join("server/clock.json").exists());
            missing.map_or(Ok(()), |node| Err(format!("server {node} has not stored the time")))
        });
        (0..4).for_each(|node| lab.power_off(node));
        (0..4).for_each(|node| shift_clock(&lab, node, shifts[node]));
        lab.start_node_until(0, "Starting the node");
        (1..4).for_each(|node| lab.start_node(node));

        let servers = [0, 1, 2].map(|node| format!("--server=https://{}:6443", lab.node(node).ipv4));
        for (issuer, reviewer) in servers.iter().zip(servers.iter().cycle().skip(1)) {
            let token =
                lab.poll(|| stdout_or_stderr(&lab.try_kubectl(&[issuer.as_str(), "create", "token", "default"])));
            let review =
                json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": {"token": token}});
            let create =
                [reviewer.as_str(), "create", "--validate=false", "-f", "-", "-o", "jsonpath={.status.user.username}"];
            let user = lab.poll(|| stdout_or_stderr(&lab.try_kubectl_with(&create, &review.to_string())));
            assert_eq!(user, "system:serviceaccount:default:default", "{issuer} to {reviewer}");
        }

        let name = format!("round-{round}");
        lab.start_pods(&[PodSpec::new(&name, Kind::Wasm, 3)]);
        lab.poll(|| stdout_or_stderr(&lab.try_kubectl(&["logs", &name])));
        wait_for_output(&lab, &["get", "nodes", "-o", READY], "True True True True");
    }
}
