//! The health of an app: its revisions, its Pods and their warnings.

use component_base::{Clock, SystemClock};
use k8s_openapi::api::{
    apps::v1::ReplicaSet,
    batch::v1::Job,
    core::v1::{Event, Pod},
};
use kube::{Client, ResourceExt, api::ListParams};
use serde::Serialize;

pub use super::warnings::Warning;
use super::{
    App,
    health::{self, Health, PodWarning, Summary},
    list,
    routes::{Routes, unless_forbidden},
    warnings,
};
use crate::{Error, brokers, observer::is_app_event, revisions::number as revision};

/// The state of an app at one time.
pub struct Status {
    /// The objects that expose the apps of its namespace.
    pub routes: Routes,
    /// Whether the app works, and otherwise why not.
    pub health: Health,
    /// Empty for an app that is no Deployment.
    pub rollout: Rollout,
    /// The Pods of all revisions.
    pub pods: Vec<PodRow>,
    /// The warnings that are still true.
    pub warnings: Vec<Warning>,
    /// A line for each location of its data.
    pub data: Vec<String>,
    /// Whether it has only Linux containers, which have no access to the databases and stores of Wasm guests.
    pub is_linux: bool,
}

/// The state of one Pod.
#[derive(Serialize)]
pub struct PodRow {
    /// The Pod's name.
    pub name: String,
    /// Its phase, or the reason that it is not ready.
    pub status: String,
    /// Whether it gets traffic.
    pub ready: bool,
    /// The sum over its containers.
    pub restarts: i64,
    /// `None` until it is scheduled.
    pub node: Option<String>,
    /// `None` unless it belongs to a Deployment.
    pub revision: Option<u64>,
}

/// The state of a Deployment's revisions.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Rollout {
    /// The number of the latest revision.
    pub newest: Option<u64>,
    /// The latest earlier revision that has ready Pods.
    pub earlier: Option<u64>,
}

/// Reads the current state of `app`.
///
/// # Errors
/// Fails if a request fails.
pub async fn read(client: &Client, app: &App) -> Result<Status, Error> {
    let namespace = Some(app.namespace.as_str());
    let selected = ListParams::default().labels_from(&app.selector()?);
    let of_type_warning = ListParams::default().fields("type=Warning");
    let (routes, pods, sets, events) = tokio::join!(
        Routes::read(client, namespace),
        list::<Pod>(client, namespace, &selected),
        list::<ReplicaSet>(client, namespace, &selected),
        list::<Event>(client, namespace, &of_type_warning),
    );
    let routes = routes?;
    let mut pods = pods?;
    let mut jobs = Vec::new();
    if app.kind == "CronJob" {
        jobs = list::<Job>(client, namespace, &ListParams::default()).await?;
        jobs.retain(|job| is_owned_by(job, app.uid.as_deref()));
        pods.retain(|pod| jobs.iter().any(|job| is_owned_by(pod, job.metadata.uid.as_deref())));
    }
    let mut sets = unless_forbidden(sets)?;
    sets.retain(|set| is_owned_by(set, app.uid.as_deref()));
    sets.sort_by_key(revision);

    let current: Vec<_> =
        routes.uids().chain(app.uid.clone()).chain(sets.last().and_then(|newest| newest.uid())).collect();
    let mut events = events?;
    events.retain(|event| is_app_event(event, &app.name, &pods) && warnings::is_current(event, &pods, &current));

    let owned = sets.iter().map(Summary::from).chain(jobs.iter().map(Summary::from));
    let owned = Vec::from_iter(owned.chain(pods.iter().map(Summary::from)));
    let objects = Vec::from_iter([&app.summary].into_iter().chain(&owned));
    let pod_warnings = Vec::from_iter(events.iter().filter_map(PodWarning::of));
    let health = health::assess(&objects, &pod_warnings, SystemClock.now()).swap_remove(0).health;

    let rollout = Rollout::of(&sets);
    let rows: Vec<_> = pods.iter().map(|pod| PodRow::new(pod, &sets)).collect();
    let warnings = warnings::summarize(events, &pods);
    let is_linux = is_linux(&pods);
    let data = app.data.describe(is_linux);

    Ok(Status { routes, health, rollout, pods: rows, warnings, data, is_linux })
}

impl Rollout {
    /// `sets` is sorted by revision.
    fn of(sets: &[ReplicaSet]) -> Self {
        let Some((newest, earlier)) = sets.split_last() else { return Self::default() };
        let is_serving = |set: &&ReplicaSet| set.status.as_ref().and_then(|status| status.ready_replicas) > Some(0);
        Self { newest: revision(newest), earlier: earlier.iter().rfind(is_serving).and_then(revision) }
    }
}

impl PodRow {
    fn new(pod: &Pod, sets: &[ReplicaSet]) -> Self {
        let status = pod.status.clone().unwrap_or_default();
        let containers = status.container_statuses.unwrap_or_default();
        let unready = containers.iter().filter(|container| !container.ready).find_map(|container| {
            let state = container.state.clone()?;
            let reason = state.waiting.and_then(|state| state.reason).or_else(|| state.terminated?.reason);
            Some(reason.unwrap_or_else(|| "NotReady".to_owned()))
        });
        let terminating = pod.metadata.deletion_timestamp.as_ref().map(|_| "Terminating".to_owned());

        let mut state = terminating.or(status.reason).or(unready).or(status.phase).unwrap_or_default();
        if let Some((reason, _)) = brokers::warning(pod) {
            state = format!("{state} ({reason})");
        }

        Self {
            name: pod.name_any(),
            status: state,
            ready: is_ready(pod),
            restarts: restarts(pod),
            node: pod.spec.as_ref().and_then(|spec| spec.node_name.clone()),
            revision: sets.iter().find(|set| is_owned_by(pod, set.metadata.uid.as_deref())).and_then(revision),
        }
    }
}

/// Whether the app has only Linux containers. An image reference does not show that before a container has started.
fn is_linux(pods: &[Pod]) -> bool {
    let statuses = pods.iter().filter(|pod| pod.metadata.deletion_timestamp.is_none()).flat_map(|pod| &pod.status);
    let containers = statuses.flat_map(|status| status.container_statuses.iter().flatten());
    let mut started = containers.filter(|container| container.container_id.is_some()).peekable();
    started.peek().is_some() && started.all(|container| container.user.is_some())
}

fn is_owned_by(object: &impl ResourceExt, uid: Option<&str>) -> bool {
    object.owner_references().iter().any(|owner| Some(owner.uid.as_str()) == uid)
}

fn is_ready(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

fn restarts(pod: &Pod) -> i64 {
    let containers = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
    containers.map(|container| i64::from(container.restart_count)).sum()
}
