//! Events about the kubelet's Pods, containers and node.

use std::{borrow::Cow, collections::BTreeMap, sync::Arc};

use component_base::SharedClock;
pub use event_recorder::Severity;
use event_recorder::{Annotation, Broadcaster, Source, object_reference};
use k8s_openapi::api::core::v1::{Node, ObjectReference, PersistentVolumeClaim, Pod};
use kube::Client;
use parking_lot::Mutex;

use crate::pod::PodExt;

/// An [`event_recorder::Recorder`] that builds the kubelet's object references.
#[derive(Debug, Clone)]
pub struct Recorder {
    inner: event_recorder::Recorder,
    node_name: Arc<str>,
    /// The events that are held back, by Pod UID.
    deferred: Arc<Mutex<BTreeMap<String, Vec<PodEvent>>>>,
}

#[derive(Debug)]
struct PodEvent {
    field_path: Option<String>,
    severity: Severity,
    reason: Cow<'static, str>,
    message: String,
    annotation: Option<Annotation>,
}

/// Holds back the events of one Pod until it is dropped, so that writing them does not delay the Pod.
pub struct DeferredEvents {
    recorder: Recorder,
    pod: ObjectReference,
}

impl Drop for DeferredEvents {
    fn drop(&mut self) {
        // Holding the lock keeps later events behind these.
        let mut deferred = self.recorder.deferred.lock();
        for event in deferred.remove(self.pod.uid.as_deref().unwrap_or_default()).into_iter().flatten() {
            self.recorder.send(self.pod.clone(), event);
        }
    }
}

impl Recorder {
    /// Returns the recorder and the future that writes its events, which the caller must spawn.
    pub fn new(client: Client, clock: SharedClock, node_name: &str) -> (Self, impl Future<Output = ()> + Send + use<>) {
        let (broadcaster, writer) = Broadcaster::new(clock);
        let inner = broadcaster.recorder(client, Source { component: "kubelet", host: Some(node_name.to_owned()) });
        (Self { inner, node_name: node_name.into(), deferred: Arc::default() }, writer)
    }

    /// Defers the events of `pod`, which must not be deferred already.
    pub fn defer(&self, pod: &Pod) -> DeferredEvents {
        self.deferred.lock().insert(pod.uid().to_owned(), Vec::new());
        DeferredEvents { recorder: self.clone(), pod: object_reference(pod) }
    }

    fn record(&self, pod: &Pod, event: PodEvent) {
        match self.deferred.lock().get_mut(pod.uid()) {
            Some(events) => events.push(event),
            None => self.send(object_reference(pod), event),
        }
    }

    fn send(&self, pod: ObjectReference, PodEvent { field_path, severity, reason, message, annotation }: PodEvent) {
        self.inner.record_annotated(ObjectReference { field_path, ..pod }, severity, reason, message, annotation);
    }

    /// Records an event about a Pod.
    pub fn pod(&self, pod: &Pod, severity: Severity, reason: impl Into<Cow<'static, str>>, message: impl Into<String>) {
        self.record(
            pod,
            PodEvent { field_path: None, severity, reason: reason.into(), message: message.into(), annotation: None },
        );
    }

    /// Records an event about one container of a Pod.
    pub fn container(
        &self,
        pod: &Pod,
        container: &str,
        severity: Severity,
        reason: impl Into<Cow<'static, str>>,
        message: impl Into<String>,
    ) {
        self.container_annotated(pod, container, severity, reason, message.into(), None);
    }

    /// Like [`Self::container`], with an annotation for clients.
    pub fn container_annotated(
        &self,
        pod: &Pod,
        container: &str,
        severity: Severity,
        reason: impl Into<Cow<'static, str>>,
        message: String,
        annotation: Option<Annotation>,
    ) {
        let field_path = pod.find_container(container).map(|(_, path)| path);
        self.record(pod, PodEvent { field_path, severity, reason: reason.into(), message, annotation });
    }

    /// Records an event that the runtime reported for a container.
    pub fn runtime_event(&self, pod: &Pod, container: &str, event: cri::start_events::StartEvent) {
        let severity = if event.is_warning { Severity::Warning } else { Severity::Normal };
        self.container(pod, container, severity, event.reason, event.message);
    }

    /// Records an event about a PVC.
    pub fn claim(&self, claim: &PersistentVolumeClaim, severity: Severity, reason: &'static str, message: String) {
        self.inner.record(object_reference(claim), severity, reason, message);
    }

    /// Records an event about this node. Without a Node object, the node name serves as the UID, as upstream.
    pub fn node(&self, node: Option<&Node>, severity: Severity, reason: &'static str, message: impl Into<String>) {
        let object = ObjectReference {
            kind: Some("Node".to_owned()),
            name: Some(self.node_name.to_string()),
            uid: Some(node.and_then(|node| node.metadata.uid.clone()).unwrap_or_else(|| self.node_name.to_string())),
            ..Default::default()
        };
        self.inner.record(object, severity, reason, message);
    }
}
