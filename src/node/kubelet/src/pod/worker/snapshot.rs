//! The state that a worker publishes to the rest of the kubelet.

use std::{sync::Arc, time::Duration};

use k8s_openapi::api::core::v1::{Pod, PodStatus};
use kubelet_volumes::PodVolumes;
use tokio::sync::watch;

use super::{Worker, reclaim::LocalData};
use crate::{pod::observed_pod::ObservedPod, probes::Results};

/// How long an operation waits for a container event before it calls the runtime instead.
const EVENT_TIMEOUT: Duration = Duration::from_millis(250);

/// The state of a Pod. It shares all its parts with the worker.
#[derive(Debug, Clone)]
pub struct Snapshot {
    /// The API object. Its status may be older than [`Self::status`].
    pub pod: Arc<Pod>,
    /// The state in the runtime.
    pub observed: Arc<ObservedPod>,
    /// The volumes, once they are set up.
    pub volumes: Option<Arc<PodVolumes>>,
    /// The live probe results. Their changes do not notify the snapshot's receivers.
    pub probes: Results,
    /// Whether the Pod was on the node before this kubelet started.
    pub is_adopted: bool,
    local_data: LocalData,
    unreported: Option<Arc<PodStatus>>,
}

impl Snapshot {
    /// Creates a snapshot whose status is that of `pod`.
    pub fn new(pod: Arc<Pod>, observed: Arc<ObservedPod>) -> Self {
        let is_adopted = !observed.is_empty();
        Self {
            pod,
            observed,
            volumes: None,
            probes: Results::default(),
            is_adopted,
            local_data: LocalData::Present,
            unreported: None,
        }
    }

    /// Returns the kubelet's latest status, which the API server may not have yet.
    pub fn status(&self) -> Option<&PodStatus> {
        self.unreported.as_deref().or(self.pod.status.as_ref())
    }

    /// Returns whether the latest phase is `Succeeded` or `Failed`.
    pub fn is_terminal(&self) -> bool {
        matches!(self.status().and_then(|status| status.phase.as_deref()), Some("Succeeded" | "Failed"))
    }

    /// Returns whether the Pod has no containers, logs or volumes left on the node.
    pub fn is_reclaimed(&self) -> bool {
        self.local_data == LocalData::Removed || self.observed.is_empty()
    }

    /// Returns a copy of the Pod with the latest status.
    pub fn to_pod(&self) -> Pod {
        Pod { metadata: self.pod.metadata.clone(), spec: self.pod.spec.clone(), status: self.status().cloned() }
    }
}

/// Lets an operation take a status from the runtime's event stream, which saves a status call.
pub struct Observer(Option<watch::Receiver<Snapshot>>);

impl Observer {
    /// Waits until `find` returns something. Returns `None` if the runtime does not send the event promptly.
    pub async fn wait_for<T: Clone>(self, find: impl Fn(&ObservedPod) -> Option<&T>) -> Option<T> {
        let mut snapshots = self.0?;
        let found = snapshots.wait_for(|snapshot| find(&snapshot.observed).is_some());
        let snapshot = tokio::time::timeout(EVENT_TIMEOUT, found).await.ok()?.ok()?;
        find(&snapshot.observed).cloned()
    }
}

impl Worker {
    /// Subscribes to the Pod's published state.
    pub fn snapshot(&self) -> watch::Receiver<Snapshot> {
        self.snapshot.subscribe()
    }

    /// Only Coracle's runtime is known to send each event before its response.
    pub(super) fn observer(&self) -> Observer {
        Observer((**self.context.runtime_name.load() == cri::RUNTIME_NAME).then(|| self.snapshot()))
    }

    pub(super) fn observed_mut(&mut self) -> &mut ObservedPod {
        Arc::make_mut(&mut self.observed)
    }

    pub(super) fn publish(&self) {
        self.snapshot.send_if_modified(|snapshot| {
            let unreported = &self.status.unreported;
            let is_current = Arc::ptr_eq(&snapshot.pod, &self.pod)
                && Arc::ptr_eq(&snapshot.observed, &self.observed)
                && snapshot.local_data == self.disk.local_data
                && snapshot.volumes.as_ref().map(Arc::as_ptr) == self.volumes.ready.as_ref().map(Arc::as_ptr)
                && snapshot.unreported.as_ref().map(Arc::as_ptr) == unreported.as_ref().map(Arc::as_ptr);
            if !is_current {
                snapshot.local_data = self.disk.local_data;
                snapshot.pod = self.pod.clone();
                snapshot.observed = self.observed.clone();
                snapshot.volumes = self.volumes.ready.clone();
                snapshot.unreported = unreported.clone();
            }
            !is_current
        });
    }
}
