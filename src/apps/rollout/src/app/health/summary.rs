//! Reduces each kind of object to the health that its own status shows.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::{
    apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet},
    batch::v1::{CronJob, Job},
    core::v1::{Event, Pod, PodCondition},
};
use kube::{Resource, ResourceExt};

use super::{Health, Id, State};
use crate::{app::warnings::last_seen, brokers, deploy::MIN_READY_SECONDS, pods, revisions};

/// The kinds that control Pods, directly or not.
pub const KINDS: [&str; 6] = ["CronJob", "DaemonSet", "Deployment", "Job", "ReplicaSet", "StatefulSet"];
/// A Pod is ready again right after its restart, so a crash counts for this long.
const CRASH_LIFETIME: SignedDuration = SignedDuration::from_mins(5);
/// Those of a container that a stopping host has sent SIGTERM or SIGKILL. If such exits repeat, the Pod backs off, which counts.
const STOPPED_EXIT_CODES: [i32; 3] = [0, 137, 143];
const REQUESTS_FAILING: &str = "coracle.dev/RequestsFailing";

/// The parts of a workload or a Pod on which health depends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Summary {
    pub(super) id: Id,
    pub(super) namespace: String,
    pub(super) controller: Option<Id>,
    /// Orders the ReplicaSets of a Deployment, and the Jobs of a CronJob.
    pub(super) order: i64,
    pub(super) health: Health,
    pub(super) crash: Option<Crash>,
}

/// The last exit of a container that has been restarted since.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Crash {
    pub description: String,
    pub counts_until: Timestamp,
}

/// A Warning Event that may explain why a Pod is not ready.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodWarning {
    pub(super) pod_uid: String,
    pub(super) message: String,
    pub(super) last_seen: Option<Timestamp>,
}

impl PodWarning {
    /// Returns `None` for other objects, and for the Events that a condition of the Pod supersedes.
    pub fn of(event: &Event) -> Option<Self> {
        let reason = event.reason.as_deref()?;
        let is_relevant =
            event.involved_object.kind.as_deref() == Some("Pod") && !brokers::WARNING_REASONS.contains(&reason);
        Some(Self {
            pod_uid: event.involved_object.uid.clone().filter(|_| is_relevant)?,
            message: format!("{reason}: {}", event.message.as_deref().unwrap_or_default().trim()),
            last_seen: last_seen(event),
        })
    }
}

impl Summary {
    fn new<K: Resource<DynamicType = ()>>(object: &K, health: Health) -> Self {
        let controller = object.owner_references().iter().find(|owner| owner.controller == Some(true));
        Self {
            id: Id { kind: K::kind(&()).into_owned(), name: object.name_any(), uid: object.uid().unwrap_or_default() },
            namespace: object.namespace().unwrap_or_default(),
            controller: controller.map(|it| Id { kind: it.kind.clone(), name: it.name.clone(), uid: it.uid.clone() }),
            order: object.creation_timestamp().map_or(0, |time| time.0.as_second()),
            health: if object.meta().deletion_timestamp.is_some() { State::Terminating.into() } else { health },
            crash: None,
        }
    }
}

impl From<&Deployment> for Summary {
    fn from(deployment: &Deployment) -> Self {
        let status = deployment.status.clone().unwrap_or_default();
        let spec = deployment.spec.as_ref();
        let is_updating =
            status.observed_generation < deployment.metadata.generation || status.updated_replicas < status.replicas;
        let by_replicas =
            replicas(status.ready_replicas, spec.and_then(|spec| spec.replicas).unwrap_or(1), is_updating);

        // The condition of a missed deadline can outlast the recovery.
        let mut conditions = status.conditions.into_iter().flatten();
        let stalled = conditions.find(|it| it.type_ == "Progressing" && it.status == "False" && is_updating);
        let health = match stalled {
            _ if spec.is_some_and(|spec| spec.paused == Some(true)) && !by_replicas.state.is_broken() => {
                State::Paused.into()
            }
            Some(condition) => Health::new(State::Failing, condition.message.unwrap_or_default()),
            None => by_replicas,
        };
        Self::new(deployment, health)
    }
}

impl From<&ReplicaSet> for Summary {
    fn from(set: &ReplicaSet) -> Self {
        let status = set.status.clone().unwrap_or_default();
        let mut conditions = status.conditions.into_iter().flatten();
        let health = match conditions.find(|it| it.type_ == "ReplicaFailure" && it.status == "True") {
            Some(condition) => Health::new(State::Failing, condition.message.unwrap_or_default()),
            None => {
                replicas(status.ready_replicas, set.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1), false)
            }
        };
        let order = revisions::number(set).and_then(|number| number.try_into().ok()).unwrap_or(0);
        Self { order, ..Self::new(set, health) }
    }
}

impl From<&StatefulSet> for Summary {
    fn from(set: &StatefulSet) -> Self {
        let status = set.status.clone().unwrap_or_default();
        let desired = set.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1);
        Self::new(set, replicas(status.ready_replicas, desired, status.observed_generation < set.metadata.generation))
    }
}

