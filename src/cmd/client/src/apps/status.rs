//! `coracle status`.

use apimachinery::duration;
use component_base::{Clock, SystemClock};
use k8s_openapi::api::{
    apps::v1::ReplicaSet,
    core::v1::{Event, Pod},
};
use kube::{Client, ResourceExt, api::ListParams};
use serde::Serialize;
use serde_json::json;

use super::{
    app::{self, App},
    list,
    urls::{Routes, unless_forbidden},
    warnings::{self, REQUESTS_FAILED, Warning},
};
use crate::{
    CliError, brokers, dead_letters,
    output::{Format, print_json, print_line, printable},
    rollout::{is_app_event, revisions::number as revision},
    table::print_table,
};

#[derive(Serialize)]
struct PodRow {
    name: String,
    status: String,
    ready: bool,
    restarts: i64,
    node: Option<String>,
    revision: Option<u64>,
}

/// The state of a Deployment's revisions.
#[derive(Debug, Default, PartialEq, Eq)]
struct Rollout {
    newest: Option<u64>,
    is_failing: bool,
    /// The latest earlier revision that has ready Pods.
    earlier: Option<u64>,
}

pub(super) async fn print(client: &Client, app: &App, format: Format) -> Result<(), CliError> {
    let namespace = Some(app.namespace.as_str());
    let selected = ListParams::default().labels_from(&app.selector()?);
    let of_type_warning = ListParams::default().fields("type=Warning");
    let (routes, pods, sets, events) = tokio::join!(
        Routes::read(client, namespace),
        app::list::<Pod>(client, namespace, &selected),
        app::list::<ReplicaSet>(client, namespace, &selected),
        app::list::<Event>(client, namespace, &of_type_warning),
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

    if format.is_json() {
        let mut status = list::to_json(app, &routes);
        status["revision"] = json!(rollout.newest);
        status["revisionFailing"] = json!(rollout.is_failing);
        status["earlierServingRevision"] = json!(rollout.earlier);
        status["data"] = json!(data);
        status["pods"] = json!(rows);
        status["warnings"] = json!(warnings);
        status["deadLetters"] = json!(dead_letters::count(client.clone(), &app.namespace, &app.name).await.ok());
        print_json(&status);
        return Ok(());
    }

    print_line(&format!("{}: {}", app.name, app.status));
    if let Rollout { newest: Some(newest), is_failing: true, earlier: Some(earlier) } = rollout {
        let logs = format!("coracle logs {} -n {}", app.name, app.namespace);
        print_line(&format!("Revision {newest} is failing, and revision {earlier} still serves; see `{logs}`"));
    }
    for (label, values) in [("Image:", &app.images), ("URL:", &routes.urls(app)), ("Data:", &data)] {
        values.iter().for_each(|value| print_line(&printable(&format!("{label:<7}{value}"))));
    }
    if !rows.is_empty() {
        print_line("");
        print_table(&["POD", "STATUS", "RESTARTS", "NODE", "REVISION"], rows.into_iter().map(PodRow::into_cells));
    }
    if !warnings.is_empty() {
        print_line("");
        print_table(&["WARNING", "AGE", "OBJECT", "MESSAGE"], warnings.into_iter().map(warning_cells));
    }

    // Last, so that an unavailable store delays nothing else.
    if let Some(letters) = dead_letters::summary(client, &app.namespace, &app.name).await {
        print_line(&format!("\n{letters}; see `coracle dead-letters list {} -n {}`", app.name, app.namespace));
    }
    Ok(())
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

    fn into_cells(self) -> [String; 5] {
        let revision = self.revision.map(|revision| revision.to_string()).unwrap_or_default();
        [self.name, self.status, self.restarts.to_string(), self.node.unwrap_or_default(), revision]
    }
}

fn warning_cells(warning: Warning) -> [String; 4] {
    // This host's clock may be behind that of the node.
    let seconds = warning.last_seen.map_or(0, |time| duration::whole_seconds(time, SystemClock.now()).max(0));
    [warning.reason, duration::human(seconds), warning.object, warning.message]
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
    use serde_json::from_value;

    use super::*;
    use crate::rollout::revisions::REVISION;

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
