//! Rollouts over servers and agents.

use std::fs;

use serde_json::Value;
use test_support::Process;

use super::{
    release, running_release, start, start_with, status, under_traffic, under_writes, upgrade, upgrade_command_with,
    wait_for_status,
};
use crate::{
    network::lab::{Lab, has_condition, items},
    process::wait_for_exit,
};

#[test]
fn three_servers_and_two_agents_upgrade_without_a_failed_request_or_a_lost_write() {
    let Some(lab) = start(3, 2) else { return };
    let crashing = release(&lab, "90.0.0", "release", "[ $step != trial ] || exit 3");
    let good = release(&lab, "91.0.0", "release", "");

    let upgrade_twice = || (upgrade(&lab, &crashing, &[]), upgrade(&lab, &good, &[]));
    let (stopped, completed) = under_traffic(&lab, 5, || under_writes(&lab, upgrade_twice));

    let stopped = stopped.expect_err("the release crashes");
    assert_eq!(stopped.matches(": failed: ").count(), 1, "{stopped}");
    let completed = completed.unwrap_or_else(|output| panic!("{output}{}", lab.last_logs()));
    assert!(
        completed.find("n4: upgrading")
            > ["n1", "n2", "n3"].map(|name| completed.find(&format!("{name}: upgraded"))).into_iter().max().flatten()
    );
    (0..5).for_each(|node| assert_eq!(running_release(&lab, node).as_deref(), Some("91.0.0")));
}

#[test]
fn command_ends_when_it_runs_through_the_virtual_ip() {
    let Some(lab) = start_with(3, 0, |lab| lab.node_flags.push("--virtual-ip=192.168.10.50".to_owned())) else {
        return;
    };
    // Without the list of servers, the command has only the virtual IP.
    let mut config: Value =
        serde_json::from_str(&lab.kubectl(&["config", "view", "--raw", "--output=json"])).expect("JSON");
    config["clusters"][0]["cluster"]
        .as_object_mut()
        .expect("a cluster")
        .remove("extensions")
        .expect("a list of servers");
    let kubeconfig = lab.dir().join("workstation.kubeconfig");
    fs::write(&kubeconfig, config.to_string()).expect("write kubeconfig");

    let package = release(&lab, "90.0.0", "release", "");
    let mut command = Process::spawn(upgrade_command_with(&lab, &kubeconfig).arg(package));

    for count in 1..=3 {
        lab.poll(|| {
            Some(status(&lab)).filter(|status| status.matches(" upgraded").count() < count).map_or(Ok(()), Err)
        });
    }
    assert!(wait_for_exit(&mut command).is_some_and(|status| status.success()), "{}", lab.last_logs());
}

#[test]
fn power_cut_at_each_step_ends_with_the_upgrade() {
    let Some(mut lab) = start(1, 1) else { return };
    // The launcher is the parent in the first two steps, and the same process in the last.
    for (number, (step, process)) in
        [("preflight", "$PPID"), ("trial", "$PPID"), ("start", "$$")].into_iter().enumerate()
    {
        let version = format!("9{number}.0.0");
        // The script's path differs for each host and release, so each is cut once.
        let marker = format!(r#"{}/cut-$(echo "$0" | tr / -)"#, lab.dir().display());
        let hook =
            format!(r#"if [ $step = {step} ] && mkdir "{marker}" 2>/dev/null; then kill -KILL {process}; exit 1; fi"#);
        upgrade(&lab, &release(&lab, &version, "release", &hook), &["--detach"]).expect("request upgrade");

        for node in 0..2 {
            lab.wait_for_exit(node);
            lab.power_off(node);
            lab.start_node(node);
        }

        wait_for_status(&lab, &format!("Upgrade to {version}: Complete"));
        (0..2).for_each(|node| assert_eq!(running_release(&lab, node), Some(version.clone()), "{step}"));
        wait_until_healthy(&lab);
    }
}

#[test]
fn agent_goes_back_without_the_cluster_and_an_offline_one_upgrades_later() {
    let Some(mut lab) = start(1, 1) else { return };

    // This release cuts the agent off, and the test reconnects it only once it has gone back.
    let hook = r#"[ "$1.$step" != agent.trial ] || ip route add blackhole 192.168.10.1"#;
    upgrade(&lab, &release(&lab, "90.0.0", "release", hook), &["--detach", "--timeout=30s"]).expect("request upgrade");
    wait_for_status(&lab, "upgrading n2");
    lab.poll(|| {
        let log = fs::read_to_string(lab.log_path(1)).expect("read log");
        if log.contains("going back from version 90.0.0") { Ok(()) } else { Err("the trial continues".to_owned()) }
    });
    lab.node(1).sh("ip route delete blackhole 192.168.10.1");
    wait_for_status(&lab, "Failed: n2 failed: the new binary was not healthy within 30 s");
    assert_eq!(running_release(&lab, 1), None);

    lab.power_off(1);
    lab.wait_for("condition=Ready=Unknown", "node/n2");
    let output = upgrade(&lab, &release(&lab, "91.0.0", "release", ""), &[]).expect("upgrade the server");
    assert!(output.ends_with("waiting for n2 (offline)\n"), "{output}");

    lab.start_node(1);
    wait_for_status(&lab, "Upgrade to 91.0.0: Complete");
    assert_eq!(running_release(&lab, 1).as_deref(), Some("91.0.0"));
}

#[test]
fn release_under_which_pods_do_not_run_is_undone() {
    let Some(lab) = start(1, 1) else { return };
    // The Pods' image is unsigned.
    let hook = format!("export CORACLE_IMAGE_SIGNATURE_KEY_FILE={}/release.pub", lab.dir().display());

    let output =
        upgrade(&lab, &release(&lab, "90.0.0", "release", &hook), &["--timeout=30s"]).expect_err("no Pod runs");

    assert!(output.contains("not healthy within 30 s: Pod default/web-1 is no longer Ready"), "{output}");
    assert!(!output.contains("n2: "), "{output}");
    wait_until_healthy(&lab);
}

fn wait_until_healthy(lab: &Lab) {
    lab.poll(|| {
        let objects = lab.get(&["nodes,pods"]);
        if items(&objects).iter().all(|object| has_condition(object, "Ready")) {
            Ok(())
        } else {
            Err(objects.to_string())
        }
    });
}
