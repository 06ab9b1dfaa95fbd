//! Batches telemetry and sends it to a collector.
//!
//! The queues hold encoded messages, because the concatenation of protobuf messages is their merge. A collector that is slow or
//! down therefore costs a fixed amount of memory, and never delays a request: data that does not fit is dropped.

use std::{io, mem, sync::Arc, time::Duration};

use bytes::{BufMut, Bytes};
use component_base::{Backoff, SharedClock, SharedEntropy};
use futures::future::BoxFuture;
use http::{HeaderValue, Method, Request, Response, header::CONTENT_TYPE};
use parking_lot::Mutex;
use prost::Message;
use tokio::{
    runtime::Handle,
    sync::{Notify, watch},
    time::timeout,
};

use crate::{
    Config, Protocol, attribute,
    config::{Endpoint, Signal},
    otlp::{
        common::v1::any_value::Value,
        logs::v1::{LogsData, ResourceLogs},
        metrics::v1::{MetricsData, ResourceMetrics},
        resource::v1::Resource,
        trace::v1::{ResourceSpans, ScopeSpans},
    },
};

const QUEUE_BYTES_MAX: usize = 1 << 20;
/// A queue of this size is exported without further delay.
const BATCH_BYTES: usize = 128 << 10;
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
const RETRIES_MAX: u32 = 5;
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(16));
/// A batch is dropped if the collector requests a longer delay.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);
/// The transient failures in OTLP's specification.
const RETRYABLE_HTTP_STATUSES: [u16; 4] = [429, 502, 503, 504];
const RETRYABLE_GRPC_STATUSES: [&str; 6] = ["1", "4", "10", "11", "14", "15"];
/// The field number of `ExportTraceServiceRequest.resource_spans`.
const RESOURCE_SPANS_FIELD: u32 = 1;

/// A tracer's access to its collector and its log.
pub trait Transport: Send + Sync + 'static {
    /// Sends a request, with HTTP/2 if it is for gRPC. The response's headers include its trailers.
    fn send(&self, request: Request<Bytes>) -> BoxFuture<'_, io::Result<Response<Bytes>>>;

    /// Reports a failed export or a full queue. It is not called again until an export has succeeded.
    fn report(&self, problem: &str);
}

/// The exporter of one service.
pub struct Tracer {
    pub(crate) config: Config,
    transport: Box<dyn Transport>,
    executor: Handle,
    clock: SharedClock,
    entropy: SharedEntropy,
    queues: Mutex<Queues>,
    batch_is_full: Notify,
    /// Set while a flush waits for earlier exports, which then make their last attempt.
    is_flush_waiting: watch::Sender<bool>,
    /// Locked during an export.
    has_reported: tokio::sync::Mutex<bool>,
}

#[derive(Default)]
struct Queues {
    /// Indexed by [`Signal`]. The one for traces is a `ResourceSpans` without its resource, and the others are requests.
    encoded: [Vec<u8>; 3],
    is_export_scheduled: bool,
    has_overflowed: bool,
}

#[derive(Debug, thiserror::Error)]
enum ExportError {
    #[error(transparent)]
    Connection(#[from] io::Error),
    #[error("{status}")]
    Transient { status: String, retry_after: Option<Duration> },
    #[error("{0}")]
    Permanent(String),
}

impl Tracer {
    /// Creates a tracer whose exports run on `executor`.
    pub fn new(
        config: Config,
        transport: impl Transport,
        executor: Handle,
        clock: SharedClock,
        entropy: SharedEntropy,
    ) -> Arc<Self> {
        Arc::new(Self {
            config,
            transport: Box::new(transport),
            executor,
            clock,
            entropy,
            queues: Mutex::default(),
            batch_is_full: Notify::new(),
            is_flush_waiting: watch::Sender::new(false),
            has_reported: Default::default(),
        })
    }

    /// Returns the Unix time in nanoseconds.
    pub(crate) fn now(&self) -> u64 {
        self.clock.now().as_nanosecond().try_into().unwrap_or(0)
    }

    pub(crate) fn new_id<const N: usize>(&self) -> [u8; N] {
        let mut id = [0; N];
        self.entropy.fill(&mut id);
        id
    }

    /// Returns the attributes of the service.
    pub fn resource(&self) -> Resource {
        let attributes =
            self.config.resource.iter().map(|(key, value)| attribute(key, Value::StringValue(value.clone())));
        Resource { attributes: attributes.collect(), ..Resource::default() }
    }

    /// Queues finished spans.
    pub fn export_spans(self: &Arc<Self>, spans: ScopeSpans) {
        self.enqueue(Signal::Traces, &ResourceSpans { scope_spans: vec![spans], ..ResourceSpans::default() });
    }

    /// Queues metrics.
    pub fn export_metrics(self: &Arc<Self>, metrics: ResourceMetrics) {
        self.enqueue(Signal::Metrics, &MetricsData { resource_metrics: vec![metrics] });
    }

    /// Queues log records.
    pub fn export_logs(self: &Arc<Self>, logs: ResourceLogs) {
        self.enqueue(Signal::Logs, &LogsData { resource_logs: vec![logs] });
    }

