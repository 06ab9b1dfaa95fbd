//! Stops the containers that a `RestartAllContainers` rule has [superseded](restart_rounds).

use super::Worker;
use crate::pod::{actions::Kill, observed_pod::Phase, restart_rounds};

impl Worker {
    /// Returns the Pod's round. Nothing is superseded in a terminating Pod, whatever its containers' exit codes.
    pub(super) fn round(&self) -> u32 {
        if self.stage_is_running() { restart_rounds::current(&self.pod, &self.observed) } else { 0 }
    }

    /// Kills the superseded containers, without a grace period or preStop hook. Returns whether `round` must wait for
    /// them.
    pub(super) fn kill_superseded(&mut self, round: u32) -> bool {
        let observed = self.observed.clone();
        // A start that is in flight still belongs to the previous round.
        let mut must_wait =
            restart_rounds::is_beginning(&observed, round) && self.in_flight.starting().next().is_some();

        for instance in observed.containers.iter().filter(|instance| instance.phase == Phase::Running) {
            if restart_rounds::is_superseded(&self.pod, instance, round) {
                let id = instance.id.clone();
                let name = instance.name.clone();
                let message = format!("Stopping container {name} to restart all containers");
                self.kill_within(Kill { id, name, message, probe: None, restart: false }, 0);
                must_wait = true;
            }
        }
        must_wait
    }
}
