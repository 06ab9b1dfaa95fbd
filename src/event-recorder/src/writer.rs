//! The task that writes queued events to the API server.

use std::{borrow::Cow, sync::Arc};

use jiff::Timestamp;
use k8s_openapi::{
    api::core::v1::{Event, EventSource, ObjectReference},
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time},
};
use kube::{
    Api, Client,
    api::{Patch, PatchParams, PostParams},
};
use serde_json::json;
use tokio::sync::mpsc;

use crate::{
    Severity, Source,
    correlator::{CorrelatedEvent, Correlator, Occurrence},
};

/// The client and source shared by all events of one recorder.
pub(crate) struct Sink {
    pub client: Client,
    pub source: Source,
}

/// An event that has been recorded but not yet written.
pub(crate) struct PendingEvent {
    pub sink: Arc<Sink>,
    pub object: ObjectReference,
    pub severity: Severity,
    pub reason: Cow<'static, str>,
    pub message: String,
    pub at: Timestamp,
}

/// Writes events in order until all senders are dropped.
pub(crate) async fn run(mut queue: mpsc::Receiver<PendingEvent>) {
    let mut correlator = Correlator::default();
    while let Some(event) = queue.recv().await {
        let Some(correlated) = correlator.observe(&event.occurrence()) else { continue };
        if let Err(error) = event.write(&correlated).await {
            // Expected while a namespace is terminating or the API server is unreachable.
            tracing::debug!(%error, reason = &*event.reason, "failed to write event");
        }
    }
}

impl PendingEvent {
    /// Creates the Event on its first occurrence and patches it on later ones.
    async fn write(&self, correlated: &CorrelatedEvent) -> kube::Result<()> {
        let namespace = self.object.namespace.as_deref().unwrap_or("default");
        let api: Api<Event> = Api::namespaced(self.sink.client.clone(), namespace);

        if correlated.count > 1 {
            let patch =
                json!({"count": correlated.count, "lastTimestamp": Time(self.at), "message": correlated.message});
            match api.patch(&correlated.name, &PatchParams::default(), &Patch::Merge(&patch)).await {
                // The Event has expired. Re-create it with the current count.
                Err(kube::Error::Api(status)) if status.code == 404 => {}
                result => return result.map(drop),
            }
        }

        api.create(&PostParams::default(), &self.to_event(namespace, correlated)).await.map(drop)
    }

    fn occurrence(&self) -> Occurrence<'_> {
        fn or_empty(field: &Option<String>) -> &str {
            field.as_deref().unwrap_or_default()
        }

        let ObjectReference { api_version, kind, namespace, name, uid, field_path, .. } = &self.object;
        Occurrence {
            source: [self.sink.source.component, or_empty(&self.sink.source.host)],
            object: [api_version, kind, namespace, name, uid].map(or_empty),
            field_path: or_empty(field_path),
            severity: self.severity.as_str(),
            reason: &self.reason,
            message: &self.message,
            at: self.at,
        }
    }

    fn to_event(&self, namespace: &str, correlated: &CorrelatedEvent) -> Event {
        let Source { component, host } = &self.sink.source;
        Event {
            metadata: ObjectMeta {
                name: Some(correlated.name.clone()),
                namespace: Some(namespace.to_owned()),
                ..Default::default()
            },
            involved_object: self.object.clone(),
            reason: Some(self.reason.to_string()),
            message: Some(correlated.message.clone()),
            type_: Some(self.severity.as_str().to_owned()),
            count: Some(correlated.count),
            first_timestamp: Some(Time(correlated.first)),
            last_timestamp: Some(Time(self.at)),
            source: Some(EventSource { component: Some((*component).to_owned()), host: host.clone() }),
            reporting_component: Some((*component).to_owned()),
            reporting_instance: host.clone(),
            ..Default::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use component_base::clock::ManualClock;
    use http::{Method, Request, Response};
    use kube::client::Body;
    use serde_json::Value;

    use super::*;
    use crate::Broadcaster;

    /// Records the same event `times` times and returns the requests sent. Every PATCH gets `patch_code`.
    async fn requests(source: Source, times: usize, patch_code: u16) -> Vec<(Method, Value)> {
        let (sender, mut received) = mpsc::unbounded_channel();
        let server = tower::service_fn(move |request: Request<Body>| {
            let sender = sender.clone();
            async move {
                let method = request.method().clone();
                let code = if method == Method::PATCH { patch_code } else { 201 };
                let body = request.into_body().collect_bytes().await.expect("request body");
                sender.send((method, serde_json::from_slice(&body).expect("JSON body"))).expect("open channel");

                let body = match code {
                    404 => json!({"status": "Failure", "reason": "NotFound", "message": "not found", "code": 404}),
                    _ => json!({"metadata": {}, "involvedObject": {}}),
                };
                let response = Response::builder().status(code).body(Body::from(body.to_string().into_bytes()));
                Ok::<_, Infallible>(response.expect("valid response"))
            }
        });

        let (broadcaster, writer) = Broadcaster::new(Arc::new(ManualClock::new(Timestamp::UNIX_EPOCH)), 8);
        let recorder = broadcaster.recorder(Client::new(server, "default"), source);
        for _ in 0..times {
            let node = ObjectReference { name: Some("n".to_owned()), ..Default::default() };
            recorder.record(node, Severity::Warning, "Rebooted", "rebooted");
        }
        drop((broadcaster, recorder));
        writer.await;

        std::iter::from_fn(|| received.try_recv().ok()).collect()
    }

    fn summary(requests: &[(Method, Value)]) -> Vec<String> {
        requests.iter().map(|(method, body)| format!("{method} {}", body["count"])).collect()
    }

    const CONTROLLER: Source = Source { component: "node-controller", host: None };

    #[tokio::test]
    async fn host_is_reported_only_by_per_node_sources() {
        let (_, event) = &requests(Source { component: "kubelet", host: Some("n".to_owned()) }, 1, 200).await[0];
        assert_eq!(event["source"], json!({"component": "kubelet", "host": "n"}));
        assert_eq!([&event["reportingComponent"], &event["reportingInstance"]], ["kubelet", "n"]);

        let (_, event) = &requests(CONTROLLER, 1, 200).await[0];
        assert_eq!(event["source"], json!({"component": "node-controller"}));
        assert_eq!(event.get("reportingInstance"), None);
    }

    #[tokio::test]
    async fn repeated_event_is_patched() {
        assert_eq!(summary(&requests(CONTROLLER, 2, 200).await), ["POST 1", "PATCH 2"]);
    }

    #[tokio::test]
    async fn expired_event_is_recreated_with_its_count() {
        assert_eq!(summary(&requests(CONTROLLER, 2, 404).await), ["POST 1", "PATCH 2", "POST 2"]);
    }
}
