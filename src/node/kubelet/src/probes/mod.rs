//! Startup, readiness and liveness probes.

mod error;
mod grpc;
mod http;
mod prober;
mod worker;

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Container, Probe};
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;

pub use error::{ProbeError, ProbeFailure};
pub use prober::{Prober, Target};
pub use worker::{ProbeWorker, Schedule};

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
    /// Returns the container's probe of this type.
    pub fn spec(self, container: &Container) -> Option<&Probe> {
        match self {
            Self::Startup => container.startup_probe.as_ref(),
            Self::Readiness => container.readiness_probe.as_ref(),
            Self::Liveness => container.liveness_probe.as_ref(),
        }
    }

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
    /// By container ID, and indexed by [`ProbeKind`]. A Pod has few containers.
    outcomes: RwLock<Vec<(String, [Option<Outcome>; 3])>>,
    /// They outlive a container's instance, so that the failures that restart it can be scraped.
    counts: Mutex<Vec<ProbeCounts>>,
    changed: Notify,
}

/// How often one probe has run.
#[derive(Debug, Clone)]
pub struct ProbeCounts {
    /// The container name.
    pub container: Box<str>,
    /// The probe type.
    pub kind: ProbeKind,
    /// Attempts that succeeded.
    pub successful: u32,
    /// Attempts that failed.
    pub failed: u32,
    /// Attempts that could not be made.
    pub unknown: u32,
}

impl Results {
    /// Returns the latest result, or `None` if there is none yet.
    pub fn get(&self, container_id: &str, kind: ProbeKind) -> Option<Outcome> {
        let outcomes = self.0.outcomes.read();
        outcomes.iter().find(|(id, _)| id == container_id).and_then(|(_, outcomes)| outcomes[kind as usize])
    }

    /// Stores a result. Returns whether it changed.
    pub fn set(&self, container_id: &str, kind: ProbeKind, outcome: Outcome) -> bool {
        let mut outcomes = self.0.outcomes.write();
        let index = outcomes.iter().position(|(id, _)| id == container_id).unwrap_or_else(|| {
            outcomes.push((container_id.to_owned(), [None; 3]));
            outcomes.len() - 1
        });
        let new = outcomes[index].1[kind as usize].replace(outcome) != Some(outcome);
        drop(outcomes);

        if new {
            self.0.changed.notify_waiters();
        }
        new
    }

    /// Counts an attempt of the named container's probe.
    fn count(&self, container: &str, kind: ProbeKind, result: &prober::ProbeResult) {
        let mut all = self.0.counts.lock();
        let index = all.iter().position(|counts| counts.kind == kind && *counts.container == *container);
        let index = index.unwrap_or_else(|| {
            all.reserve_exact(1);
            all.push(ProbeCounts { container: container.into(), kind, successful: 0, failed: 0, unknown: 0 });
            all.len() - 1
        });

        let count = match result {
            Ok(Ok(_)) => &mut all[index].successful,
            Ok(Err(_)) => &mut all[index].failed,
            Err(_) => &mut all[index].unknown,
        };
        *count = count.wrapping_add(1);
    }

    /// Returns the counts of all probes that have run.
    pub fn counts(&self) -> Vec<ProbeCounts> {
        self.0.counts.lock().clone()
    }

    /// Drops all results of a container.
    pub fn forget(&self, container_id: &str) {
        self.0.outcomes.write().retain(|(id, _)| id != container_id);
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
