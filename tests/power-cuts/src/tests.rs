//! A short run of power cuts, and a check that the harness detects lost writes.

use std::{
    env, fs, io,
    process::{Command, Output},
};

use crate::{Plan, Tally, WriterConfig, local, process, run_life, write};

/// Environment variable with the writer's configuration.
const CONFIG_VAR: &str = "POWER_CUTS_ORDERS";

/// Builds the command that re-executes this test binary as the writer process.
fn writer(config: &WriterConfig) -> io::Result<Command> {
    let mut command = Command::new(env::current_exe()?);
    command.args(["--exact", "tests::writes", "--ignored", "--nocapture", "--test-threads=1"]);
    command.env(CONFIG_VAR, serde_json::to_string(config)?);
    Ok(command)
}

#[test]
#[ignore = "the writer process of the tests below"]
fn writes() {
    let config = env::var(CONFIG_VAR).expect("the tests below set it");
    write(&serde_json::from_str(&config).expect("a valid configuration")).expect("the store runs until stdin closes");
}

/// Re-executes this test binary in a mount namespace to run `test`.
fn inside(test: &str) -> Output {
    let arguments = ["--exact", test, "--ignored", "--nocapture", "--test-threads=1"];
    let mut command = process::command(arguments.map(Into::into)).expect("this test binary is found");
    command.output().expect("unshare runs")
}

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
}

#[test]
fn acknowledged_writes_survive_power_cuts() {
    let obstacle = process::obstacle();
    test_support::require_kernel!(obstacle.is_none(), "{}", obstacle.unwrap_or_default());
    let output = inside("tests::lives_with_fsync");
    assert!(output.status.success(), "{}", text(&output));
}

#[test]
#[ignore = "run in a mount namespace by the test above"]
fn lives_with_fsync() {
    let mut all = Tally::default();
    for life in 0..3 {
        let plan = Plan { seed: 20_261_201, life, cuts: 9, ignore_fsync: false, process: writer };
        all.add(run_life(&plan).unwrap_or_else(|failure| panic!("{failure}")));
    }
    assert!(all.acknowledged > 100 && all.losses > 5, "too few writes or losses: {all:?}");
}

#[test]
fn detects_lost_writes_when_fsync_is_ignored() {
    let obstacle = process::obstacle();
    test_support::require_kernel!(obstacle.is_none(), "{}", obstacle.unwrap_or_default());
    let output = inside("tests::lives_without_fsync");
    assert!(output.status.success(), "{}", text(&output));
}

#[test]
#[ignore = "run in a mount namespace by the test above"]
fn lives_without_fsync() {
    let detected = (0..3).any(|life| {
        let plan = Plan { seed: 20_261_201, life, cuts: 9, ignore_fsync: true, process: writer };
        let Err(failure) = run_life(&plan) else { return false };
        // The failure is expected, so remove the saved disk.
        let _ = failure.disk.as_ref().map(fs::remove_dir_all);
        true
    });
    assert!(detected, "no lost write was detected although fsync is ignored");
}

#[test]
fn local_sqlite_file_keeps_every_commit() {
    let obstacle = process::obstacle();
    test_support::require_kernel!(obstacle.is_none(), "{}", obstacle.unwrap_or_default());
    let output = inside("tests::lives_of_a_local_file");
    assert!(output.status.success(), "{}", text(&output));
}

#[test]
#[ignore = "run in a mount namespace by the test above"]
fn lives_of_a_local_file() {
    let plan = local::Plan { seed: 20_261_201, life: 0, cuts: 60, ignore_fsync: false };
    let tally = local::run_life(&plan).unwrap_or_else(|failure| panic!("{failure} --local --cuts-per-life 60"));
    assert!(tally.acknowledged > 50 && tally.losses > 5, "too few commits or losses: {tally:?}");

    assert!(local::run_life(&local::Plan { ignore_fsync: true, ..plan }).is_err(), "no lost commit was detected");
}
