//! A release that a site fetches through its hub.

use std::fs;

use super::{release, running_release, upgrade_command_with};
use crate::{
    cluster::isolate_from_host,
    developer_loop::expect_exit,
    network::lab::Lab,
    process::{start_and_wait, stdout_or_stderr},
};

#[test]
fn site_installs_only_a_trusted_release_of_its_channel() {
    let hub_dir = tempfile::tempdir().expect("create directory");
    let token = hub_dir.path().join("token");
    let mut hub = None;
    let start_hub = |lab: &mut Lab| {
        let coracle = || isolate_from_host(lab.client.command(&lab.binary));
        let address = format!("{}:6443", lab.client.ipv4);
        let mut server = coracle();
        server.args(["server", "--listen", &address, "--data-dir"]).arg(hub_dir.path());
        hub = Some(start_and_wait(server, &hub_dir.path().join("hub.log"), "Coracle serves"));

        let create = ["token", "create", "--role=site", "--channel=coracle:stable", "--data-dir"];
        fs::write(&token, expect_exit(0, coracle().args(create).arg(hub_dir.path())).0).expect("write token");
        lab.node_flags.extend([format!("--hub=https://{address}"), format!("--hub-token-file={}", token.display())]);
    };
    let Some(lab) = super::start_with(1, 0, start_hub) else { return };

    let kubeconfig = hub_dir.path().join("admin.kubeconfig");
    let on_hub = |arguments: &[&str]| {
        let mut command = isolate_from_host(lab.client.command(&lab.binary));
        stdout_or_stderr(&command.args(arguments).arg("--kubeconfig").arg(&kubeconfig).output().expect("run coracle"))
    };
    let publish = |version: &str, key: &str| {
        let mut command = upgrade_command_with(&lab, &kubeconfig);
        expect_exit(0, command.args(["--channel=coracle:stable", "--no-wait"]).arg(release(&lab, version, key, "")));
    };
    let status = || on_hub(&["channel", "status", "coracle:stable"]);

    publish("9.0.0", "other");
    lab.poll(|| status().map_or_else(|error| error.contains("has failed").then_some(()).ok_or(error), Err));
    assert_eq!(running_release(&lab, 0), None);

    publish("9.0.1", "release");
    lab.poll(|| status().and_then(|table| table.contains("1 current").then_some(()).ok_or(table)));
    assert_eq!(running_release(&lab, 0).as_deref(), Some("9.0.1"));
}
