//! A model-based test of an app's life cycle: random commands against a cluster, with a check of the served app after each.
//!
//! - Exit status 0 means that the printed URL serves that version, with its settings and its schema.
//! - After a failure, the previous version serves.
//! - No acknowledged row is lost.
//!
//! A seed determines the commands, but not their timing.

mod app;
mod project;
mod steps;

use std::{env, ops::Range};

use rand::{SeedableRng, rngs::StdRng};

use self::steps::World;

const GATE_STEPS: u64 = 25;

#[test]
fn commands_keep_their_promises_with_seed_1() {
    run(1, GATE_STEPS);
}

#[test]
fn commands_keep_their_promises_with_seed_2() {
    run(2, GATE_STEPS);
}

#[test]
fn commands_keep_their_promises_with_seed_3() {
    run(3, GATE_STEPS);
}

#[test]
#[ignore = "takes an hour; see docs/internals/testing.md"]
fn many() {
    let number = |text: &str| text.parse::<u64>().expect("a number");
    let seeds: Range<u64> = env::var("CORACLE_MODEL_SEEDS").map_or(100..150, |range| {
        let (start, end) = range.split_once("..").expect("START..END");
        number(start)..number(end)
    });
    let steps = env::var("CORACLE_MODEL_STEPS").map_or(100, |steps| number(&steps));
    seeds.for_each(|seed| run(seed, steps));
}

#[expect(clippy::print_stdout, reason = "prints the steps that lead to a failure")]
fn run(seed: u64, steps: u64) {
    let mut world = World::new(StdRng::seed_from_u64(seed));
    for index in 0..steps {
        let (app, step) = world.choose();
        println!("seed {seed}, step {index}: {step:?} on app {app}");
        world.perform(app, step);
    }
}
