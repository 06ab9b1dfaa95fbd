//! A few cuts with every run of the tests, and the proof that lost writes would be found.

use std::{
    env, fs, io,
    process::{Command, Output},
};

use crate::{Orders, Plan, Tally, live, process, write};

/// Tells the store's process what to do.
const ORDERS: &str = "POWER_CUTS_ORDERS";

/// The store's process: this test binary again.
fn writer(orders: &Orders) -> io::Result<Command> {
    let mut command = Command::new(env::current_exe()?);
    command.args(["--exact", "tests::writes", "--ignored", "--nocapture", "--test-threads=1"]);
    command.env(ORDERS, serde_json::to_string(orders)?);
    Ok(command)
}

#[test]
#[ignore = "the process that the tests below cut off"]
fn writes() {
    let orders = env::var(ORDERS).expect("the tests below set it");
    write(&serde_json::from_str(&orders).expect("orders")).expect("the store goes on until it is told to end");
}

/// Lives where file systems can be mounted, in this test binary once more.
fn inside(test: &str) -> Output {
    let arguments = ["--exact", test, "--ignored", "--nocapture", "--test-threads=1"];
    let mut command = process::command(arguments.map(Into::into)).expect("this test binary is found");
    command.output().expect("unshare runs")
}

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
}

#[test]
fn nothing_acknowledged_is_lost_by_power_cuts() {
    if let Some(obstacle) = process::obstacle() {
        test_support::skip!("{obstacle}");
    }
    let output = inside("tests::some_lives");
    assert!(output.status.success(), "{}", text(&output));
}

#[test]
#[ignore = "a part of the test above"]
fn some_lives() {
    let mut all = Tally::default();
    for life in 0..3 {
        let plan = Plan { seed: 20_261_201, life, cuts: 9, forget_syncs: false, process: writer };
        all.add(live(&plan).unwrap_or_else(|failure| panic!("{failure}")));
    }
    assert!(all.acknowledged > 100 && all.losses > 5, "too little happened: {all:?}");
}

#[test]
fn writes_that_a_disk_forgot_are_found() {
    if let Some(obstacle) = process::obstacle() {
        test_support::skip!("{obstacle}");
    }
    let output = inside("tests::some_forgetful_lives");
    assert!(output.status.success(), "{}", text(&output));
}

#[test]
#[ignore = "a part of the test above"]
fn some_forgetful_lives() {
    let found = (0..3).any(|life| {
        let plan = Plan { seed: 20_261_201, life, cuts: 9, forget_syncs: true, process: writer };
        let Err(failure) = live(&plan) else { return false };
        // Nobody wants to look at this one.
        let _ = failure.disk.as_ref().map(fs::remove_dir_all);
        true
    });
    assert!(found, "no loss was found on a disk that syncs nothing");
}
