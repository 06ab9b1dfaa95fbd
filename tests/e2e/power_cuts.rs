//! Simulated power loss on a server's disk, including during its first start. The server must restart unattended, with
//! its identity and all acknowledged writes. `tests/power-cuts` runs longer versions and also tests the store alone.

use std::env;

use power_cuts::{process, server};

use crate::cluster::{coracle, kubectl_path};

const CHILD_TEST: &str = "power_cuts::power_cuts_in_namespaces";

#[test]
fn server_recovers_from_every_power_cut() {
    if let Some(obstacle) = process::obstacle() {
        test_support::skip!("{obstacle}");
    }
    // Re-execute this test binary in namespaces where it can mount file systems.
    let arguments = ["--exact", CHILD_TEST, "--ignored", "--nocapture", "--test-threads=1"];
    let output =
        process::command(arguments.map(Into::into)).expect("locate test binary").output().expect("run unshare");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert!(output.status.success(), "{}{}", text(&output.stdout), text(&output.stderr));
}

#[test]
#[ignore = "child process of the test above"]
fn power_cuts_in_namespaces() {
    assert!(process::inside(), "must be run by the test above");
    let seed = env::var("POWER_CUTS_SEED").map_or(20_261_201, |seed| seed.parse().expect("valid number"));
    let coracle = coracle().get_program().into();
    let plan = server::Plan { seed, life: 0, cuts: 6, coracle, kubectl: kubectl_path() };
    let tally = server::run_life(&plan).unwrap_or_else(|failure| panic!("{failure}"));
    assert_eq!(tally.cuts + tally.kills, 7, "{tally:?}");
}
