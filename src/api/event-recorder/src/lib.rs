//! Records `core/v1` Events, like client-go's `tools/record`.
//!
//! Recording never blocks. A [`Recorder`] puts the event in its [`Broadcaster`]'s bounded queue, or drops and logs it
//! if the queue is full. A single writer task passes each event through the correlator, which deduplicates, aggregates
//! and rate-limits, and then creates or patches the Event object. Failed writes are not retried.
//!
//! The writer has few requests in flight and slows down while its queue grows, so during a burst of Pod starts the events wait and the
//! Pods do not.

#![forbid(unsafe_code)]

mod correlator;
mod writer;

use std::{borrow::Cow, fmt, sync::Arc};

use component_base::SharedClock;
use k8s_openapi::api::core::v1::ObjectReference;
use kube::{Client, Resource};
use tokio::sync::mpsc;

use crate::writer::{PendingEvent, Sink};

/// Maximum number of unwritten events: those of 30,000 Pods that start at once. A queued event takes about 500 bytes.
const QUEUE_CAPACITY: usize = 100_000;
/// Maximum length of an event message, in characters.
const MAX_MESSAGE_CHARS: usize = 1_024;

/// The key and the value of an Event's annotation.
pub type Annotation = (&'static str, u64);

/// The `type` field of an Event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Severity {
    /// Part of normal operation.
    Normal,
    /// A problem that may need attention.
    Warning,
}

impl Severity {
    /// Returns the value used in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Normal => "Normal",
            Self::Warning => "Warning",
        }
    }
}

/// The component that reports an event.
#[derive(Debug, Clone)]
pub struct Source {
    /// Written to `source.component` and `reportingComponent`.
    pub component: &'static str,
    /// The node name of a per-node component. Written to `source.host` and `reportingInstance`.
    pub host: Option<String>,
}

/// Creates [`Recorder`]s that share one queue, correlator and writer task.
#[derive(Debug, Clone)]
pub struct Broadcaster {
    queue: mpsc::Sender<PendingEvent>,
    clock: SharedClock,
}

impl Broadcaster {
    /// Returns a broadcaster and the writer future, which the caller must spawn.
    ///
    /// The writer finishes once the broadcaster and all its recorders are dropped and the queue is empty.
    pub fn new(clock: SharedClock) -> (Self, impl Future<Output = ()> + Send + use<>) {
        let (queue, receiver) = mpsc::channel(QUEUE_CAPACITY);
        (Self { queue, clock }, writer::run(receiver))
    }

    /// Returns a recorder whose events name `source` and are written with the credentials of `client`.
    pub fn recorder(&self, client: Client, source: Source) -> Recorder {
        Recorder { broadcaster: self.clone(), sink: Arc::new(Sink { client, source }) }
    }
}

/// Records events for one component. Cheap to clone.
#[derive(Clone)]
pub struct Recorder {
    broadcaster: Broadcaster,
    sink: Arc<Sink>,
}

impl Recorder {
    /// Records an event about the object that `object` refers to. A long message is truncated.
    pub fn record(
        &self,
        object: ObjectReference,
        severity: Severity,
        reason: impl Into<Cow<'static, str>>,
        message: impl Into<String>,
    ) {
        self.record_annotated(object, severity, reason.into(), message.into(), None);
    }

    /// Like [`Self::record`]. Occurrences with the same message must have the same annotation.
    pub fn record_annotated(
        &self,
        object: ObjectReference,
        severity: Severity,
        reason: Cow<'static, str>,
        message: String,
        annotation: Option<Annotation>,
    ) {
        self.enqueue(object, severity, reason, None, message, annotation);
    }

    /// Records an event in the form of the `events.k8s.io` API, which has an `action`, an `eventTime` and a `series`.
    pub fn record_action(
        &self,
        object: ObjectReference,
        severity: Severity,
        reason: &'static str,
        action: &'static str,
        message: String,
    ) {
        self.enqueue(object, severity, reason.into(), Some(action), message, None);
    }

    fn enqueue(
        &self,
        object: ObjectReference,
        severity: Severity,
        reason: Cow<'static, str>,
        action: Option<&'static str>,
        message: String,
        annotation: Option<Annotation>,
    ) {
        let event = PendingEvent {
            sink: self.sink.clone(),
            object,
            severity,
            reason,
            action,
            annotation,
            message: truncate_message(message),
            at: self.broadcaster.clock.now(),
        };
        if let Err(error) = self.broadcaster.queue.try_send(event) {
            tracing::warn!(%error, "failed to queue event; dropping it");
        }
    }

    /// Records an event about a typed object.
    pub fn event<K>(&self, object: &K, severity: Severity, reason: &'static str, message: impl Into<String>)
    where
        K: Resource<DynamicType = ()>,
    {
        self.record(object_reference(object), severity, reason, message);
    }

    /// Records a `Normal` event about a typed object.
    pub fn normal<K>(&self, object: &K, reason: &'static str, message: impl Into<String>)
    where
        K: Resource<DynamicType = ()>,
    {
        self.event(object, Severity::Normal, reason, message);
    }

    /// Records a `Warning` event about a typed object.
    pub fn warning<K>(&self, object: &K, reason: &'static str, message: impl Into<String>)
    where
        K: Resource<DynamicType = ()>,
    {
        self.event(object, Severity::Warning, reason, message);
    }
}

impl fmt::Debug for Recorder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Recorder").field("source", &self.sink.source).finish_non_exhaustive()
    }
}

/// Returns the `involvedObject` reference for `object`, including its resource version.
pub fn object_reference<K: Resource<DynamicType = ()>>(object: &K) -> ObjectReference {
    let meta = object.meta();
    ObjectReference {
        api_version: Some(K::api_version(&()).into_owned()),
        kind: Some(K::kind(&()).into_owned()),
        namespace: meta.namespace.clone(),
        name: meta.name.clone(),
        uid: meta.uid.clone(),
        resource_version: meta.resource_version.clone(),
        field_path: None,
    }
}

/// Truncates an event message to 1,024 characters, because the API server rejects longer ones.
pub fn truncate_message(mut message: String) -> String {
    if let Some((end, _)) = message.char_indices().nth(MAX_MESSAGE_CHARS) {
        message.truncate(end);
    }
    message
}
