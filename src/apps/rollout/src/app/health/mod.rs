//! The health of workloads. `coracle status`, the report of a site and the dashboard all use [`assess`].
//!
//! Each object is first reduced to a [`Summary`] of its own status. The health of a workload then combines its summary with those of the
//! objects that it controls, and with the warnings of their Pods.

mod summary;
#[cfg(test)]
mod tests;
mod watch;

use std::{collections::HashMap, fmt};

use jiff::Timestamp;
use serde::Serialize;

pub use self::{
    summary::{PodWarning, Summary},
    watch::HealthWatch,
};

/// The condition of a workload or a Pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, derive_more::Display)]
pub enum State {
    /// All of its Pods are ready.
    Ready,
    /// Some of its Pods are ready, and the others are starting or being replaced.
    Progressing,
    /// None of its Pods is ready yet.
    Unavailable,
    /// A Pod of its latest revision cannot start, crashes or fails its requests. For a CronJob, its latest run has failed.
    Failing,
    /// A Job or a Pod has ended without success.
    Failed,
    /// A Job or a Pod has succeeded.
    Complete,
    /// A Job is at work.
    Running,
    /// A CronJob waits for its next run.
    Scheduled,
    /// A Job or a CronJob starts no Pods.
    Suspended,
    /// The rollout of a Deployment is paused.
    Paused,
    /// It has no Pods, and needs none.
    #[serde(rename = "Scaled to zero")]
    #[display("Scaled to zero")]
    ScaledToZero,
    /// It is being deleted.
    Terminating,
}

/// A state and its cause.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Health {
    /// The state.
    pub state: State,
    /// Empty if the state needs no explanation.
    pub reason: String,
}

/// The identity of an object.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "every object has them")]
pub struct Id {
    pub kind: String,
    pub name: String,
    pub uid: String,
}

/// The health of one workload or Pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Assessment {
    /// The object.
    pub id: Id,
    /// Its namespace.
    pub namespace: String,
    /// The object that controls it, which may be a custom resource.
    pub controller: Option<Id>,
    /// Whether no other assessed object controls it.
    pub is_top_level: bool,
    /// Its health.
    pub health: Health,
}

impl State {
    /// Whether the workload does not do its job.
    pub fn is_broken(self) -> bool {
        matches!(self, Self::Unavailable | Self::Failing | Self::Failed)
    }
}

impl Health {
    fn new(state: State, reason: impl Into<String>) -> Self {
        Self { state, reason: reason.into() }
    }
}

impl From<State> for Health {
    fn from(state: State) -> Self {
        Self::new(state, "")
    }
}

impl fmt::Display for Health {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.reason.as_str() {
            "" => write!(formatter, "{}", self.state),
            reason => write!(formatter, "{}: {reason}", self.state),
        }
    }
}

/// Returns the health of each object, in the same order.
pub fn assess<'a>(
    objects: &[&Summary],
    warnings: impl IntoIterator<Item = &'a PodWarning>,
    now: Timestamp,
) -> Vec<Assessment> {
    let mut index = Index { children: HashMap::new(), warnings: HashMap::new(), now };
    for object in objects {
        if let Some(controller) = &object.controller {
            index.children.entry(&controller.uid).or_default().push(object);
        }
    }
    for warning in warnings {
        let latest = index.warnings.entry(&warning.pod_uid).or_insert(warning);
        if warning.last_seen > latest.last_seen {
            *latest = warning;
        }
    }

    let assessment = |object: &&Summary| Assessment {
        id: object.id.clone(),
        namespace: object.namespace.clone(),
        controller: object.controller.clone(),
        is_top_level: object.controller.as_ref().is_none_or(|it| !summary::KINDS.contains(&it.kind.as_str())),
        health: index.health(object, DEPTH_MAX),
    };
    objects.iter().map(assessment).collect()
}

/// The levels below a Deployment or a CronJob. Owner references can form a cycle.
const DEPTH_MAX: u8 = 2;

struct Index<'a> {
    /// By the UID of their controller.
    children: HashMap<&'a str, Vec<&'a Summary>>,
    /// The latest of each Pod, by its UID.
    warnings: HashMap<&'a str, &'a PodWarning>,
    now: Timestamp,
}

impl Index<'_> {
    fn health(&self, object: &Summary, depth: u8) -> Health {
        let is_final = matches!(object.health.state, State::Terminating | State::Complete | State::Failed);
        let failure = match object.id.kind.as_str() {
            _ if is_final => None,
            "Pod" => self.pod_failure(object),
            _ => depth.checked_sub(1).and_then(|depth| self.child_failure(object, depth)),
        };
        failure.map_or_else(|| object.health.clone(), |reason| Health::new(State::Failing, reason))
    }

    fn pod_failure(&self, pod: &Summary) -> Option<String> {
        if pod.health.state == State::Failing {
            return None;
        }

        let crash =
            pod.crash.as_ref().filter(|crash| self.now < crash.counts_until).map(|crash| crash.description.clone());
        // A ready Pod has overcome the warnings of its start.
        let warning = self.warnings.get(pod.id.uid.as_str()).filter(|_| pod.health.state != State::Ready);
        crash.or(warning.map(|warning| format!("is not ready: {}", warning.message)))
    }

    fn child_failure(&self, object: &Summary, depth: u8) -> Option<String> {
        let children = self.children.get(object.id.uid.as_str()).into_iter().flatten();
        match object.id.kind.as_str() {
            // The Pods of earlier revisions are on their way out.
            "Deployment" => {
                let newest = self.health(children.max_by_key(|set| set.order)?, depth);
                (newest.state == State::Failing).then_some(newest.reason)
            }
            // A run that is at work says nothing yet.
            "CronJob" => {
                let runs = children.map(|job| (job, self.health(job, depth)));
                let decided = runs.filter(|(_, health)| health.state.is_broken() || health.state == State::Complete);
                let (job, health) = decided.max_by_key(|(job, _)| job.order)?;
                health.state.is_broken().then(|| format!("Job {}: {}", job.id.name, health.reason))
            }
            // An evicted Pod stays `Failed` beside its replacement, and a Job has its own limit of failed Pods.
            _ => {
                let mut pods = children.map(|pod| (pod, self.health(pod, depth)));
                let (pod, health) = pods.find(|(_, health)| health.state == State::Failing)?;
                Some(format!("Pod {} {}", pod.id.name, health.reason))
            }
        }
    }
}
