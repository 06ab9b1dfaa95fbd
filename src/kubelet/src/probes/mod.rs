//! Startup, readiness and liveness probes.

mod grpc;
mod http;
mod prober;
mod worker;

use std::{collections::HashMap, sync::Arc};

use parking_lot::RwLock;
use tokio::sync::Notify;

pub use prober::{Prober, Target};
pub use worker::{ProbeConfig, run};

/// The type of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ProbeKind {
    /// Checks that the container has started. The other probes wait for it.
    Startup,
    /// Checks that the container can receive traffic.
    Readiness,
    /// Checks that the container does not need a restart.
    Liveness,
}

impl ProbeKind {
    /// Returns the name used in events.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Startup => "Startup",
            Self::Readiness => "Readiness",
            Self::Liveness => "Liveness",
        }
    }
}

/// A probe's result after its success or failure threshold was reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The probe is passing.
    Success,
    /// The probe is failing.
    Failure,
}

/// The latest probe results of one Pod's containers.
#[derive(Debug, Clone, Default)]
pub struct Results(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    outcomes: RwLock<HashMap<(String, ProbeKind), Outcome>>,
    changed: Notify,
}

impl Results {
    /// Returns the latest result, or `None` if there is none yet.
    pub fn get(&self, container_id: &str, kind: ProbeKind) -> Option<Outcome> {
        let outcomes = self.0.outcomes.read();
        if outcomes.is_empty() {
            return None;
        }
        outcomes.get(&(container_id.to_owned(), kind)).copied()
    }

    /// Stores a result. Returns whether it changed.
    pub fn set(&self, container_id: &str, kind: ProbeKind, outcome: Outcome) -> bool {
        let new = self.0.outcomes.write().insert((container_id.to_owned(), kind), outcome) != Some(outcome);
        if new {
            self.0.changed.notify_waiters();
        }
        new
    }

    /// Drops all results of a container.
    pub fn forget(&self, container_id: &str) {
        self.0.outcomes.write().retain(|(id, _), _| id != container_id);
    }

    /// Waits until a probe's result is `outcome`.
    pub async fn wait_for(&self, container_id: &str, kind: ProbeKind, outcome: Outcome) {
        loop {
            let changed = self.0.changed.notified();
            tokio::pin!(changed);
            // Register for notification before checking, so that no change is missed.
            changed.as_mut().enable();
            if self.get(container_id, kind) == Some(outcome) {
                return;
            }
            changed.await;
        }
    }
}
