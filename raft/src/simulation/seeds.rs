//! Running seeds, each in a process of its own: nothing of one run can be seen in another.

#![allow(clippy::print_stdout, reason = "whoever runs a seed wants to be told")]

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
const ONE: &str = "simulation::seeds::one";
/// How many seeds the tests run.
const FEW: u64 = 60;
/// By how many seeds a flaw must be found.
const ENOUGH: u64 = 200;

/// One seed. For many, `many` below; with `RUST_LOG=raft=debug` it tells what happens.
#[test]
#[ignore = "it is given its seed by the tests below, or by hand"]
fn one() {
    let seed = env::var(SEED).ok().and_then(|seed| seed.parse().ok()).unwrap_or_else(|| panic!("set {SEED}"));
    let flaw = env::var(FLAW).ok().and_then(|name| Flaw::of_name(&name));
    // A thread of its own: nobody has drawn randomness in it yet.
    let ran = thread::spawn(move || {
        random::seed(seed);
        flaw::build_in(flaw);
        let filter = tracing_subscriber::EnvFilter::from_default_env();
        let log =
            tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).without_time().finish();
        tracing::subscriber::with_default(log, || World::run(seed))
    });
    match ran.join().expect("the simulation does not panic") {
        Ok(summary) => println!("summary {summary:?}"),
        Err(why) => panic!("seed {seed}: {why}"),
    }
}

fn run(seed: u64, flaw: Option<Flaw>) -> Output {
    // Simulated time bounds a run only as long as it goes on.
    let mut command = Command::new("timeout");
    command.args(["--foreground", "--verbose", "600"]).arg(env::current_exe().expect("this binary"));
    command.args(["--exact", ONE, "--ignored", "--nocapture", "--test-threads=1"]).env(SEED, seed.to_string());
    if let Some(flaw) = flaw {
        command.env(FLAW, format!("{flaw:?}"));
    }
    command.output().expect("this binary runs")
}

/// Runs seeds, two at a time, until one fails; which, and what it said.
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
                        let said = String::from_utf8_lossy(&output.stderr).into_owned();
                        failed.lock().get_or_insert((seed, said));
                    }
                }
            });
        }
    });
    failed.into_inner()
}

fn must_be_clean(seeds: std::ops::Range<u64>) {
    if let Some((seed, said)) = first_failure(seeds, None) {
        panic!(
            "{said}\nrepeat with: {SEED}={seed} cargo test --workspace --lib {ONE} -- --exact --ignored --nocapture"
        );
    }
}

#[test]
fn a_few_seeds_are_clean() {
    must_be_clean(0..FEW);
    // A leader that closed asked the others without a pause, and never came to its end.
    must_be_clean(154..155);
    // A leader that was removed went on changing who belongs to the cluster.
    must_be_clean(215..216);
    // A server was removed only after everything was well, by a change that nobody waited for any more.
    must_be_clean(320..321);
    // A server that was paused while it was elected led for a moment, after a later leader had decided entries of old.
    must_be_clean(9133..9134);
}

/// As many as one likes: `CORACLE_SIMULATION_SEEDS=0..10000`.
#[test]
#[ignore = "takes hours"]
fn many() {
    let text = env::var(SEEDS).unwrap_or_else(|_| panic!("set {SEEDS}, like 0..10000"));
    let range = text.split_once("..").and_then(|(from, to)| Some(from.parse().ok()?..to.parse().ok()?));
    let range: std::ops::Range<u64> = range.unwrap_or_else(|| panic!("{SEEDS} is {text:?}, not like 0..10000"));
    must_be_clean(range);
}

#[test]
fn one_seed_gives_one_run() {
    let summary = |seed| {
        let output = run(seed, None);
        let said = String::from_utf8_lossy(&output.stdout).into_owned();
        said.split_once("summary ").and_then(|(_, summary)| summary.lines().next()).map(str::to_owned)
    };
    for seed in 1000..1004 {
        let first = summary(seed);
        assert!(first.is_some(), "seed {seed} does not come to an end");
        assert_eq!(first, summary(seed), "seed {seed}");
    }
}

#[test]
fn every_flaw_is_found() {
    for flaw in Flaw::FREQUENT {
        let found = first_failure(0..ENOUGH, Some(flaw));
        let (seed, said) = found.unwrap_or_else(|| panic!("{flaw:?} is not found by {ENOUGH} seeds"));
        // By what must hold, not by a run that broke off.
        assert!(said.contains(&format!("seed {seed}: ")), "{flaw:?} ends seed {seed} without being found: {said}");
        println!(
            "{flaw:?} is found by seed {seed}: {}",
            said.lines().find(|line| line.contains("seed ")).unwrap_or("")
        );
    }
}
