//! The health of an app: its revisions, its Pods and their warnings.

use k8s_openapi::api::{
    apps::v1::ReplicaSet,
    core::v1::{Event, Pod},
};
use kube::{Client, ResourceExt, api::ListParams};
use serde::Serialize;

pub use super::warnings::Warning;
use super::{
    App, list,
    routes::{Routes, unless_forbidden},
    warnings::{self, REQUESTS_FAILED},
};
use crate::{Error, brokers, observer::is_app_event, revisions::number as revision};

/// The state of an app at one time.
pub struct Status {
    /// The objects that expose the apps of its namespace.
    pub routes: Routes,
    /// Empty for an app that is no Deployment.
    pub rollout: Rollout,
    /// The Pods of all revisions.
    pub pods: Vec<PodRow>,
    /// The warnings that are still true.
    pub warnings: Vec<Warning>,
    /// A line for each location of its data.
    pub data: Vec<String>,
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
    /// Whether the latest revision's Pods cannot be created, crash or have warnings.
    pub is_failing: bool,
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
    let pods = pods?;
    let mut sets = unless_forbidden(sets)?;
    sets.retain(|set| is_owned_by(set, app.uid.as_deref()));
    sets.sort_by_key(revision);

    let current: Vec<_> =
        routes.uids().chain(app.uid.clone()).chain(sets.last().and_then(|newest| newest.uid())).collect();
    let mut events = events?;
    events.retain(|event| is_app_event(event, &app.name, &pods) && warnings::is_current(event, &pods, &current));

    let rollout = Rollout::of(&sets, &pods, &events);
    let rows: Vec<_> = pods.iter().map(|pod| PodRow::new(pod, &sets)).collect();
    let warnings = warnings::summarize(events, &pods);
    let data = app.data.describe(is_linux(&pods));

    Ok(Status { routes, rollout, pods: rows, warnings, data })
}

impl Rollout {
    /// `sets` is sorted by revision, and `events` has the current warnings. The dashboard's `failing.ts` has the same rule.
    fn of(sets: &[ReplicaSet], pods: &[Pod], events: &[Event]) -> Self {
        let Some((newest, earlier)) = sets.split_last() else { return Self::default() };
        let is_serving = |set: &&ReplicaSet| set.status.as_ref().and_then(|status| status.ready_replicas) > Some(0);

        // A ready Pod has overcome the warnings of its start.
        let is_pod_failing = |pod: &Pod| {
            let mut own = events.iter().filter(|event| event.involved_object.uid == pod.metadata.uid);
            own.any(|event| !is_ready(pod) || event.reason.as_deref() == Some(REQUESTS_FAILED))
                || (!is_ready(pod) && restarts(pod) > 0)
        };
        let active = pods.iter().filter(|pod| pod.metadata.deletion_timestamp.is_none());
        let mut newest_pods = active.filter(|pod| is_owned_by(*pod, newest.metadata.uid.as_deref()));
        let mut conditions = newest.status.iter().flat_map(|status| status.conditions.iter().flatten());
        let cannot_create_pods = conditions.any(|it| it.type_ == "ReplicaFailure" && it.status == "True");

        Self {
            newest: revision(newest),
            is_failing: cannot_create_pods || newest_pods.any(is_pod_failing),
            earlier: earlier.iter().rfind(is_serving).and_then(revision),
        }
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

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;
    use crate::revisions::REVISION;

    /// Revision 1 serves. Each revision has one Pod, and the Pod of `warned` has a Warning Event.
    fn rollout(is_newest_ready: bool, warned: u8, reason: &str) -> Rollout {
        let revisions = [(1, true), (2, is_newest_ready)];
        let sets: [ReplicaSet; 2] = revisions.map(|(number, is_ready)| {
            let annotations = json!({REVISION: format!("{number}")});
            let metadata = json!({"uid": format!("set-{number}"), "annotations": annotations});
            let status = json!({"replicas": 1, "readyReplicas": u8::from(is_ready)});
            from_value(json!({"metadata": metadata, "status": status})).unwrap()
        });
        let pods: [Pod; 2] = revisions.map(|(number, is_ready)| {
            let owner = json!({"apiVersion": "", "kind": "", "name": "", "uid": format!("set-{number}")});
            let metadata = json!({"uid": format!("pod-{number}"), "ownerReferences": [owner]});
            let ready = if is_ready { "True" } else { "False" };
            let status = json!({"conditions": [{"type": "Ready", "status": ready}]});
            from_value(json!({"metadata": metadata, "status": status})).unwrap()
        });
        let event = json!({"metadata": {}, "involvedObject": {"uid": format!("pod-{warned}")}, "reason": reason});
        Rollout::of(&sets, &pods, &[from_value(event).unwrap()])
    }

    #[test]
    fn unready_revision_with_a_warning_is_failing() {
        assert_eq!(rollout(false, 2, "Unhealthy"), Rollout { newest: Some(2), is_failing: true, earlier: Some(1) });
    }

    #[test]
    fn ready_revision_is_failing_only_if_its_requests_fail() {
        assert!(!rollout(true, 2, "Unhealthy").is_failing);
        assert!(rollout(true, 2, REQUESTS_FAILED).is_failing);
    }

    #[test]
    fn failures_of_an_earlier_revision_do_not_count() {
        assert!(!rollout(false, 1, REQUESTS_FAILED).is_failing);
    }
}
