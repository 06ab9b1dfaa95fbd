//! The paths of the kubelet's API.

use std::{collections::HashMap, sync::Arc};

use axum::{
    Json, Router,
    body::Body,
    extract::{Path, Query, State},
    http::{StatusCode, header},
    middleware,
    response::{IntoResponse, Response},
    routing::{any, delete, get},
};
use component_base::metrics::Metrics;
use component_helpers::local_volumes;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{ContainerStateTerminated, Pod};
use serde_json::json;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::{access, resource_metrics, runtime_metrics, stats, streams, tls::Caller};
use crate::{
    context::Context,
    fs_watch::FsWatch,
    logs::{self, Options},
    pod::{observed::ObservedContainer, traits::PodExt, worker::Snapshot},
    pods::Pods,
    volumes::RemoveError,
};

/// What the API shows.
pub struct Api {
    /// What all parts share.
    pub context: Arc<Context>,
    /// All pods.
    pub pods: Pods,
    /// Changes of log files.
    pub files: FsWatch,
    /// The process's metrics.
    pub metrics: Metrics,
    /// What the node and its containers use.
    pub usage: stats::Usage,
}

type Shared = State<Arc<Api>>;

pub(super) fn router(api: Arc<Api>) -> Router {
    Router::new()
        .route("/containerLogs/{namespace}/{pod}/{container}", get(container_logs))
        .route("/pods", get(all_pods))
        .route("/pods/", get(all_pods))
        .route("/runningpods/", get(all_pods))
        .route("/metrics", get(metrics))
        .route("/metrics/resource", get(metrics_resource))
        .route("/metrics/cadvisor", get(metrics_cadvisor))
        .route("/stats/summary", get(stats_summary))
        .route("/exec/{namespace}/{pod}/{container}", get(streams::exec).post(streams::exec))
        .route("/attach/{namespace}/{pod}/{container}", get(streams::attach).post(streams::attach))
        .route("/portForward/{namespace}/{pod}", get(streams::port_forward).post(streams::port_forward))
        .route("/run/{*rest}", any(no_run))
        .route(&format!("{}/{{name}}", local_volumes::PATH), delete(remove_volume))
        .layer(middleware::from_fn_with_state(api.clone(), access::check))
        // Whether it is healthy may be asked by anybody.
        .route("/healthz", get(async || "ok"))
        .route("/healthz/ping", get(async || "ok"))
        .with_state(api)
}

/// What somebody hears who may not have what is at `path`.
pub(super) fn refuse(caller: &Caller, path: &str) -> Response {
    if caller.name.is_empty() {
        return (StatusCode::UNAUTHORIZED, "Unauthorized").into_response();
    }
    (StatusCode::FORBIDDEN, format!("Forbidden (user={}, path={path})", caller.name)).into_response()
}

async fn no_run() -> Response {
    let status = json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
        "message": "run is not supported by this node; exec is", "reason": "NotImplemented", "code": 501});
    (StatusCode::NOT_IMPLEMENTED, Json(status)).into_response()
}

async fn remove_volume(State(api): Shared, Path(name): Path<String>) -> Response {
    match api.context.local_volumes.remove(&name).await {
        Ok(()) => "".into_response(),
        Err(error @ RemoveError::Name(_)) => (StatusCode::BAD_REQUEST, error.to_string()).into_response(),
        Err(error @ RemoveError::Disk(..)) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

async fn all_pods(State(api): Shared) -> Response {
    let items: Vec<Pod> = api.pods.all().into_iter().map(|snapshot| (*snapshot.pod).clone()).collect();
    Json(json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items})).into_response()
}

async fn metrics(State(api): Shared) -> Response {
    let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    ([(header::CONTENT_TYPE, kind)], api.metrics.render()).into_response()
}

async fn stats_summary(State(api): Shared) -> Response {
    match stats::summary(&api).await {
        Ok(summary) => Json(summary).into_response(),
        Err(status) => (StatusCode::INTERNAL_SERVER_ERROR, crate::rpc_error(&status)).into_response(),
    }
}

async fn metrics_resource(State(api): Shared) -> Response {
    usage(&api, resource_metrics::render).await
}

