//! The state machine that judges a rollout. It does no I/O and reads no clock, and no decision depends on the text of a message.
//!
//! ```text
//!   Progressing ─► Ready ─► Exited or Failed (a Job)
//!        │           └─► Trial ─► Ready or Failed (a new version of a Deployment)
//!        └─► Exited, Failed or Superseded
//! ```

#[cfg(test)]
mod tests;

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use cluster_network::HOST_PORT_CONFLICT;
use k8s_openapi::api::{
    apps::v1::{Deployment, ReplicaSet},
    core::v1::{Event, Pod},
};
use kube::ResourceExt;
use tokio::time::Instant;

use crate::{
    brokers,
    health::HealthFailure,
    pods::{self, Backend, Exit},
    pulls::Pulls,
    revisions,
};

/// The app's objects at one time. Each kind has its own watch, so any of them can lag behind the others.
#[derive(Default)]
pub struct Observation {
    pub deployment: Option<Arc<Deployment>>,
    pub replica_sets: Vec<Arc<ReplicaSet>>,
    pub pods: Vec<Arc<Pod>>,
    /// `None` if the app has no Service.
    pub backends: Option<Vec<Backend>>,
    pub probe_failures: Vec<Arc<Event>>,
    /// Whether the user may not watch some kind. The Deployment's status then decides alone that it is ready.
    pub is_partial: bool,
}

/// The conditions of success, beyond ready Pods.
#[derive(Clone, Copy, Default)]
pub struct Goal {
    /// Image pulls do not count against it.
    pub timeout: Duration,
    /// Whether the app has a Service, even if that has no EndpointSlice yet.
    pub has_service: bool,
    /// Only a deployment needs its brokers. A rollback must work while they are down.
    pub needs_brokers: bool,
    /// An option that a Linux container would ignore. Only its Pod shows what an image reference contains.
    pub wasm_only_option: Option<&'static str>,
    /// Until then, an unschedulable Pod is no failure, because the cluster's node is starting.
    pub node_ready_by: Option<Instant>,
}

/// The state of a [`Rollout`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum State {
    /// Pods are starting, or old ones still receive connections.
    Progressing,
    /// All desired Pods serve and no others do, or the Job's container runs.
    Ready,
    /// The Pods serve, and a crash before `until` is a failure.
    Trial {
        until: Instant,
        /// The earlier restarts of each Pod, by name.
        restarts: HashMap<String, i32>,
    },
    /// The Job's container has exited.
    Exited(Exit),
    Failed(Failure),
    /// Another command has changed the template, or deleted the Deployment. Its change must stay.
    Superseded,
}

/// The cause of [`State::Failed`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// A Pod cannot be created or started, or has crashed. The text is a verb phrase.
    Pod(String),
    Health(HealthFailure),
    Timeout,
}

enum Subject {
    /// As the command has written it.
    Deployment(Box<Deployment>),
    Job {
        uid: String,
    },
}

/// One attempt to run a version of an app.
pub struct Rollout {
    subject: Subject,
    pub(crate) goal: Goal,
    state: State,
    deadline: Instant,
    pub(crate) pulls: Pulls,
    /// The UIDs of the Pods that predate the command.
    earlier_pods: HashSet<Option<String>>,
    /// Whether a watch has shown the Deployment or the Job's Pod. Before that, its absence is lag and not a deletion.
    was_seen: bool,
}

impl Rollout {
    /// Starts the rollout of `applied`. `before` must predate the write.
    pub fn of_deployment(applied: Deployment, goal: Goal, before: &Observation, now: Instant) -> Self {
        Self {
            earlier_pods: before.pods.iter().map(|pod| pod.uid()).collect(),
            was_seen: before.deployment.as_ref().is_some_and(|known| known.metadata.uid == applied.metadata.uid),
            ..Self::new(Subject::Deployment(Box::new(applied)), goal, now)
        }
    }

    /// Starts following a Job that has one Pod.
    pub fn of_job(uid: String, goal: Goal, now: Instant) -> Self {
        Self::new(Subject::Job { uid }, goal, now)
    }

    fn new(subject: Subject, goal: Goal, now: Instant) -> Self {
        Self {
            subject,
            goal,
            state: State::Progressing,
            deadline: now + goal.timeout,
            pulls: Pulls::default(),
            earlier_pods: HashSet::new(),
            was_seen: false,
        }
    }

