//! Releases that do not start. The tests restart the process, as a service manager would.

use std::{fs, os::unix::process::ExitStatusExt, path::PathBuf, process::ExitStatus};

use rustix::process::Signal;

use super::{release, running_release, start, upgrade, wait_for_status};
use crate::network::lab::Lab;

/// Upgrades to a release that runs `fault` at each start once the returned file exists.
fn upgrade_to_fragile(lab: &Lab, version: &str, fault: &str) -> PathBuf {
    let trigger = lab.dir().join("cold");
    let hook = format!("if [ $step = start ] && [ -e {} ]; then {fault}; fi", trigger.display());
    upgrade(lab, &release(lab, version, "release", &hook), &[]).expect("upgrade");
    trigger
}

fn fail_three_times(lab: &Lab) -> [ExitStatus; 3] {
    [(); 3].map(|()| lab.node_command(0).output().expect("run coracle").status)
}

#[test]
fn host_goes_back_to_the_previous_and_then_to_the_packaged_binary() {
    let Some(mut lab) = start(1, 0) else { return };
    upgrade(&lab, &release(&lab, "90.0.0", "release", ""), &[]).expect("upgrade");
    let trigger = upgrade_to_fragile(&lab, "91.0.0", "exit 101");
    lab.stop_node(0);

    fs::write(trigger, "").expect("create file");
    assert_eq!(fail_three_times(&lab).map(|status| status.code()), [Some(101); 3]);
    lab.start_node(0);
    assert_eq!(running_release(&lab, 0).as_deref(), Some("90.0.0"));
    wait_for_status(&lab, "failed: went back from version 91.0.0: it failed to start 3 times");

    lab.power_off(0);
    let slots = fs::read_dir(lab.data(0).join("upgrade")).expect("list directory").flatten();
    for slot in slots.filter(|entry| entry.path().is_dir()) {
        fs::write(slot.path().join("coracle"), "").expect("empty the binary");
    }
    lab.start_node(0);
    assert_eq!(running_release(&lab, 0), None);
    wait_for_status(&lab, "failed: went back from version 90.0.0: its binary is missing or empty");

    let repairs = fs::read_to_string(lab.data(0).join("repairs.json")).expect("read repair log");
    assert_eq!(repairs.matches("went back from version").count(), 2, "{repairs}");
}

#[test]
fn release_survives_a_bad_configuration_and_a_damaged_state_file() {
    let Some(mut lab) = start(1, 0) else { return };
    upgrade(&lab, &release(&lab, "90.0.0", "release", ""), &[]).expect("upgrade");
    lab.stop_node(0);

    let [key, moved] = ["release.pub", "moved.pub"].map(|name| lab.dir().join(name));
    fs::rename(&key, &moved).expect("rename file");
    assert_eq!(fail_three_times(&lab).map(|status| status.code()), [Some(1); 3]);
    fs::rename(&moved, &key).expect("rename file");
    fs::write(lab.data(0).join("upgrade/state.json"), "").expect("empty the state");

    lab.start_node(0);
    assert_eq!(running_release(&lab, 0).as_deref(), Some("90.0.0"));
}

#[test]
fn hang_at_boot_ends_in_the_packaged_binary() {
    let Some(mut lab) = start(1, 0) else { return };
    let trigger = upgrade_to_fragile(&lab, "90.0.0", "exec sleep 600");
    lab.stop_node(0);

    fs::write(trigger, "").expect("create file");
    assert_eq!(fail_three_times(&lab).map(|status| status.signal()), [Some(Signal::ALARM.as_raw()); 3]);

    lab.start_node(0);
    assert_eq!(running_release(&lab, 0), None);
}

#[test]
fn hang_in_a_trial_ends_before_its_timeout() {
    let Some(lab) = start(1, 0) else { return };
    let package = release(&lab, "90.0.0", "release", "[ $step != trial ] || exec sleep 600");

    let output = upgrade(&lab, &package, &[]).expect_err("the release hangs");

    assert!(output.contains("n1 failed: the new binary did not start within"), "{output}");
}