async fn metrics_cadvisor(State(api): Shared) -> Response {
    let image = |namespace: &str, pod: &str, container: &str| {
        let snapshot = api.pods.find(namespace, pod).map(|snapshots| snapshots.borrow().clone());
        let image = snapshot.and_then(|snapshot| snapshot.pod.find_container(container)?.0.image.clone());
        image.unwrap_or_default()
    };
    let wasm_metrics = runtime_metrics::scrape(&api.context.cri).await;
    usage(&api, |summary, now| resource_metrics::cadvisor(summary, now, image) + &wasm_metrics).await
}

/// What is used, in Prometheus' text format.
async fn usage(api: &Api, render: impl FnOnce(&serde_json::Value, Timestamp) -> String) -> Response {
    match stats::summary(api).await {
        Ok(summary) => {
            let kind = "text/plain; version=0.0.4; charset=utf-8";
            ([(header::CONTENT_TYPE, kind)], render(&summary, api.context.config.clock.now())).into_response()
        }
        Err(status) => (StatusCode::INTERNAL_SERVER_ERROR, crate::rpc_error(&status)).into_response(),
    }
}

async fn container_logs(
    State(api): Shared,
    Path((namespace, pod, container)): Path<(String, String, String)>,
    Query(query): Query<HashMap<String, String>>,
) -> Response {
    let (options, previous) = match options(&query, api.context.config.clock.now()) {
        Ok(options) => options,
        Err(message) => return (StatusCode::UNPROCESSABLE_ENTITY, message).into_response(),
    };
    let Some(mut snapshots) = api.pods.find(&namespace, &pod) else {
        return (StatusCode::NOT_FOUND, format!("pod \"{pod}\" not found\n")).into_response();
    };
    let snapshot = snapshots.borrow_and_update().clone();
    let instance = match choose(&snapshot, &container, previous) {
        Ok(instance) => instance,
        Err(Refusal(code, message)) => return (code, message).into_response(),
    };
    let path = instance.log_path.clone();
    if !path.exists() {
        let message = format!("the log of container \"{container}\" in pod \"{pod}\" is not there: {}", path.display());
        return (StatusCode::NOT_FOUND, message).into_response();
    }
    let id = instance.id.clone();
    let ended = async move {
        let is_over = |snapshot: &Snapshot| snapshot.observed.alive().all(|container| container.id != id);
        // A worker that is gone has no containers left.
        let _ = snapshots.wait_for(is_over).await;
    };
    let (sink, source) = mpsc::channel(16);
    tokio::spawn(logs::follow(path, options, api.files.clone(), ended, sink));
    let body = Body::from_stream(ReceiverStream::new(source));
    ([(header::CONTENT_TYPE, "text/plain")], body).into_response()
}

struct Refusal(StatusCode, String);

/// The instance of a container whose log is wanted.
fn choose(snapshot: &Snapshot, container: &str, previous: bool) -> Result<ObservedContainer, Refusal> {
    let pod = &snapshot.pod;
    if pod.find_container(container).is_none() {
        let message = format!("container {container} is not valid for pod {}", pod.name());
        return Err(Refusal(StatusCode::NOT_FOUND, message));
    }
    let refuse = |what: String| Refusal(StatusCode::BAD_REQUEST, what);
    let id = instance(pod, container, previous).map_err(refuse)?;
    let all = &snapshot.observed.containers;
    // Ids in a status begin with the runtime's name.
    let found = all.iter().find(|known| id.ends_with(&known.id));
    found.cloned().ok_or_else(|| refuse(format!("unable to retrieve container logs for {id}")))
}

/// Which one that is, by its pod's status: the present one, or the last while the next one waits to start.
fn instance(pod: &Pod, container: &str, previous: bool) -> Result<String, String> {
    let place = format!("container \"{container}\" in pod \"{}\"", pod.name());
    let lists = pod.status.iter().flat_map(|status| {
        [&status.container_statuses, &status.init_container_statuses, &status.ephemeral_container_statuses]
    });
    let status = lists.flatten().flatten().find(|status| status.name == container);
    let status = status.ok_or_else(|| format!("{place} is not available"))?;
    let state = status.state.clone().unwrap_or_default();
    let id = |end: ContainerStateTerminated| end.container_id.filter(|id| !id.is_empty());
    let last = status.last_state.clone().and_then(|last| last.terminated);
    if previous {
        return last.and_then(id).ok_or_else(|| format!("previous terminated {place} not found"));
    }
    let present = if state.running.is_some() { status.container_id.clone() } else { state.terminated.and_then(id) };
    if let Some(id) = present.or_else(|| last.and_then(id)) {
        return Ok(id);
    }
    let reason = state.waiting.and_then(|waiting| waiting.reason).unwrap_or_default();
    Err(match reason.as_str() {
        "" => format!("{place} is waiting to start - no logs yet"),
        "ErrImagePull" => format!("{place} is waiting to start: image can't be pulled"),
        "ImagePullBackOff" => format!("{place} is waiting to start: trying and failing to pull image"),
        reason => format!("{place} is waiting to start: {reason}"),
    })
}

