//! The health check of a new version: a startup probe, which costs nothing once it has passed.
//!
//! The kubelet keeps probing for an hour, so that a Pod outwaits a slow dependency after a reboot. A command gives up
//! much sooner, by counting the kubelet's Events.

use std::{sync::Arc, time::Duration};

use http::{Request, header::USER_AGENT};
use k8s_openapi::api::core::v1::{Event, Pod};
use kube::{Client, ResourceExt, client::Body};
use serde_json::{Value, json};

use super::rollout::container;
use crate::{output::printable, retry::NoRetry};

/// Also identifies the probe. That of another tool may be meant to fail for a while.
const FAILURE_THRESHOLD: i32 = 3600;
const TIMEOUT_SECONDS: u64 = 5;
/// The number of failures of one Pod that fails a rollout.
const FAILURES_MAX: i32 = 5;
const BODY_CHARS_MAX: usize = 300;
/// Parts of the kubelet's messages, which are those of Kubernetes.
const FAILURE_PREFIX: &str = "Startup probe failed: ";
const STATUS_PREFIX: &str = "HTTP probe failed with statuscode: ";

/// A Pod that keeps failing its health check.
pub struct HealthFailure {
    path: String,
    /// The path through the API server's proxy.
    proxy_path: String,
    /// The kubelet's latest error.
    cause: String,
}

/// Returns the `startupProbe` for a health path.
pub fn startup_probe(path: &str, port_name: &str) -> Value {
    json!({
        "httpGet": {"path": path, "port": port_name},
        "periodSeconds": 1,
        "timeoutSeconds": TIMEOUT_SECONDS,
        "failureThreshold": FAILURE_THRESHOLD,
    })
}

/// Returns the error if `event` reports a failed startup probe.
pub fn probe_error(event: &Event) -> Option<&str> {
    Some(event.message.as_deref()?.split_once(FAILURE_PREFIX)?.1)
}

impl HealthFailure {
    /// Returns the failure of the first of `pods` that has one.
    pub fn find(pods: &[Arc<Pod>], events: &[&Event]) -> Option<Self> {
        pods.iter().find_map(|pod| Self::of(pod, events))
    }

    fn of(pod: &Pod, events: &[&Event]) -> Option<Self> {
        let status = container(pod).filter(|status| status.started != Some(true))?;
        let started_at = &status.state.as_ref()?.running.as_ref()?.started_at;
        let spec = pod.spec.as_ref()?.containers.iter().find(|spec| spec.name == status.name)?;
        let probe = spec.startup_probe.as_ref().filter(|probe| probe.failure_threshold == Some(FAILURE_THRESHOLD))?;

        let is_relevant = |event: &&Event| {
            event.involved_object.uid == pod.metadata.uid
                && event.last_timestamp >= *started_at
                && probe_error(event).is_some()
        };
        let events = || events.iter().copied().filter(is_relevant);
        if events().map(|event| event.count.unwrap_or(1)).fold(0, i32::saturating_add) < FAILURES_MAX {
            return None;
        }

        let cause = probe_error(events().max_by_key(|event| event.last_timestamp.clone())?)?.to_owned();
        let path = probe.http_get.as_ref()?.path.clone()?;
        let port = spec.ports.as_ref()?.first()?.container_port;
        let proxy_path = format!("/api/v1/namespaces/{}/pods/{}:{port}/proxy{path}", pod.namespace()?, pod.name_any());
        Some(Self { path, proxy_path, cause })
    }

    /// Describes the failure as a verb phrase. `body` may be empty.
    pub fn describe(&self, body: &str) -> String {
        let outcome = match self.status() {
            Some(status) if body.is_empty() => format!("returned {status}"),
            Some(status) => format!("returned {status}: {body}"),
            None => format!("got no response: {}", self.cause),
        };
        let hint = match self.status() {
            Some(401 | 403 | 404 | 405) => "; set `health` in coracle.toml (--health) to a path that returns 200",
            _ => "",
        };
        printable(&format!("failed its health check: GET {} {outcome}{hint}", self.path))
    }

    /// Like [`Self::describe`]. Events lack the body, so this repeats the request.
    pub async fn explain(&self, client: &Client) -> String {
        let body = tokio::time::timeout(Duration::from_secs(TIMEOUT_SECONDS), self.fetch_body(client)).await;
        self.describe(&body.ok().flatten().unwrap_or_default())
    }

    /// Returns the start of the body as one line, if the response has the same status.
    async fn fetch_body(&self, client: &Client) -> Option<String> {
        let status = self.status()?;
        // The runtime does not count a request of this agent as traffic.
        let request = Request::get(&self.proxy_path).header(USER_AGENT, "kube-probe/coracle").extension(NoRetry);
        let request = request.body(Body::empty()).ok()?;
        let response = client.send(request).await.ok().filter(|response| response.status().as_u16() == status)?;

        let body = response.into_body().collect_bytes().await.ok()?;
        let line = String::from_utf8_lossy(&body).split_whitespace().collect::<Vec<_>>().join(" ");
        Some(line.chars().take(BODY_CHARS_MAX).collect())
    }

    fn status(&self) -> Option<u16> {
        self.cause.strip_prefix(STATUS_PREFIX)?.parse().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: &str = "2030-01-01T00:01:00Z";

    fn pod(probe: Value, is_started: bool) -> Arc<Pod> {
        let container = json!({"name": "shop", "ports": [{"containerPort": 8080}], "startupProbe": probe});
        let status = json!({"name": "shop", "started": is_started, "state": {"running": {"startedAt": NOW}}});
        let pod = json!({
            "metadata": {"name": "shop-1", "namespace": "default", "uid": "1"},
            "spec": {"containers": [container]},
            "status": {"containerStatuses": [status]},
        });
        Arc::new(serde_json::from_value(pod).unwrap())
    }

    fn failure(pod: Arc<Pod>, status: u16, count: i32, time: &str) -> Option<String> {
        let event = json!({
            "metadata": {},
            "involvedObject": {"uid": "1"},
            "message": format!("Startup probe failed: HTTP probe failed with statuscode: {status}"),
            "count": count,
            "lastTimestamp": time,
        });
        let event: Event = serde_json::from_value(event).unwrap();
        HealthFailure::find(&[pod], &[&event]).map(|failure| failure.describe("no\u{1b}"))
    }

    fn starting() -> Arc<Pod> {
        pod(startup_probe("/healthz", "http"), false)
    }

    #[test]
    fn repeated_failures_are_described() {
        let expected = "failed its health check: GET /healthz returned 500: no\u{fffd}";
        assert_eq!(failure(starting(), 500, 5, NOW).as_deref(), Some(expected));
        assert!(failure(starting(), 404, 5, NOW).unwrap().contains("set `health`"));
    }

    #[test]
    fn transient_and_past_failures_are_ignored() {
        assert_eq!(failure(starting(), 500, 2, NOW), None);
        assert_eq!(failure(starting(), 500, 9, "2030-01-01T00:00:00Z"), None);
        assert_eq!(failure(pod(startup_probe("/healthz", "http"), true), 500, 9, NOW), None);
    }

    #[test]
    fn probe_of_another_tool_keeps_its_threshold() {
        let probe = json!({"httpGet": {"path": "/", "port": 8080}, "failureThreshold": 30});
        assert_eq!(failure(pod(probe, false), 500, 9, NOW), None);
    }
}