impl From<&DaemonSet> for Summary {
    fn from(set: &DaemonSet) -> Self {
        let status = set.status.clone().unwrap_or_default();
        let is_updating = status.observed_generation < set.metadata.generation;
        Self::new(set, replicas(Some(status.number_ready), status.desired_number_scheduled, is_updating))
    }
}

impl From<&Job> for Summary {
    fn from(job: &Job) -> Self {
        let conditions = job.status.iter().flat_map(|status| status.conditions.iter().flatten());
        let health = conditions.filter(|it| it.status == "True").find_map(|condition| match condition.type_.as_str() {
            "Complete" => Some(State::Complete.into()),
            "Failed" => Some(Health::new(State::Failed, condition.message.clone().unwrap_or_default())),
            "Suspended" => Some(State::Suspended.into()),
            _ => None,
        });
        Self::new(job, health.unwrap_or(State::Running.into()))
    }
}

impl From<&CronJob> for Summary {
    fn from(cron_job: &CronJob) -> Self {
        Self::new(
            cron_job,
            if cron_job.spec.suspend == Some(true) { State::Suspended } else { State::Scheduled }.into(),
        )
    }
}

impl From<&Pod> for Summary {
    fn from(pod: &Pod) -> Self {
        Self { crash: crash(pod), ..Self::new(pod, pod_health(pod)) }
    }
}

fn replicas(ready: Option<i32>, desired: i32, is_updating: bool) -> Health {
    let ready = ready.unwrap_or(0);
    let count = format!("{ready} of {desired} Pods are ready");
    match (ready, desired) {
        (0, 1..) => Health::new(State::Unavailable, count),
        _ if ready != desired || is_updating => Health::new(State::Progressing, count),
        (_, 0) => State::ScaledToZero.into(),
        _ => State::Ready.into(),
    }
}

/// Each reason is a verb phrase.
fn pod_health(pod: &Pod) -> Health {
    match pod.status.as_ref().and_then(|status| status.phase.as_deref()) {
        Some("Succeeded") => return State::Complete.into(),
        Some("Failed") => {
            let reason = pods::exit(pod).map(|exit| exit.description).or_else(|| pods::eviction(pod));
            return Health::new(State::Failed, reason.unwrap_or_default());
        }
        _ => {}
    }

    let is_ready = condition(pod, "Ready").is_some();
    let broker = brokers::warning(pod).filter(|_| brokers::is_disconnected(pod));
    let failure = if is_ready {
        condition(pod, REQUESTS_FAILING)
            .map(|it| format!("fails its requests: {}", it.message.as_deref().unwrap_or_default()))
    } else if restarts_always(pod) {
        pods::scheduling_failure(pod).or_else(|| pods::crash(pod, i32::MAX))
    } else {
        pods::scheduling_failure(pod).or_else(|| pods::start_failure(pod))
    };
    match failure.or(broker.map(|(_, message)| format!("has no connection to its broker: {message}"))) {
        Some(reason) => Health::new(State::Failing, reason),
        None if is_ready => State::Ready.into(),
        None => Health::new(State::Unavailable, "is not ready"),
    }
}

/// Leaves out the crashes of a start, which either end or make the Pod back off, and the restarts of its node.
fn crash(pod: &Pod) -> Option<Crash> {
    let sandbox_created = condition(pod, "PodReadyToStartContainers").and_then(|it| it.last_transition_time.as_ref());
    let containers = pod.status.as_ref().filter(|_| restarts_always(pod))?.container_statuses.iter().flatten();

    let crashes = containers.filter_map(|container| {
        let exit = container.last_state.as_ref()?.terminated.as_ref()?;
        let started = exit.started_at.as_ref()?;
        let finished = exit.finished_at.as_ref()?.0;
        let has_served = finished.duration_since(started.0).as_secs() >= MIN_READY_SECONDS.into();
        let is_known = !matches!(exit.reason.as_deref(), Some("Unknown" | "ContainerStatusUnknown"));
        let was_stopped = STOPPED_EXIT_CODES.contains(&exit.exit_code) && exit.reason.as_deref() != Some("OOMKilled");
        let crash =
            Crash { description: pods::describe_exit(exit), counts_until: finished.checked_add(CRASH_LIFETIME).ok()? };
        (has_served && is_known && !was_stopped && sandbox_created.is_none_or(|created| created.0 < finished))
            .then_some(crash)
    });
    crashes.max_by_key(|crash| crash.counts_until)
}

fn restarts_always(pod: &Pod) -> bool {
    pod.spec.as_ref().is_none_or(|spec| spec.restart_policy.as_deref().is_none_or(|policy| policy == "Always"))
}

/// Returns a condition that is true.
fn condition<'a>(pod: &'a Pod, name: &str) -> Option<&'a PodCondition> {
    pod.status.as_ref()?.conditions.iter().flatten().find(|it| it.type_ == name && it.status == "True")
}
