//! The health check of a new version: a startup probe, which costs nothing once it has passed.
//!
//! The kubelet keeps probing for an hour, so that a Pod outwaits a slow dependency after a reboot. A command gives up
//! much sooner, by counting the kubelet's Events. A Linux container may be slow to listen, so only its error responses count.

use std::{sync::Arc, time::Duration};

use api_client::retry::NoRetry;
use bytes::Bytes;
use component_base::errors::printable;
use component_helpers::event_annotations::HTTP_STATUS;
use http::{Request, Response, StatusCode, header::USER_AGENT};
use k8s_openapi::api::core::v1::{Event, Pod, Probe};
use kube::{Client, ResourceExt, client::Body};
use pod_annotations::STARTUP_REQUEST;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::{
    pods::{container, is_linux, is_running},
    workload::REVISION_LABEL,
};

/// The value of `health` that disables the check.
pub const NONE: &str = "none";
const FAILURE_THRESHOLD: i32 = 3600;
const TIMEOUT_SECONDS: u64 = 5;
/// The number of failures of one Pod that fails a rollout.
const FAILURES_MAX: i32 = 5;
const BODY_CHARS_MAX: usize = 300;

/// A Pod that keeps failing its health check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthFailure {
    /// `None` for the default check, `GET /`.
    path: Option<String>,
    /// The path through the API server's proxy.
    proxy_path: String,
    /// `None` if the latest probe got no response.
    status: Option<u16>,
    /// The kubelet's latest message.
    cause: String,
}

/// Returns the `startupProbe` for a health path. Without a path, it only connects.
pub fn startup_probe(path: Option<&str>, port_name: &str) -> Value {
    let mut probe =
        json!({"periodSeconds": 1, "timeoutSeconds": TIMEOUT_SECONDS, "failureThreshold": FAILURE_THRESHOLD});
    match path {
        Some(path) => probe["httpGet"] = json!({"path": path, "port": port_name}),
        None => probe["tcpSocket"] = json!({"port": port_name}),
    }
    probe
}

/// Whether `event` reports a failed probe. Until a container has started, that is its startup probe.
pub(super) fn is_probe_failure(event: &Event) -> bool {
    event.reason.as_deref() == Some("Unhealthy")
}

/// Describes the check that the Pod has yet to pass.
pub(super) fn describe_pending(pod: &Pod) -> Option<String> {
    let (probe, port) = pending_probe(pod)?;
    Some(match probe.http_get.as_ref().and_then(|get| get.path.as_ref()) {
        Some(path) => {
            format!("it has not answered GET {path} on port {port}; check `port` (--port), or raise --timeout")
        }
        None if requests_root(pod) => format!(
            "it has not answered GET / on port {port} with a status below 500; set `port` (--port), or `health` (--health) to \
             another path, or to \"{NONE}\" for an app that is no HTTP server"
        ),
        None => format!(
            "it does not listen on 0.0.0.0:{port}; set `port` (--port), or for an app that is no server, `health = \"{NONE}\"` \
             (--health {NONE})"
        ),
    })
}

fn requests_root(pod: &Pod) -> bool {
    pod.annotations().get(STARTUP_REQUEST.key).is_some_and(|value| value == "true")
}

/// Returns the startup probe and the port of a container that runs but has not started.
fn pending_probe(pod: &Pod) -> Option<(&Probe, i32)> {
    // The probe of another tool may be meant to fail for a while.
    pod.labels().get(REVISION_LABEL)?;

    let status = container(pod).filter(|status| is_running(pod) && status.started != Some(true))?;
    let spec = pod.spec.as_ref()?.containers.iter().find(|spec| spec.name == status.name)?;
    Some((spec.startup_probe.as_ref()?, spec.ports.as_ref()?.first()?.container_port))
}

/// Whether `event` reports a probe of a Linux container that may only be slow to listen.
pub(super) fn is_slow_start(event: &Event, pods: &[Arc<Pod>]) -> bool {
    let is_subject = |pod: &Arc<Pod>| is_linux(pod) && pod.metadata.uid == event.involved_object.uid;
    is_probe_failure(event) && http_status(event).is_none() && pods.iter().any(is_subject)
}

fn http_status(event: &Event) -> Option<u16> {
    event.annotations().get(HTTP_STATUS)?.parse().ok()
}

impl HealthFailure {
    /// `events` are the [failures of probes](is_probe_failure).
    pub(super) fn of(pod: &Pod, events: &[Arc<Event>]) -> Option<Self> {
        let (probe, port) = pending_probe(pod)?;
        let path = probe.http_get.as_ref().and_then(|get| get.path.clone());
        if path.is_none() && !requests_root(pod) {
            return None;
        }
        let started_at = &container(pod)?.state.as_ref()?.running.as_ref()?.started_at;

        let counts = |event: &&Arc<Event>| {
            let is_starting = http_status(event).is_none_or(|status| status == StatusCode::SERVICE_UNAVAILABLE);
            event.involved_object.uid == pod.metadata.uid
                && event.last_timestamp >= *started_at
                && !(is_starting && is_linux(pod))
        };
        let events = || events.iter().filter(counts);
        if events().map(|event| event.count.unwrap_or(1)).fold(0, i32::saturating_add) < FAILURES_MAX {
            return None;
        }

        let latest = events().max_by_key(|event| event.last_timestamp.clone())?;
        let proxy_path = proxy_path(pod, port, path.as_deref().unwrap_or("/"))?;
        Some(Self { path, proxy_path, status: http_status(latest), cause: latest.message.clone().unwrap_or_default() })
    }

