//! The clusters and all models. It draws each step, and checks every app after it.

use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};

use super::{
    data::{self, Data},
    faults::{self, Fault},
    fleet::{Fleet, Host},
    rollouts::{self, Rollouts},
};

/// A command on the app with that name, or a fault.
#[derive(Debug, Clone, Copy)]
pub enum Step {
    Rollout(&'static str, rollouts::Step),
    Data(&'static str, data::Step),
    Fault(Host, Fault),
}

pub struct World {
    fleet: Fleet,
    random: StdRng,
    rollouts: Rollouts,
    data: Data,
}

impl World {
    /// Each model gets a generator of its own, so that timing in one does not change the steps of the other.
    pub fn new(mut random: StdRng) -> Self {
        Self {
            fleet: Fleet::start(),
            rollouts: Rollouts::new(StdRng::from_rng(&mut random)),
            data: Data::new(StdRng::from_rng(&mut random)),
            random,
        }
    }

    pub fn choose(&mut self) -> Step {
        match self.random.random_range(0..100) {
            0..14 => {
                let (app, step) = self.rollouts.choose();
                Step::Rollout(app, step)
            }
            14..96 => {
                let (app, step) = self.data.choose();
                Step::Data(app, step)
            }
            _ => {
                let faults = faults::WEIGHTS.choose_weighted(&mut self.random, |(_, _, weight)| *weight);
                let &(host, fault, _) = faults.expect("a fault");
                Step::Fault(host, fault)
            }
        }
    }

    /// `number` must differ from that of every earlier step.
    pub fn perform(&mut self, step: Step, number: u32) {
        match step {
            Step::Rollout(app, step) => self.rollouts.perform(&self.fleet.hub, app, step),
            Step::Data(app, step) => self.data.perform(&self.fleet, app, step, number),
            Step::Fault(host, fault) => {
                fault.inject(self.fleet.cluster_mut(host));
                self.fleet.wait_for_connection();
                self.rollouts.wait_for_urls();
                self.data.wait_for_urls();
            }
        }

        self.rollouts.check();
        self.data.check();
    }
}