    /// Whether the rollout has started a process, which may still crash.
    pub fn has_new_process(&self, seen: &Observation) -> bool {
        self.pods(seen).iter().any(|pod| pods::has_process(pod) && !self.earlier_pods.contains(&pod.metadata.uid))
    }

    /// Continues to judge a Deployment that is ready.
    pub fn start_trial(&mut self, seen: &Observation, until: Instant) {
        let restarts = self.pods(seen).iter().map(|pod| (pod.name_any(), pods::restarts(pod))).collect();
        self.state = State::Trial { until, restarts };
    }

    /// Returns the new state if it has changed. `events` are the new Events of this rollout's objects.
    pub fn step(&mut self, seen: &Observation, events: &[Arc<Event>], now: Instant) -> Option<State> {
        for event in events {
            if let Some(restart) = self.pulls.observe(event, now) {
                self.deadline = restart + self.goal.timeout;
            }
        }

        let pods = self.pods(seen);
        let ignored_option = self.goal.wasm_only_option.filter(|_| pods.iter().any(|pod| pods::is_linux(pod)));
        let next = match (&self.state, &self.subject) {
            (State::Progressing, _) if let Some(option) = ignored_option => {
                State::Failed(Failure::Pod(format!("is a Linux container, which cannot have {option}")))
            }
            (State::Progressing, Subject::Deployment(applied)) => {
                let latest = seen.deployment.as_deref().filter(|latest| latest.metadata.uid == applied.metadata.uid);
                self.was_seen |= latest.is_some();
                self.judge_deployment(applied, latest, seen, &pods, now)
            }
            (State::Progressing | State::Ready, Subject::Job { .. }) => {
                self.was_seen |= !pods.is_empty();
                self.judge_job(pods.first().map(Arc::as_ref), now)
            }
            (State::Trial { until, restarts }, _) => {
                let crash = |pod: &Arc<Pod>| pods::crash(pod, restarts.get(&pod.name_any()).copied().unwrap_or(0));
                match pods.iter().find_map(crash) {
                    Some(cause) => State::Failed(Failure::Pod(cause)),
                    None if now >= *until => State::Ready,
                    None => return None,
                }
            }
            // Kubernetes restarts a server that has worked, and all other states are final.
            _ => return None,
        };

        let next = match (next, events.iter().find_map(|event| creation_failure(event))) {
            // A Job that has run never starts again.
            (State::Progressing, _) if self.state == State::Ready => State::Ready,
            // No Pod exists that could report this in its status.
            (State::Progressing, Some(failure)) => State::Failed(failure),
            (State::Progressing, None) if now >= self.deadline => State::Failed(Failure::Timeout),
            (next, _) => next,
        };
        if next == self.state {
            return None;
        }
        self.state = next.clone();
        Some(next)
    }

    /// Returns the time at which [`Self::step`] is due even if nothing changes.
    pub fn wake_at(&self, now: Instant) -> Option<Instant> {
        if let State::Trial { until, .. } = self.state {
            return Some(until);
        }

        let grace = self.goal.node_ready_by.filter(|time| *time > now);
        (self.state == State::Progressing).then(|| grace.map_or(self.deadline, |grace| grace.min(self.deadline)))
    }

    /// Whether a Deployment has rolled out.
    pub fn is_serving(&self) -> bool {
        self.state == State::Ready && self.replicas().is_some()
    }

    /// Returns the desired number of a Deployment's Pods.
    pub fn replicas(&self) -> Option<usize> {
        match &self.subject {
            Subject::Deployment(applied) => Some(revisions::replicas(applied)),
            Subject::Job { .. } => None,
        }
    }

    /// Returns the UID of the ReplicaSet or Job that controls the Pods.
    pub fn owner(&self, seen: &Observation) -> Option<String> {
        match &self.subject {
            Subject::Deployment(applied) => {
                seen.replica_sets.iter().find(|set| revisions::is_current(set, applied)).and_then(|set| set.uid())
            }
            Subject::Job { uid } => Some(uid.clone()),
        }
    }

    /// Selects the Pods of this rollout. A Deployment replaces its evicted and terminating Pods, so those do not count.
    pub fn pods(&self, seen: &Observation) -> Vec<Arc<Pod>> {
        let Some(uid) = self.owner(seen) else { return Vec::new() };
        let owned = seen.pods.iter().filter(|pod| pod.owner_references().iter().any(|owner| owner.uid == uid));
        owned.filter(|pod| matches!(self.subject, Subject::Job { .. }) || pods::is_active(pod)).cloned().collect()
    }

