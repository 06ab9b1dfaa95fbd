//! The routes of the kubelet API.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use axum::{
    Json, Router,
    body::Body,
    extract::{Path, Query, State},
    http::{StatusCode, header},
    middleware,
    response::{IntoResponse, Response},
    routing::{any, delete, get},
};
use fs_utils::watch::FsWatch;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{ContainerStateTerminated, Pod};
use kubelet_base::{pod::PodExt, rpc::rpc_error};
use serde_json::json;
use service_traffic::stats::{PODS_PATH, SERVICES_PATH};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::{
    access, health_metrics, local_volumes, node_logs, pod_filter::PodFilter, resource_metrics, runtime_metrics, stats,
    streams, tls::Caller, traffic, written_files,
};
use crate::{
    context::Context,
    image_gc::ImageGc,
    logs::{self, Options},
    pod::{
        observed_pod::{ObservedContainer, Phase},
        worker::Snapshot,
    },
    pods::Pods,
};

/// The state shared by all handlers.
pub struct Api {
    /// The kubelet's shared state.
    pub context: Arc<Context>,
    /// The Pod workers.
    pub pods: Pods,
    /// The image garbage collector.
    pub image_gc: Arc<ImageGc>,
    /// File notifications, for following logs.
    pub files: FsWatch,
    /// The number of health checks served.
    pub health_checks: AtomicU64,
    /// CPU usage samples for the node and its containers.
    pub usage: stats::Usage,
}

pub(super) type ApiState = State<Arc<Api>>;

pub(super) fn router(api: Arc<Api>) -> Router {
    Router::new()
        .route("/containerLogs/{namespace}/{pod}/{container}", get(container_logs))
        .route("/pods", get(all_pods))
        .route("/pods/", get(all_pods))
        .route("/runningpods", get(all_pods))
        .route("/runningpods/", get(all_pods))
        .route("/metrics", get(metrics))
        .route("/metrics/resource", get(metrics_resource))
        .route("/metrics/cadvisor", get(metrics_cadvisor))
        .route("/metrics/probes", get(metrics_probes))
        .route("/metrics/slis", get(metrics_slis))
        .route("/stats/summary", get(stats_summary))
        .route(PODS_PATH, get(traffic::pods))
        .route(&format!("{SERVICES_PATH}/{{namespace}}/{{name}}"), get(traffic::service))
        .route("/exec/{namespace}/{pod}/{container}", get(streams::exec).post(streams::exec))
        .route("/attach/{namespace}/{pod}/{container}", get(streams::attach).post(streams::attach))
        .route("/portForward/{namespace}/{pod}", get(streams::port_forward).post(streams::port_forward))
        .route("/images/unused", delete(delete_unused_images))
        .route("/run/{*rest}", any(run_not_implemented))
        .merge(local_volumes::routes())
        .merge(node_logs::routes())
        .merge(written_files::routes())
        .layer(middleware::from_fn_with_state(api.clone(), access::check))
        // Health checks need no authentication, so they are added after the layer.
        .route("/healthz", get(healthz))
        .route("/healthz/ping", get(healthz))
        .with_state(api)
}

/// Returns 401 for an anonymous caller and 403 for any other.
pub(super) fn deny(caller: &Caller, path: &str) -> Response {
    if caller.name.is_empty() {
        return (StatusCode::UNAUTHORIZED, "Unauthorized").into_response();
    }
    (StatusCode::FORBIDDEN, format!("Forbidden (user={}, path={path})", caller.name)).into_response()
}

async fn run_not_implemented() -> Response {
    let status = json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
        "message": "run is not supported by this node; use exec instead", "reason": "NotImplemented", "code": 501});
    (StatusCode::NOT_IMPLEMENTED, Json(status)).into_response()
}

/// Coracle extension. A site calls it if a new version lacks disk space.
async fn delete_unused_images(State(api): ApiState) -> Result<(), (StatusCode, String)> {
    api.image_gc.delete_unused_now().await.map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
}

async fn all_pods(State(api): ApiState) -> Response {
    let items: Vec<Pod> = api.pods.all().iter().map(Snapshot::to_pod).collect();
    Json(json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items})).into_response()
}

async fn healthz(State(api): ApiState) -> &'static str {
    api.health_checks.fetch_add(1, Ordering::Relaxed);
    "ok"
}

