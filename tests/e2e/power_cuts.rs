//! The power of a server's disk goes, also while it starts for the first time: it starts again by itself, as who it was, with
//! all that it acknowledged. `tests/power-cuts` does the same to the store alone, and more of both.

use std::env;

use power_cuts::{process, server};

use crate::cluster::{coracle, kubectl_path};

const INSIDE: &str = "power_cuts::some_cuts";

#[test]
fn a_server_starts_again_by_itself_after_every_power_cut() {
    if let Some(obstacle) = process::obstacle() {
        test_support::skip!("{obstacle}");
    }
    // Where file systems can be mounted, in this test binary once more.
    let arguments = ["--exact", INSIDE, "--ignored", "--nocapture", "--test-threads=1"];
    let output = process::command(arguments.map(Into::into)).expect("it is found").output().expect("unshare runs");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert!(output.status.success(), "{}{}", text(&output.stdout), text(&output.stderr));
}

#[test]
#[ignore = "a part of the test above"]
fn some_cuts() {
    assert!(process::inside(), "the test above runs this");
    let seed = env::var("POWER_CUTS_SEED").map_or(20_261_201, |seed| seed.parse().expect("a number"));
    let coracle = coracle().get_program().into();
    let plan = server::Plan { seed, life: 0, cuts: 6, coracle, kubectl: kubectl_path() };
    let tally = server::live(&plan).unwrap_or_else(|failure| panic!("{failure}"));
    assert_eq!(tally.cuts + tally.kills, 7, "{tally:?}");
}
