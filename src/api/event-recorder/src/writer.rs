//! The task that writes queued events to the API server.

use std::{borrow::Cow, sync::Arc, time::Duration};

use futures::future::join_all;
use jiff::Timestamp;
use k8s_openapi::{
    api::core::v1::{Event, EventSeries, EventSource, ObjectReference},
    apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta, Time},
};
use kube::{
    Client, Resource,
    api::{Patch, PatchParams, PostParams},
    core::Request,
};
use serde_json::json;
use tokio::{sync::mpsc, time::Instant};

use crate::{
    Annotation, QUEUE_CAPACITY, Severity, Source,
    correlator::{CorrelatedEvent, Correlator, Occurrence},
};

/// Maximum number of concurrent writes. The store's group commit gives them a shared replication round and sync.
const BATCH_SIZE: usize = 32;
/// The delay of the first write after a pause. The operation that an event describes is usually still running, and needs the CPU more.
const INITIAL_DELAY: Duration = Duration::from_millis(20);
/// The pause after a batch while events arrive faster than they are written.
const BURST_PAUSE: Duration = Duration::from_millis(400);
/// The age of a backlog from which it is written without pauses.
const BURST_DURATION_MAX: Duration = Duration::from_secs(30);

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
    pub action: Option<&'static str>,
    pub annotation: Option<Annotation>,
    pub message: String,
    pub at: Timestamp,
}

/// Writes events until all senders are dropped. Occurrences of the same Event are written in order.
pub(crate) async fn run(mut queue: mpsc::Receiver<PendingEvent>) {
    let mut correlator = Correlator::default();
    let mut batch: Vec<(PendingEvent, CorrelatedEvent)> = Vec::new();

    while let Some(first) = queue.recv().await {
        tokio::time::sleep(INITIAL_DELAY).await;

        let mut next = Some(first);
        let mut backlog = Backlog { since: Instant::now(), length: usize::MAX };
        while let Some(event) = next {
            if let Some(correlated) = correlator.observe(&event.occurrence()) {
                if batch.len() == BATCH_SIZE || batch.iter().any(|(_, other)| other.name == correlated.name) {
                    write_batch(&mut batch).await;
                    backlog.yield_to_burst(queue.len()).await;
                }
                batch.push((event, correlated));
            }
            next = queue.try_recv().ok();
        }
        write_batch(&mut batch).await;
    }
}

/// The queue, from the time at which it was last empty.
struct Backlog {
    since: Instant,
    /// The length after the previous batch.
    length: usize,
}

impl Backlog {
    /// Pauses if the queue has grown since the last call, which leaves the CPU to the work that causes the events.
    async fn yield_to_burst(&mut self, length: usize) {
        let has_grown = length > std::mem::replace(&mut self.length, length);
        if has_grown && length < QUEUE_CAPACITY / 2 && self.since.elapsed() < BURST_DURATION_MAX {
            tokio::time::sleep(BURST_PAUSE).await;
        }
    }
}

async fn write_batch(batch: &mut Vec<(PendingEvent, CorrelatedEvent)>) {
    join_all(batch.drain(..).map(|(event, correlated)| async move {
        if let Err(error) = event.write(&correlated).await {
            // Expected while a namespace is terminating or the API server is unreachable.
            tracing::debug!(%error, reason = &*event.reason, "failed to write event");
        }
    }))
    .await;
}

impl PendingEvent {
    /// Creates the Event on its first occurrence and patches it on later ones.
    async fn write(&self, correlated: &CorrelatedEvent) -> kube::Result<()> {
        let namespace = self.object.namespace.as_deref().unwrap_or("default");
        let events = Request::new(Event::url_path(&(), Some(namespace)));

        if correlated.count > 1 {
            let patch = match self.action {
                Some(_) => json!({"series": self.series(correlated), "message": correlated.message}),
                None => {
                    json!({"count": correlated.count, "lastTimestamp": Time(self.at), "message": correlated.message})
                }
            };
            let request = events.patch(&correlated.name, &PatchParams::default(), &Patch::Merge(&patch));
            match self.sink.client.request_text(request.map_err(kube::Error::BuildRequest)?).await {
                // The Event has expired. Re-create it with the current count.
                Err(kube::Error::Api(status)) if status.code == 404 => {}
                result => return result.map(drop),
            }
        }

        let body = serde_json::to_vec(&self.to_event(namespace, correlated)).map_err(kube::Error::SerdeError)?;
        let request = events.create(&PostParams::default(), body).map_err(kube::Error::BuildRequest)?;
        self.sink.client.request_text(request).await.map(drop)
    }