fn options(query: &HashMap<String, String>, now: Timestamp) -> Result<(Options, bool), String> {
    let flag = |name: &str| match query.get(name).map(String::as_str) {
        None | Some("" | "false" | "0") => Ok(false),
        Some("true" | "1") => Ok(true),
        Some(other) => Err(format!("invalid value {other:?} of {name}")),
    };
    let number = |name: &str| -> Result<Option<i64>, String> {
        let Some(text) = query.get(name).filter(|text| !text.is_empty()) else { return Ok(None) };
        let number = text.parse::<i64>().ok().filter(|number| *number >= 0);
        number.map(Some).ok_or_else(|| format!("invalid value {text:?} of {name}"))
    };
    let since = match (number("sinceSeconds")?, query.get("sinceTime").filter(|text| !text.is_empty())) {
        (Some(seconds), _) => now.checked_sub(SignedDuration::from_secs(seconds)).ok(),
        (None, Some(text)) => Some(text.parse().map_err(|_| format!("invalid value {text:?} of sinceTime"))?),
        (None, None) => None,
    };
    let size = |value: Option<i64>| value.and_then(|value| usize::try_from(value).ok());
    let stream = match query.get("stream").map(String::as_str) {
        Some("Stdout") => Some("stdout".to_owned()),
        Some("Stderr") => Some("stderr".to_owned()),
        _ => None,
    };
    let options = Options {
        follow: flag("follow")?,
        tail: size(number("tailLines")?),
        since,
        timestamps: flag("timestamps")?,
        limit: size(number("limitBytes")?),
        stream,
    };
    Ok((options, flag("previous")?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(query: &[(&str, &str)]) -> Result<(Options, bool), String> {
        let query = query.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        options(&query, "2026-11-24T02:00:00Z".parse().expect("a time"))
    }

    #[test]
    fn while_a_container_waits_after_a_crash_its_last_instance_is_the_present_and_the_previous_one() {
        let told = |status: serde_json::Value, previous: bool| {
            let status = json!({"containerStatuses": [status]});
            let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c"}]}, "status": status});
            instance(&serde_json::from_value(pod).expect("a pod"), "c", previous).unwrap_or_else(|why| why)
        };
        let last = json!({"terminated": {"exitCode": 1, "containerID": "x://1"}});
        let crashed = json!({"name": "c", "state": {"waiting": {"reason": "CrashLoopBackOff"}}, "lastState": last});
        assert_eq!([false, true].map(|previous| told(crashed.clone(), previous)), ["x://1", "x://1"]);
        let runs = json!({"name": "c", "containerID": "x://2", "state": {"running": {}}, "lastState": last});
        assert_eq!([false, true].map(|previous| told(runs.clone(), previous)), ["x://2", "x://1"]);
        let waits = |reason: &str| json!({"name": "c", "state": {"waiting": {"reason": reason}}});
        let place = "container \"c\" in pod \"p\"";
        assert_eq!(told(waits("ErrImagePull"), false), format!("{place} is waiting to start: image can't be pulled"));
        assert_eq!(told(waits("PodInitializing"), false), format!("{place} is waiting to start: PodInitializing"));
        assert_eq!(told(waits(""), true), format!("previous terminated {place} not found"));
    }

    #[test]
    fn log_options_are_read_and_nonsense_is_refused() {
        let query = [("follow", "true"), ("tailLines", "5"), ("sinceSeconds", "60"), ("previous", "true")];
        let (options, previous) = parse(&query).expect("options");
        assert!(options.follow && previous);
        assert_eq!(options.tail, Some(5));
        assert_eq!(options.since, "2026-11-24T01:59:00Z".parse().ok());
        for (name, value) in [("tailLines", "-1"), ("follow", "maybe"), ("sinceTime", "yesterday"), ("limitBytes", "x")]
        {
            assert!(parse(&[(name, value)]).is_err(), "{name}={value}");
        }
    }
}
