//! An upgrade from the real binary of the previous release, whose updater and launcher carry it out.

use std::{fs, path::PathBuf};

use super::{binary_in, release, start_with, triggers::Triggers, under_traffic, under_writes, upgrade};
use crate::{cluster::guest, network::lab::Lab};

const SERVERS: usize = 3;

#[test]
fn three_servers_upgrade_without_a_failed_request_and_keep_their_data_and_triggers() {
    let Some(earlier) = binary_in("CORACLE_EARLIER_BINARY") else { return };
    let Some(mut lab) = start_with(SERVERS, 0, |lab| lab.binary.clone_from(&earlier)) else { return };
    write_data(&lab);
    let triggers = Triggers::deploy(&lab, SERVERS);
    (0..SERVERS).for_each(|node| assert_eq!(runtime_binary(&lab, node), earlier));

    let package = release(&lab, "90.0.0", "release", "");
    let upgrade = || triggers.under_messages(&lab, || upgrade(&lab, &package, &[]));
    let output = under_traffic(&lab, SERVERS, || under_writes(&lab, upgrade));

    let output = output.unwrap_or_else(|output| panic!("{output}{}", lab.last_logs()));
    assert!(output.ends_with("the upgrade is complete\n"), "{output}");
    assert_eq!(lab.field("pod/web-1", ".status.containerStatuses[0].restartCount"), "0");

    // The earlier launcher reads the state that this build has written.
    lab.power_off(2);
    lab.start_node(2);

    let current = fs::canonicalize(env!("CARGO_BIN_EXE_coracle")).expect("the binary exists");
    for node in 0..SERVERS {
        assert_eq!(runtime_binary(&lab, node), current);
        assert_data(&lab, node);
    }
}

/// Versions do not identify a binary, because two commits may have the same one.
fn runtime_binary(lab: &Lab, node: usize) -> PathBuf {
    let pid = fs::read_to_string(lab.data(node).join("agent/runtime/runtime.pid")).expect("read PID file");
    fs::read_link(format!("/proc/{}/exe", pid.trim())).expect("read link")
}

pub(super) fn write_data(lab: &Lab) {
    lab.kubectl(&["create", "configmap", "kept", "--from-literal=value=object"]);
    lab.kubectl(&["create", "secret", "generic", "kept", "--from-literal=value=secret"]);
    lab.coracle(0, &["kv", "set", "kept", "entry"]);
    lab.coracle(0, &["sql", "app", "CREATE TABLE t (value); INSERT INTO t VALUES ('first row')"]);
    lab.coracle(0, &["image", "push", guest("probe-http.wasm").to_str().expect("valid string"), "kept:v1"]);
}

/// Reads the data of [`write_data`] through one server, and runs the image on its node.
pub(super) fn assert_data(lab: &Lab, node: usize) {
    let server = format!("--server=https://{}:6443", lab.node(node).ipv4);
    assert_eq!(lab.get(&["configmap/kept", &server])["data"]["value"], "object");
    assert_eq!(lab.get(&["secret/kept", &server])["data"]["value"], "c2VjcmV0");
    assert_eq!(lab.coracle(node, &["kv", "get", "kept"]).trim_end(), "entry");
    let rows = lab.coracle(node, &["sql", "app", "SELECT value FROM t"]);
    assert!(rows.contains("first row"), "{rows}");

    let name = format!("pulled-{node}");
    let on_node = format!(r#"--overrides={{"spec": {{"nodeName": "{}"}}}}"#, lab.node(node).name);
    lab.kubectl(&["run", &name, "--image=registry.coracle.internal/kept:v1", "--port=8080", &on_node]);
    lab.wait_for("condition=Ready", &format!("pod/{name}"));
}