    fn series(&self, correlated: &CorrelatedEvent) -> Option<EventSeries> {
        let series = EventSeries { count: Some(correlated.count), last_observed_time: Some(MicroTime(self.at)) };
        (correlated.count > 1).then_some(series)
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
        let event = Event {
            metadata: ObjectMeta {
                name: Some(correlated.name.clone()),
                namespace: Some(namespace.to_owned()),
                annotations: self.annotation.map(|(key, value)| [(key.to_owned(), value.to_string())].into()),
                ..Default::default()
            },
            involved_object: self.object.clone(),
            reason: Some(self.reason.to_string()),
            message: Some(correlated.message.clone()),
            type_: Some(self.severity.as_str().to_owned()),
            reporting_component: Some((*component).to_owned()),
            ..Default::default()
        };

        match self.action {
            Some(action) => Event {
                action: Some(action.to_owned()),
                event_time: Some(MicroTime(correlated.first)),
                series: self.series(correlated),
                reporting_instance: Some(host.as_deref().unwrap_or(component).to_owned()),
                ..event
            },
            None => Event {
                count: Some(correlated.count),
                first_timestamp: Some(Time(correlated.first)),
                last_timestamp: Some(Time(self.at)),
                source: Some(EventSource { component: Some((*component).to_owned()), host: host.clone() }),
                reporting_instance: host.clone(),
                ..event
            },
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
    use crate::{Broadcaster, Recorder};

    fn node(name: &str) -> ObjectReference {
        ObjectReference { name: Some(name.to_owned()), ..Default::default() }
    }

    /// Records the same event `times` times and returns the requests sent.
    async fn requests(source: Source, times: usize, patch_code: u16) -> Vec<(Method, Value)> {
        let record = |recorder: &Recorder| recorder.record(node("n"), Severity::Warning, "Rebooted", "rebooted");
        requests_of(source, patch_code, |recorder| (0..times).for_each(|_| record(recorder))).await
    }

    /// Returns the requests for the events that `record` records. Every PATCH gets `patch_code`.
    async fn requests_of(source: Source, patch_code: u16, record: impl FnOnce(&Recorder)) -> Vec<(Method, Value)> {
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

        let (broadcaster, writer) = Broadcaster::new(Arc::new(ManualClock::new(Timestamp::UNIX_EPOCH)));
        let recorder = broadcaster.recorder(Client::new(server, "default"), source);
        record(&recorder);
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
    async fn repeated_event_with_an_action_becomes_a_series() {
        let record = |recorder: &Recorder| {
            recorder.record_action(node("n"), Severity::Warning, "FailedScheduling", "Scheduling", "full".to_owned());
        };
        let requests = requests_of(CONTROLLER, 200, |recorder| (0..2).for_each(|_| record(recorder))).await;

        let [(_, created), (_, patch)] = requests.as_slice() else { panic!("{requests:?}") };
        assert_eq!([&created["action"], &created["eventTime"]], ["Scheduling", "1970-01-01T00:00:00.000000Z"]);
        assert_eq!((created.get("count"), created.get("series")), (None, None));
        assert_eq!(patch["series"]["count"], 2);
    }

    #[tokio::test]
    async fn burst_of_events_is_written_completely() {
        let record = |recorder: &Recorder| {
            (0..10_000).for_each(|index| recorder.record(node(&index.to_string()), Severity::Normal, "Started", ""));
        };
        assert_eq!(requests_of(CONTROLLER, 200, record).await.len(), 10_000);
    }

    #[tokio::test(start_paused = true)]
    async fn events_that_are_recorded_together_are_written_in_one_round_trip_per_batch() {
        const ROUND_TRIP: Duration = Duration::from_secs(1);

        for (events, round_trips) in [(3, 1), (BATCH_SIZE, 1), (10 * BATCH_SIZE, 10)] {
            let server = tower::service_fn(|_: Request<Body>| async {
                tokio::time::sleep(ROUND_TRIP).await;
                Ok::<_, Infallible>(Response::new(Body::empty()))
            });
            let (broadcaster, writer) = Broadcaster::new(Arc::new(ManualClock::new(Timestamp::UNIX_EPOCH)));
            let recorder = broadcaster.recorder(Client::new(server, "default"), CONTROLLER);
            (0..events).for_each(|index| recorder.record(node(&index.to_string()), Severity::Normal, "Started", ""));
            drop((broadcaster, recorder));

            let started = Instant::now();
            writer.await;
            assert_eq!(started.elapsed().as_secs(), round_trips, "{events} events");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_growing_backlog_pauses_the_writer_and_only_within_limits() {
        let mut backlog = Backlog { since: Instant::now(), length: 10 };
        let mut pauses = async |length| {
            let started = Instant::now();
            backlog.yield_to_burst(length).await;
            !started.elapsed().is_zero()
        };

        assert!(pauses(20).await);
        assert!(!pauses(15).await);
        assert!(!pauses(QUEUE_CAPACITY / 2).await);
        assert!(!pauses(10).await);
        tokio::time::sleep(BURST_DURATION_MAX).await;
        assert!(!pauses(20).await);
    }

    #[tokio::test]
    async fn expired_event_is_recreated_with_its_count() {
        assert_eq!(summary(&requests(CONTROLLER, 2, 404).await), ["POST 1", "PATCH 2", "POST 2"]);
    }
}
