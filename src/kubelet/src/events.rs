//! Events about the kubelet's Pods, containers and node.

use std::{borrow::Cow, sync::Arc};

use component_base::SharedClock;
pub use event_recorder::Severity;
use event_recorder::{Broadcaster, Source, object_reference};
use k8s_openapi::api::core::v1::{Node, ObjectReference, Pod};
use kube::Client;

use crate::pod::traits::PodExt;

/// An [`event_recorder::Recorder`] that builds the kubelet's object references.
#[derive(Debug, Clone)]
pub struct Recorder {
    inner: event_recorder::Recorder,
    node_name: Arc<str>,
}

impl Recorder {
    /// Returns the recorder and the future that writes its events, which the caller must spawn.
    pub fn new(client: Client, clock: SharedClock, node_name: &str) -> (Self, impl Future<Output = ()> + Send + use<>) {
        let (broadcaster, writer) = Broadcaster::new(clock);
        let inner = broadcaster.recorder(client, Source { component: "kubelet", host: Some(node_name.to_owned()) });
        (Self { inner, node_name: node_name.into() }, writer)
    }

    /// Records an event about a Pod.
    pub fn pod(&self, pod: &Pod, severity: Severity, reason: impl Into<Cow<'static, str>>, message: impl Into<String>) {
        self.inner.record(object_reference(pod), severity, reason, message);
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
        let field_path = pod.find_container(container).map(|(_, path)| path);
        self.inner.record(ObjectReference { field_path, ..object_reference(pod) }, severity, reason, message);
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
