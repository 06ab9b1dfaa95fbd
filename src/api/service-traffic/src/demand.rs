//! The Event by which a node reports that clients are waiting for a Service.
//!
//! Any API server accepts an Event, the leader's watch receives it, and a node needs no further permission. All nodes
//! overwrite one Event per Service, so a signal is a single request and leaves a single object.
//!
//! A proxy signals demand when it holds a connection, or receives a copy of a dropped SYN over NFLOG.

use std::time::Duration;

use component_base::SharedClock;
use futures::{StreamExt, stream};
use k8s_openapi::{
    api::core::v1::{Event, EventSource, ObjectReference},
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time},
};
use kube::{Api, Client, api::PostParams};
use tokio::{sync::mpsc, time::timeout};

use crate::ServiceName;

/// The Event's `reason`.
pub const REASON: &str = "NeedPods";

const CONCURRENCY: usize = 16;
/// A failed request is not retried, because waiting clients repeat their signal.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Records an Event for each signal, until the [`Registry`](crate::Registry) is dropped.
pub async fn record_events(mut signals: mpsc::Receiver<ServiceName>, client: Client, node: String, clock: SharedClock) {
    // The sequence number makes a signal differ from the previous one within the same second, since watches omit no-op
    // updates.
    let sequence = stream::iter((1..i32::MAX).cycle());
    let signals = stream::poll_fn(move |context| signals.poll_recv(context)).zip(sequence);

    let record = |(service, sequence): (ServiceName, i32)| {
        let api = Api::<Event>::namespaced(client.clone(), &service.namespace);
        let event = event(&service, &node, sequence, Time(clock.now()));
        async move {
            let name = event.metadata.name.as_deref().unwrap_or_default();
            match timeout(REQUEST_TIMEOUT, api.replace(name, &PostParams::default(), &event)).await {
                Ok(Ok(_)) => {}
                Ok(Err(error)) => tracing::warn!(%service, %error, "failed to signal demand"),
                Err(_) => tracing::warn!(%service, "failed to signal demand: the API server did not respond"),
            }
        }
    };
    signals.for_each_concurrent(CONCURRENCY, record).await;
}

/// The Service that a demand Event is about.
pub fn service_of(event: &Event) -> Option<ServiceName> {
    let object = Some(&event.involved_object).filter(|object| object.kind.as_deref() == Some("Service"))?;
    // Authorization covers only the Event's own namespace.
    Some(ServiceName { namespace: event.metadata.namespace.clone()?, name: object.name.clone()? })
}

fn event(service: &ServiceName, node: &str, sequence: i32, now: Time) -> Event {
    let namespace = Some(service.namespace.clone());
    Event {
        metadata: ObjectMeta {
            name: Some(format!("{}.need-pods", service.name)),
            namespace: namespace.clone(),
            annotations: Some([("coracle.dev/sequence".to_owned(), sequence.to_string())].into()),
            ..ObjectMeta::default()
        },
        involved_object: ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("Service".to_owned()),
            namespace,
            name: Some(service.name.clone()),
            ..ObjectReference::default()
        },
        type_: Some("Normal".to_owned()),
        reason: Some(REASON.to_owned()),
        message: Some("A client is waiting for a ready endpoint".to_owned()),
        source: Some(EventSource { component: Some("kube-proxy".to_owned()), host: Some(node.to_owned()) }),
        count: Some(1),
        first_timestamp: Some(now.clone()),
        last_timestamp: Some(now),
        ..Event::default()
    }
}