    fn enqueue(self: &Arc<Self>, signal: Signal, message: &impl Message) {
        if self.config.endpoints[signal as usize].is_none() {
            return;
        }

        let queues = &mut *self.queues.lock();
        let queue = &mut queues.encoded[signal as usize];
        if queue.len() + message.encoded_len() > QUEUE_BYTES_MAX {
            queues.has_overflowed = true;
        } else {
            message.encode(queue).expect("a vector grows");
        }
        if queue.len() >= BATCH_BYTES {
            self.batch_is_full.notify_one();
        }

        if !mem::replace(&mut queues.is_export_scheduled, true) {
            let tracer = self.clone();
            self.executor.spawn(async move {
                let _ = timeout(tracer.config.delay, tracer.batch_is_full.notified()).await;
                tracer.export(false).await;
            });
        }
    }

    /// Exports everything that is queued, before an exit. It does not wait for a collector that is down.
    pub async fn flush(&self) {
        self.is_flush_waiting.send_replace(true);
        self.export(true).await;
    }

    async fn export(&self, is_exiting: bool) {
        let mut has_reported = self.has_reported.lock().await;
        if is_exiting {
            self.is_flush_waiting.send_replace(false);
        }
        let queues = mem::take(&mut *self.queues.lock());
        let mut has_problem = false;
        // A failure is reported before its retries, which an exit may cancel.
        let mut report = |problem: &str| {
            has_problem = true;
            if !mem::replace(&mut *has_reported, true) {
                self.transport.report(problem);
            }
        };
        if queues.has_overflowed {
            report("dropped telemetry, because the export queue was full");
        }

        for (signal, mut body) in Signal::ALL.into_iter().zip(queues.encoded).filter(|(_, body)| !body.is_empty()) {
            let Some(endpoint) = &self.config.endpoints[signal as usize] else { continue };
            if signal == Signal::Traces {
                let mut spans = mem::take(&mut body);
                spans.extend(
                    ResourceSpans { resource: Some(self.resource()), ..ResourceSpans::default() }.encode_to_vec(),
                );
                prost::encoding::bytes::encode(RESOURCE_SPANS_FIELD, &spans, &mut body);
            }

            let body = Bytes::from(body);
            let mut backoff = BACKOFF;
            while let Err(error) = self.send(endpoint, &body).await {
                let is_flush_waiting = *self.is_flush_waiting.borrow();
                let delay = match &error {
                    _ if is_flush_waiting => None,
                    ExportError::Connection(_) if !is_exiting => Some(backoff.next_delay()),
                    ExportError::Transient { retry_after, .. } => {
                        Some(backoff.next_delay().max(retry_after.unwrap_or_default()))
                    }
                    ExportError::Connection(_) | ExportError::Permanent(_) => None,
                };
                let delay = delay.filter(|&delay| delay <= RETRY_AFTER_MAX && backoff.failures() <= RETRIES_MAX);

                let host = endpoint.uri.host().unwrap_or_default();
                let outcome = if delay.is_some() { "; retrying" } else { "" };
                report(&format!("failed to export telemetry to {host}: {error}{outcome}"));
                let Some(delay) = delay else { break };
                let _ = timeout(delay, self.is_flush_waiting.subscribe().wait_for(|is_waiting| *is_waiting)).await;
            }
        }
        *has_reported = has_problem;
    }

    async fn send(&self, endpoint: &Endpoint, message: &Bytes) -> Result<(), ExportError> {
        let (content_type, body) = match endpoint.protocol {
            Protocol::Http => ("application/x-protobuf", message.clone()),
            Protocol::Grpc => {
                let mut frame = vec![0];
                frame.put_u32(message.len() as u32);
                frame.extend_from_slice(message);
                ("application/grpc", Bytes::from(frame))
            }
        };
        let mut request = Request::new(body);
        *request.method_mut() = Method::POST;
        *request.uri_mut() = endpoint.uri.clone();
        *request.headers_mut() = endpoint.headers.clone();
        request
            .headers_mut()
            .try_insert(CONTENT_TYPE, HeaderValue::from_static(content_type))
            .map_err(io::Error::other)?;

        let response = timeout(EXPORT_TIMEOUT, self.transport.send(request)).await.map_err(io::Error::from)??;
        let header = |name: &str| response.headers().get(name).map(|value| value.to_str().unwrap_or_default());
        let (status, is_transient) = match header("grpc-status").filter(|&code| code != "0") {
            Some(code) => (format!("gRPC status {code:?}"), RETRYABLE_GRPC_STATUSES.contains(&code)),
            None if response.status().is_success() => return Ok(()),
            None => {
                (format!("status {}", response.status()), RETRYABLE_HTTP_STATUSES.contains(&response.status().as_u16()))
            }
        };

        let retry_after = net_utils::retry_after::seconds(response.headers());
        Err(if is_transient { ExportError::Transient { status, retry_after } } else { ExportError::Permanent(status) })
    }
}
