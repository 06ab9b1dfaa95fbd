//! Runs each seed in its own process, so that runs share no state.
//!
//! Every third seed adds slow, hung and damaged disks, and steps of the wall clock.

#![allow(clippy::print_stdout, reason = "seed runs report on stdout")]

use std::{
    env,
    process::{Command, Output},
    sync::atomic::{AtomicU64, Ordering},
    thread,
};

use super::{
    flaw::{self, Flaw},
    random,
    world::World,
};

const SEED: &str = "CORACLE_SIMULATION_SEED";
const SEEDS: &str = "CORACLE_SIMULATION_SEEDS";
const FLAW: &str = "CORACLE_SIMULATION_FLAW";
const SINGLE_SEED_TEST: &str = "simulation::seeds::one";
/// The number of seeds in the regular test run.
const DEFAULT_SEEDS: u64 = 60;
/// The number of seeds within which each flaw must be detected.
const MAX_SEEDS_PER_FLAW: u64 = 200;

/// Runs a single seed; see `many` for a range. Set `RUST_LOG=raft=debug` for a trace.
#[test]
#[ignore = "needs a seed from the tests below or from the environment"]
fn one() {
    let seed = env::var(SEED).ok().and_then(|seed| seed.parse().ok()).unwrap_or_else(|| panic!("set {SEED}"));
    let flaw = env::var(FLAW).ok().and_then(|name| Flaw::from_name(&name));

    // Use a fresh thread, which has not drawn any randomness yet.
    let ran = thread::spawn(move || {
        random::seed(seed);
        flaw::inject(flaw);
        tracing::subscriber::with_default(super::trace(), || World::run(seed))
    });
    match ran.join().expect("the simulation does not panic") {
        Ok(summary) => println!("summary {summary:?}"),
        Err(reason) => panic!("seed {seed}: {reason}"),
    }
}

fn run(seed: u64, flaw: Option<Flaw>) -> Output {
    // Deadlines in simulated time cannot catch a hang that stops the clock.
    let mut command = Command::new("timeout");
    command.args(["--foreground", "--verbose", "600"]).arg(env::current_exe().expect("this binary"));
    command
        .args(["--exact", SINGLE_SEED_TEST, "--ignored", "--nocapture", "--test-threads=1"])
        .env(SEED, seed.to_string());
    if let Some(flaw) = flaw {
        command.env(FLAW, format!("{flaw:?}"));
    }
    command.output().expect("this binary runs")
}

/// Runs seeds two at a time until one fails, and returns that seed and its stderr.
fn first_failure(seeds: std::ops::Range<u64>, flaw: Option<Flaw>) -> Option<(u64, String)> {
    let next = AtomicU64::new(seeds.start);
    let failed = parking_lot::Mutex::new(None);
    thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds.end || failed.lock().is_some() {
                        return;
                    }
                    let output = run(seed, flaw);
                    if !output.status.success() {
                        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
                        failed.lock().get_or_insert((seed, stderr));
                    }
                }
            });
        }
    });

    failed.into_inner()
}

fn assert_seeds_pass(seeds: std::ops::Range<u64>) {
    if let Some((seed, stderr)) = first_failure(seeds, None) {
        panic!(
            "{stderr}\nrepeat with: {SEED}={seed} cargo test --workspace --lib {SINGLE_SEED_TEST} -- --exact --ignored --nocapture"
        );
    }
}

#[test]
fn regression_and_first_seeds_pass() {
    assert_seeds_pass(0..DEFAULT_SEEDS);
    // A leader that is shutting down must not retry its peers in a busy loop.
    assert_seeds_pass(154..155);
    // A removed leader must not change the membership.
    assert_seeds_pass(215..216);
    // An abandoned change removes a server only after all faults have healed.
    assert_seeds_pass(320..321);
    // A server that was paused during its election is briefly the leader, after a later leader has committed older
    // entries.
    assert_seeds_pass(9133..9134);
}

/// Runs a range of seeds, for example `CORACLE_SIMULATION_SEEDS=0..10000`.
#[test]
#[ignore = "takes hours"]
fn many() {
    let text = env::var(SEEDS).unwrap_or_else(|_| panic!("set {SEEDS}, like 0..10000"));
    let range = text.split_once("..").and_then(|(from, to)| Some(from.parse().ok()?..to.parse().ok()?));
    let range: std::ops::Range<u64> = range.unwrap_or_else(|| panic!("{SEEDS} is {text:?}, not like 0..10000"));
    assert_seeds_pass(range);
}

#[test]
fn same_seed_gives_identical_run() {
    let summary = |seed| {
        let output = run(seed, None);
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        stdout.split_once("summary ").and_then(|(_, summary)| summary.lines().next()).map(str::to_owned)
    };
    for seed in 1000..1004 {
        let first = summary(seed);
        assert!(first.is_some(), "seed {seed} did not finish");
        assert_eq!(first, summary(seed), "seed {seed}");
    }
}

#[test]
fn every_injected_flaw_is_detected() {
    for flaw in Flaw::ALL {
        let found = first_failure(0..MAX_SEEDS_PER_FLAW, Some(flaw));
        let (seed, stderr) = found.unwrap_or_else(|| panic!("{flaw:?} is not found by {MAX_SEEDS_PER_FLAW} seeds"));
        // The run must fail a check, not merely crash.
        assert!(
            stderr.contains(&format!("seed {seed}: ")),
            "{flaw:?} crashed seed {seed} without being detected: {stderr}"
        );
        println!(
            "{flaw:?} is found by seed {seed}: {}",
            stderr.lines().find(|line| line.contains("seed ")).unwrap_or("")
        );
    }
}