    /// Describes the failure as a verb phrase. `body` may be empty.
    fn describe(&self, body: &str) -> String {
        let outcome = match self.status {
            Some(status) if body.is_empty() => format!("returned {status}"),
            Some(status) => format!("returned {status}: {body}"),
            None => format!("did not succeed: {}", self.cause),
        };
        let hint = match self.status {
            Some(401 | 403 | 404 | 405) => "; set `health` in coracle.toml (--health) to a path that returns 200",
            _ if self.path.is_none() => "; to check another path, set `health` in coracle.toml (--health)",
            _ => "",
        };
        let path = self.path.as_deref().unwrap_or("/");
        printable(&format!("failed its health check: GET {path} {outcome}{hint}"))
    }

    /// Like [`Self::describe`]. Events lack the body, so this repeats the request.
    pub async fn explain(&self, client: &Client) -> String {
        let mut body = String::new();
        if self.status.is_some()
            && let Ok(Some(response)) =
                timeout(Duration::from_secs(TIMEOUT_SECONDS), get(client, &self.proxy_path)).await
            && Some(response.status().as_u16()) == self.status
        {
            body = excerpt(response.body());
        }
        self.describe(&body)
    }
}

fn proxy_path(pod: &Pod, port: i32, path: &str) -> Option<String> {
    Some(format!("/api/v1/namespaces/{}/pods/{}:{port}/proxy{path}", pod.namespace()?, pod.name_any()))
}

async fn get(client: &Client, proxy_path: &str) -> Option<Response<Bytes>> {
    // The runtime does not count a request of this agent as traffic.
    let request = Request::get(proxy_path).header(USER_AGENT, "kube-probe/coracle").extension(NoRetry);
    let (head, body) = client.send(request.body(Body::empty()).ok()?).await.ok()?.into_parts();
    // The body of a success is not needed, and may be an endless stream.
    let body = if head.status.is_success() { Bytes::new() } else { body.collect_bytes().await.ok()? };
    Some(Response::from_parts(head, body))
}

/// Returns the start of a body as one line.
fn excerpt(body: &[u8]) -> String {
    let line = String::from_utf8_lossy(body).split_whitespace().collect::<Vec<_>>().join(" ");
    line.chars().take(BODY_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: &str = "2030-01-01T00:01:00Z";

    fn pod(probe: Value, is_started: bool) -> Arc<Pod> {
        let container = json!({"name": "shop", "ports": [{"containerPort": 8080}], "startupProbe": probe});
        let status = json!({"name": "shop", "started": is_started, "state": {"running": {"startedAt": NOW}}});
        let pod = json!({
            "metadata": {"name": "shop-1", "namespace": "default", "uid": "1", "labels": {REVISION_LABEL: "a"}},
            "spec": {"containers": [container]},
            "status": {"containerStatuses": [status]},
        });
        Arc::new(serde_json::from_value(pod).unwrap())
    }

    fn failure(pod: Arc<Pod>, status: &str, count: i32, time: &str) -> Option<String> {
        let event = json!({
            "metadata": {"annotations": {HTTP_STATUS: status}},
            "involvedObject": {"uid": "1"},
            "count": count,
            "lastTimestamp": time,
        });
        let event: Event = serde_json::from_value(event).unwrap();
        HealthFailure::of(&pod, &[Arc::new(event)]).map(|failure| failure.describe("no\u{1b}"))
    }

    fn starting() -> Arc<Pod> {
        pod(startup_probe(Some("/healthz"), "http"), false)
    }

    #[test]
    fn repeated_failures_are_described() {
        let expected = "failed its health check: GET /healthz returned 500: no\u{fffd}";
        assert_eq!(failure(starting(), "500", 5, NOW).as_deref(), Some(expected));
        assert!(failure(starting(), "404", 5, NOW).unwrap().contains("set `health`"));
    }

    #[test]
    fn transient_and_past_failures_are_ignored() {
        assert_eq!(failure(starting(), "500", 2, NOW), None);
        assert_eq!(failure(starting(), "500", 9, "2030-01-01T00:00:00Z"), None);
        assert_eq!(failure(pod(startup_probe(Some("/healthz"), "http"), true), "500", 9, NOW), None);
    }

    #[test]
    fn probe_of_another_tool_keeps_its_threshold() {
        let mut pod = starting();
        Arc::make_mut(&mut pod).metadata.labels = None;
        assert_eq!(failure(pod, "500", 9, NOW), None);
    }

    #[test]
    fn linux_container_fails_only_by_its_error_responses() {
        let mut pod = json!(*starting());
        pod["status"]["containerStatuses"][0]["user"] = json!({"linux": {"uid": 0, "gid": 0}});
        let linux = Arc::new(serde_json::from_value::<Pod>(pod).unwrap());

        let fails = ["", "503", "500"].map(|status| failure(linux.clone(), status, 20, NOW).is_some());
        assert_eq!(fails, [false, false, true]);
        assert!(failure(starting(), "", 5, NOW).is_some());
    }
}