    /// Whether the cluster's node may still be unschedulable.
    pub fn is_node_starting(&self, now: Instant) -> bool {
        self.goal.node_ready_by.is_some_and(|time| now < time)
    }

    fn judge_deployment(
        &self,
        applied: &Deployment,
        latest: Option<&Deployment>,
        seen: &Observation,
        pods: &[Arc<Pod>],
        now: Instant,
    ) -> State {
        let latest = match latest {
            Some(latest) if latest.metadata.generation >= applied.metadata.generation => latest,
            None if self.was_seen => return State::Superseded,
            // The watch has yet to deliver the command's own write.
            _ => return State::Progressing,
        };
        if revisions::is_superseded(applied, latest) {
            // Until the controller has moved on, it can still create the revision that must be marked as failed.
            let observed = latest.status.as_ref().and_then(|status| status.observed_generation);
            return if observed > applied.metadata.generation { State::Superseded } else { State::Progressing };
        }

        // A scale-down deletes the failing Pods first.
        let replicas = revisions::replicas(latest);
        if pods.len() <= replicas {
            if let Some(cause) = pods.iter().find_map(|pod| self.pod_failure(pod, now)) {
                return State::Failed(Failure::Pod(cause));
            }
            if let Some(failure) = pods.iter().find_map(|pod| HealthFailure::of(pod, &seen.probe_failures)) {
                return State::Failed(Failure::Health(failure));
            }
        }

        // An autoscaler that scales to zero must not make an untested version count as ready.
        let is_complete = revisions::is_complete(latest) && (replicas > 0 || revisions::replicas(applied) == 0);
        if is_complete && (seen.is_partial || self.is_served_by(pods, replicas, seen)) {
            State::Ready
        } else {
            State::Progressing
        }
    }

    /// Whether `replicas` of `pods` are ready, and the Service sends connections to all of those and to no other revision.
    fn is_served_by(&self, pods: &[Arc<Pod>], replicas: usize, seen: &Observation) -> bool {
        let is_ready = |pod: &&Arc<Pod>| {
            pods::has_ready_container(pod) && !(self.goal.needs_brokers && brokers::is_disconnected(pod))
        };
        let ready: HashSet<String> = pods.iter().filter(is_ready).map(|pod| pod.name_any()).collect();

        match &seen.backends {
            _ if ready.len() < replicas => false,
            Some(backends) if self.goal.has_service => {
                backends.len() >= replicas && backends.iter().all(|backend| ready.contains(&backend.pod))
            }
            _ => !self.goal.has_service,
        }
    }

    fn judge_job(&self, pod: Option<&Pod>, now: Instant) -> State {
        if let Some(exit) = pod.and_then(pods::exit) {
            return State::Exited(exit);
        }
        let Some(pod) = pod.filter(|pod| pod.metadata.deletion_timestamp.is_none()) else {
            let deleted = State::Failed(Failure::Pod("was deleted".to_owned()));
            return if self.was_seen { deleted } else { State::Progressing };
        };

        match pods::eviction(pod).or_else(|| self.pod_failure(pod, now)) {
            Some(cause) => State::Failed(Failure::Pod(cause)),
            None if pods::is_running(pod) => State::Ready,
            None => State::Progressing,
        }
    }

    fn pod_failure(&self, pod: &Pod, now: Instant) -> Option<String> {
        let unschedulable = pods::scheduling_failure(pod).filter(|_| !self.is_node_starting(now));
        // An earlier container may have been stopped with its node. It has failed only once it backs off.
        let crash = pods::exit(pod).filter(|_| !self.earlier_pods.contains(&pod.metadata.uid));
        unschedulable.or_else(|| pods::start_failure(pod)).or(crash.map(|exit| exit.description))
    }
}

/// Returns the failure if a quota or an admission plugin has rejected a Pod, or another program holds the node port.
pub fn creation_failure(event: &Event) -> Option<Failure> {
    let is_failure = matches!(event.reason.as_deref()?, "FailedCreate" | HOST_PORT_CONFLICT);
    is_failure.then(|| Failure::Pod(format!("failed to start: {}", event.message.as_deref().unwrap_or_default())))
}
