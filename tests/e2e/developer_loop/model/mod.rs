//! A model-based test of the life cycle of apps: random commands and faults on a hub and a site, with a check of every app after each.
//!
//! - Exit status 0 means that the printed URL serves that version, with its settings and its schema.
//! - After a failure, the previous version serves.
//! - Every acknowledged write can be read from its own app, and from no other.
//!
//! A seed determines the steps, but not their timing.

mod data;
mod faults;
mod fleet;
mod repository;
mod rollouts;
mod world;

use std::{env, ops::Range};

use rand::{SeedableRng, rngs::StdRng};
use test_support::require_root;

use self::world::World;

const GATE_STEPS: u32 = 100;

#[test]
fn commands_keep_their_promises_with_seed_1() {
    require_root!();
    run(1, GATE_STEPS);
}

#[test]
fn commands_keep_their_promises_with_seed_2() {
    require_root!();
    run(2, GATE_STEPS);
}

#[test]
fn commands_keep_their_promises_with_seed_3() {
    require_root!();
    run(3, GATE_STEPS);
}

#[test]
#[ignore = "takes an hour; see docs/internals/testing.md"]
fn many() {
    require_root!();
    let number = |text: &str| text.parse::<u32>().expect("a number");
    let seeds: Range<u32> = env::var("CORACLE_MODEL_SEEDS").map_or(100..120, |range| {
        let (start, end) = range.split_once("..").expect("START..END");
        number(start)..number(end)
    });
    let steps = env::var("CORACLE_MODEL_STEPS").map_or(150, |steps| number(&steps));
    seeds.for_each(|seed| run(seed, steps));
}

#[expect(clippy::print_stdout, reason = "prints the steps that lead to a failure")]
fn run(seed: u32, steps: u32) {
    let mut world = World::new(StdRng::seed_from_u64(seed.into()));
    for number in 1..=steps {
        let step = world.choose();
        println!("seed {seed}, step {number}: {step:?}");
        world.perform(step, number);
    }
}