async fn metrics(State(api): ApiState) -> Response {
    api.context.volumes.refresh_usage().await;
    let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    match tokio::task::spawn_blocking(move || api.context.config.metrics.render()).await {
        Ok(text) => ([(header::CONTENT_TYPE, kind)], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

async fn metrics_probes(State(api): ApiState) -> Response {
    prometheus_text(Ok(health_metrics::probes(&api.pods.all())))
}

async fn metrics_slis(State(api): ApiState) -> Response {
    prometheus_text(Ok(health_metrics::slis(api.health_checks.load(Ordering::Relaxed))))
}

async fn stats_summary(State(api): ApiState, Query(filter): Query<PodFilter>) -> Response {
    // Filtered queries come from autoscalers, which need only CPU and memory.
    if filter.uids().is_none() {
        api.context.volumes.refresh_usage().await;
    }

    match stats::summary(&api, &filter).await {
        Ok(summary) => Json(summary).into_response(),
        Err(status) => (StatusCode::INTERNAL_SERVER_ERROR, rpc_error(&status)).into_response(),
    }
}

async fn metrics_resource(State(api): ApiState) -> Response {
    let summary = stats::summary(&api, &PodFilter::default()).await;
    prometheus_text(summary.map(|summary| resource_metrics::render(&summary, api.context.config.clock.now())))
}

async fn metrics_cadvisor(State(api): ApiState, Query(filter): Query<PodFilter>) -> Response {
    if filter.exceeds_limit() {
        let message = format!("`pods` takes at most {} UIDs", service_traffic::stats::PODS_MAX);
        return (StatusCode::BAD_REQUEST, message).into_response();
    }

    let (summary, of_runtime) =
        tokio::join!(stats::summary(&api, &filter), runtime_metrics::scrape(&api.context, &filter));
    let now = api.context.config.clock.now();
    prometheus_text(summary.map(|summary| {
        let usage = resource_metrics::cadvisor(&summary, &of_runtime.cgroups, now);
        usage + &resource_metrics::machine(&api.context) + &of_runtime.text
    }))
}

fn prometheus_text(text: Result<String, tonic::Status>) -> Response {
    match text {
        Ok(text) => ([(header::CONTENT_TYPE, component_base::metrics::text::CONTENT_TYPE)], text).into_response(),
        Err(status) => (StatusCode::INTERNAL_SERVER_ERROR, rpc_error(&status)).into_response(),
    }
}

async fn container_logs(
    State(api): ApiState,
    Path((namespace, pod, container)): Path<(String, String, String)>,
    Query(query): Query<HashMap<String, String>>,
) -> Response {
    let (options, previous) = match options(&query, api.context.config.clock.now()) {
        Ok(options) => options,
        Err(error) => return (StatusCode::UNPROCESSABLE_ENTITY, error.to_string()).into_response(),
    };

    let Some(mut snapshots) = api.pods.find(&namespace, &pod) else {
        return (StatusCode::NOT_FOUND, format!("pod \"{pod}\" not found\n")).into_response();
    };
    let snapshot = snapshots.borrow_and_update().clone();
    let instance = match find_log_container(&snapshot, &container, previous) {
        Ok(instance) => instance,
        Err(HttpError(code, message)) => return (code, message).into_response(),
    };
    let path = instance.log_path.clone();
    if !cri::log::rotation::exists(&path) {
        if !instance.is_log_managed {
            let message =
                format!("log file of container \"{container}\" in pod \"{pod}\" not found: {}", path.display());
            return (StatusCode::NOT_FOUND, message).into_response();
        }

        // The container has logged nothing yet. A follower needs a file to open.
        if !options.follow || instance.phase != Phase::Running {
            return ([(header::CONTENT_TYPE, "text/plain")], "").into_response();
        }
        if let Err(error) = cri::log::create(&path) {
            let message = format!("failed to create {}: {error}", path.display());
            return (StatusCode::INTERNAL_SERVER_ERROR, message).into_response();
        }
    }

    let id = instance.id.clone();
    let ended = async move {
        let has_exited = |snapshot: &Snapshot| snapshot.observed.alive().all(|container| container.id != id);
        // A closed channel means that the worker, and so the container, is gone.
        let _ = snapshots.wait_for(has_exited).await;
    };
    let (sink, source) = mpsc::channel(16);
    tokio::spawn(logs::follow(path, options, api.files.clone(), ended, sink));
    let body = Body::from_stream(ReceiverStream::new(source));
    ([(header::CONTENT_TYPE, "text/plain")], body).into_response()
}

struct HttpError(StatusCode, String);

/// The reason that a container has no log. Each variant's `subject` names the container and its Pod.
#[derive(Debug, thiserror::Error)]
enum NoLogError {
    #[error("{subject} is not available")]
    NoStatus { subject: String },
    #[error("previous terminated {subject} not found")]
    NoPrevious { subject: String },
    #[error("{subject} is waiting to start{}", describe_waiting(reason))]
    Waiting { subject: String, reason: String },
}

/// A malformed query parameter of a log request.
#[derive(Debug, thiserror::Error)]
#[error("invalid value {value:?} of {name}")]
struct InvalidOption {
    name: &'static str,
    value: String,
}

/// Returns the container instance whose log is requested.
fn find_log_container(snapshot: &Snapshot, container: &str, previous: bool) -> Result<ObservedContainer, HttpError> {
    let pod = &snapshot.pod;
    if pod.find_container(container).is_none() {
        let message = format!("container {container} is not valid for pod {}", pod.name());
        return Err(HttpError(StatusCode::NOT_FOUND, message));
    }
    let bad_request = |message: String| HttpError(StatusCode::BAD_REQUEST, message);
    let id = instance(&snapshot.to_pod(), container, previous).map_err(|error| bad_request(error.to_string()))?;
    let all = &snapshot.observed.containers;
    // Container IDs in the status are prefixed with the runtime name.
    let found = all.iter().find(|known| id.ends_with(known.id.as_str()));
    found.cloned().ok_or_else(|| bad_request(format!("unable to retrieve container logs for {id}")))
}

/// Picks the container ID from the Pod status: the current instance, or the last one while a restart is pending.
fn instance(pod: &Pod, container: &str, previous: bool) -> Result<String, NoLogError> {
    let subject = format!("container \"{container}\" in pod \"{}\"", pod.name());
    let lists = pod.status.iter().flat_map(|status| {
        [&status.container_statuses, &status.init_container_statuses, &status.ephemeral_container_statuses]
    });
    let status = lists.flatten().flatten().find(|status| status.name == container);
    let Some(status) = status else { return Err(NoLogError::NoStatus { subject }) };

    let state = status.state.clone().unwrap_or_default();
    let id = |end: ContainerStateTerminated| end.container_id.filter(|id| !id.is_empty());
    let last = status.last_state.clone().and_then(|last| last.terminated);
    if previous {
        return last.and_then(id).ok_or(NoLogError::NoPrevious { subject });
    }

    let present = if state.running.is_some() { status.container_id.clone() } else { state.terminated.and_then(id) };
    if let Some(id) = present.or_else(|| last.and_then(id)) {
        return Ok(id);
    }

    let reason = state.waiting.and_then(|waiting| waiting.reason).unwrap_or_default();
    Err(NoLogError::Waiting { subject, reason })
}

fn describe_waiting(reason: &str) -> String {
    match reason {
        "" => " - no logs yet".to_owned(),
        "ErrImagePull" => ": image can't be pulled".to_owned(),
        "ImagePullBackOff" => ": trying and failing to pull image".to_owned(),
        reason => format!(": {reason}"),
    }
}

fn options(query: &HashMap<String, String>, now: Timestamp) -> Result<(Options, bool), InvalidOption> {
    let invalid = |name, value: &str| InvalidOption { name, value: value.to_owned() };
    let flag = |name: &'static str| match query.get(name).map(String::as_str) {
        None | Some("" | "false" | "0") => Ok(false),
        Some("true" | "1") => Ok(true),
        Some(other) => Err(invalid(name, other)),
    };

    let number = |name: &'static str| -> Result<Option<i64>, InvalidOption> {
        let Some(text) = query.get(name).filter(|text| !text.is_empty()) else { return Ok(None) };
        let number = text.parse::<i64>().ok().filter(|number| *number >= 0);
        number.map(Some).ok_or_else(|| invalid(name, text))
    };
    let since = match (number("sinceSeconds")?, query.get("sinceTime").filter(|text| !text.is_empty())) {
        (Some(seconds), _) => now.checked_sub(SignedDuration::from_secs(seconds)).ok(),
        (None, Some(text)) => Some(text.parse().map_err(|_| invalid("sinceTime", text))?),
        (None, None) => None,
    };
    // The runtime dates log lines by the uncorrected clock.
    let since = since.and_then(|since| since.checked_sub(component_base::clock::correction::offset()).ok());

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

    fn parse(query: &[(&str, &str)]) -> Result<(Options, bool), InvalidOption> {
        let query = query.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        options(&query, "2026-11-24T02:00:00Z".parse().expect("a time"))
    }

    #[test]
    fn crash_looping_container_serves_last_instance_as_current_and_previous() {
        let resolve = |status: serde_json::Value, previous: bool| {
            let status = json!({"containerStatuses": [status]});
            let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c"}]}, "status": status});
            instance(&serde_json::from_value(pod).expect("a pod"), "c", previous)
                .unwrap_or_else(|error| error.to_string())
        };
        let last = json!({"terminated": {"exitCode": 1, "containerID": "x://1"}});
        let crashed = json!({"name": "c", "state": {"waiting": {"reason": "CrashLoopBackOff"}}, "lastState": last});
        assert_eq!([false, true].map(|previous| resolve(crashed.clone(), previous)), ["x://1", "x://1"]);

        let runs = json!({"name": "c", "containerID": "x://2", "state": {"running": {}}, "lastState": last});
        assert_eq!([false, true].map(|previous| resolve(runs.clone(), previous)), ["x://2", "x://1"]);

        let waits = |reason: &str| json!({"name": "c", "state": {"waiting": {"reason": reason}}});
        let subject = "container \"c\" in pod \"p\"";
        assert_eq!(
            resolve(waits("ErrImagePull"), false),
            format!("{subject} is waiting to start: image can't be pulled")
        );
        assert_eq!(resolve(waits("PodInitializing"), false), format!("{subject} is waiting to start: PodInitializing"));
        assert_eq!(resolve(waits(""), true), format!("previous terminated {subject} not found"));
    }

    #[test]
    fn log_options_are_parsed_and_validated() {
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
