//! Upgrades of a single `coracle up`, which has no other host and no service manager to help it.

use std::{fs, path::Path};

use serde_json::{Value, json};

use super::{release, running_release, start, under_traffic, upgrade, upgrade_command, wait_for_status};

#[test]
fn bad_releases_are_undone_and_a_good_one_stays() {
    let Some(mut lab) = start(1, 0) else { return };
    let fails = |version, key, hook, flags: &[&str], reason: &str| {
        let output = upgrade(&lab, &release(&lab, version, key, hook), flags).expect_err(version);
        assert!(output.contains(reason), "{output}{}", lab.last_logs());
        assert_eq!(running_release(&lab, 0), None);
    };

    under_traffic(&lab, 1, || {
        fails("90.0.0", "other", "", &[], "n1 does not trust this release");
        fails("91.0.0", "release", "kill -SEGV $$", &[], "n1 failed: the new binary is unusable");
        fails(
            "92.0.0",
            "release",
            "[ $step != trial ] || exit 3",
            &[],
            "n1 failed: the new binary exited (exit status: 3)",
        );
        let hang = "[ $step != trial ] || exec sleep 600";
        fails("93.0.0", "release", hang, &["--timeout=2s"], "not healthy within 2 s: it has not finished starting");

        let good = release(&lab, "94.0.0", "release", r#"[ "$1" != alarm ] || exec echo from 94"#);
        let output = upgrade(&lab, &good, &[]).unwrap_or_else(|output| panic!("{output}{}", lab.last_logs()));
        assert!(output.ends_with("n1: upgraded\nthe upgrade is complete\n"), "{output}");
        let snapshot =
            output.lines().next().and_then(|line| line.strip_prefix("saved the snapshot ")).expect("a snapshot");
        assert!(lab.dir().join(snapshot).is_file());
    });
    assert_eq!(lab.field("pod/web-1", ".status.containerStatuses[0].restartCount"), "0");
    assert_eq!(lab.coracle(0, &["alarm", "list"]), "from 94\n");

    lab.power_off(0);
    lab.start_node(0);
    assert_eq!(running_release(&lab, 0).as_deref(), Some("94.0.0"));
    let binaries = fs::read_dir(lab.data(0).join("upgrade")).expect("list directory").flatten();
    assert_eq!(binaries.filter(|entry| entry.path().is_dir()).count(), 1);
}

#[test]
fn hung_trial_does_not_block_a_shutdown() {
    let Some(mut lab) = start(1, 0) else { return };
    let stop_launcher_and_hang = "[ $step != trial ] || { trap '' TERM; kill $PPID; exec sleep 600; }";
    let package = release(&lab, "90.0.0", "release", stop_launcher_and_hang);

    upgrade(&lab, &package, &["--detach", "--timeout=10s"]).expect("request upgrade");

    assert!(lab.wait_for_exit(0).success(), "{}", lab.last_logs());
}

#[test]
fn host_waits_for_holds_and_verifies_the_signature_itself() {
    let Some(lab) = start(1, 0) else { return };
    lab.kubectl(&["label", "pod/web-1", "coracle.dev/hold-upgrade=true"]);
    upgrade(&lab, &release(&lab, "90.0.0", "release", ""), &["--detach"]).expect("request upgrade");
    wait_for_status(&lab, "Waiting: waiting for n1 (held by Pod default/web-1)");

    // A client that writes the ConfigMap bypasses the command's check.
    let map = ["--namespace=kube-system", "configmap/coracle-upgrade"];
    let mut spec: Value = serde_json::from_str(lab.get(&map)["data"]["spec"].as_str().expect("a spec")).expect("JSON");
    let untrusted = release(&lab, "90.0.0", "other", "");
    for (field, file) in [("checksums", "SHA256SUMS"), ("signature", "SHA256SUMS.sig")] {
        spec["release"][field] = fs::read_to_string(untrusted.with_file_name(file)).expect("read file").into();
    }
    lab.kubectl(&["patch", map[0], map[1], "--patch", &json!({"data": {"spec": spec.to_string()}}).to_string()]);
    lab.kubectl(&["label", "pod/web-1", "coracle.dev/hold-upgrade-"]);

    wait_for_status(&lab, "Failed: n1 failed: SHA256SUMS.sig is not a signature");
    assert_eq!(running_release(&lab, 0), None);
}

#[test]
fn upgrade_can_be_cancelled_and_a_host_can_opt_out() {
    let Some(mut lab) = start(1, 0) else { return };
    let package = release(&lab, "90.0.0", "release", "");
    lab.kubectl(&["label", "node/n1", "coracle.dev/hold-upgrade=true"]);
    upgrade(&lab, &package, &["--detach"]).expect("request upgrade");
    wait_for_status(&lab, "Waiting: waiting for n1 (held by its Node)");

    assert!(upgrade_command(&lab).arg("--cancel").output().expect("run coracle").status.success());
    wait_for_status(&lab, "enabled");

    lab.kill_node(0);
    lab.node_flags.clear();
    lab.start_node(0);
    wait_for_status(&lab, "no --upgrade-key-file");
    let output = upgrade(&lab, &package, &[]).expect_err("no host takes part");
    assert!(output.contains("no host has enabled remote upgrades"), "{output}");
    assert_eq!(running_release(&lab, 0), None);
}

#[test]
fn snapshot_can_stay_on_the_server() {
    let Some(lab) = start(1, 0) else { return };
    let package = release(&lab, "90.0.0", "release", "");
    lab.kubectl(&["label", "node/n1", "coracle.dev/hold-upgrade=true"]);
    let snapshots_in = |dir: &Path| {
        let paths = fs::read_dir(dir).expect("list directory").flatten().map(|entry| entry.path());
        Vec::from_iter(paths.filter(|path| path.extension().is_some_and(|extension| extension == "snapshot")))
    };

    let outputs =
        [(); 3].map(|()| upgrade(&lab, &package, &["--detach", "--snapshot-on-server"]).expect("request upgrade"));

    let kept = snapshots_in(&lab.data(0).join("snapshots"));
    let is_kept = |output: String| kept.iter().any(|path| output.contains(&format!("{} on a server", path.display())));
    assert_eq!(outputs.map(is_kept), [false, true, true], "{kept:?}");
    assert!(snapshots_in(lab.dir()).is_empty());
}
