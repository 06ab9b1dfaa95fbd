//! A release that a site fetches through its hub.

use std::fs;

use super::{release, running_release, upgrade_command_with};
use crate::{cluster::isolate_from_host, developer_loop::expect_exit, network::lab::Lab, process::start_and_wait};

#[test]
fn site_keeps_only_a_trusted_release_that_reaches_the_hub_and_returns_to_an_older_one() {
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
    let publish = |code, version: &str, key: &str, hook: &str| {
        let mut command = upgrade_command_with(&lab, &kubeconfig);
        let timeout = if hook.is_empty() { "--timeout=5m" } else { "--timeout=15s" };
        expect_exit(code, command.args(["--channel=coracle:stable", timeout]).arg(release(&lab, version, key, hook))).1
    };

    assert!(publish(1, "9.0.0", "other", "").contains("is not a signature"));
    assert_eq!(running_release(&lab, 0), None);

    assert!(publish(0, "9.0.1", "release", "").contains("1 current"));
    assert_eq!(running_release(&lab, 0).as_deref(), Some("9.0.1"));

    let lose_hub =
        format!(r#"for word; do shift; set -- "$@" "$(echo "$word" | sed s/{0}:6443/{0}:1/)"; done"#, lab.client.ipv4);
    let stderr = publish(1, "9.0.2", "release", &lose_hub);
    assert!(stderr.contains("it does not reach the hub"), "{stderr}");
    assert_eq!(running_release(&lab, 0).as_deref(), Some("9.0.1"));

    // This is older than the version that the binary reports.
    publish(0, "1.0.0", "release", "");
    assert_eq!(running_release(&lab, 0).as_deref(), Some("1.0.0"));
}
