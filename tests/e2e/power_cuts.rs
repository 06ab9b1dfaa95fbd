//! Simulated power loss on a server's disk, including during its first start. The server must restart unattended, with
//! its identity and all acknowledged writes. `tests/power-cuts` runs longer versions and also tests the store alone.

use std::env;

use nemesis::machines::namespaces;
use power_cuts::{bank, process, server};

use crate::{
    admin::kubectl_path,
    cluster::{coracle, root},
};

const CHILD_TEST: &str = "power_cuts::power_cuts_in_namespaces";

#[test]
fn server_recovers_from_every_power_cut() {
    let obstacle = process::obstacle();
    test_support::require_kernel!(obstacle.is_none(), "{}", obstacle.unwrap_or_default());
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
    let coracle = coracle().get_program().into();
    let plan = server::Plan { seed: seed(), life: 0, cuts: 6, coracle, kubectl: kubectl_path() };
    let tally = server::run_life(&plan).unwrap_or_else(|failure| panic!("{failure}"));
    assert_eq!(tally.cuts + tally.kills, 7, "{tally:?}");
}

#[test]
fn replicated_sqlite_keeps_every_commit_when_its_servers_lose_power() {
    if !namespaces::inside() {
        let obstacle = process::obstacle();
        test_support::require_kernel!(obstacle.is_none(), "{}", obstacle.unwrap_or_default());
        let test = "power_cuts::replicated_sqlite_keeps_every_commit_when_its_servers_lose_power";
        let status = namespaces::run_inside(["--exact", test, "--nocapture"]).expect("run unshare");
        return assert!(status.success(), "the re-executed test failed, see its output above: {status}");
    }

    let coracle = coracle().get_program().into();
    let guests = root().join("wasm-examples/target/guests");
    let plan = bank::Plan { seed: seed(), life: 0, cuts: 6, ignore_fsync: false, coracle, guests };
    let tally = bank::run_life(&plan).unwrap_or_else(|failure| panic!("{failure} --bank --cuts-per-life 6"));
    assert!(tally.cuts == 6 && tally.acknowledged > 0, "{tally:?}");
}

fn seed() -> u64 {
    env::var("POWER_CUTS_SEED").map_or(20_261_201, |seed| seed.parse().expect("valid number"))
}
