//! A worker's pending input. Sending never blocks, and newer state replaces older state.

use std::sync::Arc;

use cri::v1::ContainerEventResponse;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::pod::observed_pod::ObservedPod;

/// An update from the container runtime.
pub enum RuntimeUpdate {
    /// A container or sandbox event.
    Event(Box<ContainerEventResponse>),
    /// The Pod's full state, listed after the runtime connected or reconnected.
    Listed(Box<ObservedPod>),
}

/// A request to evict or preempt a Pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Eviction {
    /// The Pod's `status.reason`.
    pub reason: &'static str,
    /// The Pod's `status.message`.
    pub message: String,
    /// The message of the `DisruptionTarget` condition.
    pub disruption: String,
}

#[derive(Default)]
pub(super) struct Mail {
    pub pod: Option<Arc<Pod>>,
    pub deleted: bool,
    pub manifest_removed: bool,
    pub eviction: Option<Eviction>,
    pub reclaim_disk: bool,
    pub runtime_updates: Vec<RuntimeUpdate>,
    pub objects_changed: bool,
    pub images_imported: bool,
}

/// Collects input for a worker and wakes it.
#[derive(Default)]
pub struct Mailbox {
    mail: Mutex<Mail>,
    notify: Notify,
}

impl Mailbox {
    /// Delivers the latest version of the Pod.
    pub fn pod(&self, pod: Arc<Pod>) {
        self.mail.lock().pod = Some(pod);
        self.notify.notify_one();
    }

    /// Signals that the Pod object was deleted from the API server.
    pub fn deleted(&self) {
        self.mail.lock().deleted = true;
        self.notify.notify_one();
    }

    /// Signals that the static Pod's manifest was removed or changed.
    pub fn manifest_removed(&self) {
        self.mail.lock().manifest_removed = true;
        self.notify.notify_one();
    }

    /// Requests the Pod's eviction.
    pub fn evict(&self, eviction: Eviction) {
        self.mail.lock().eviction = Some(eviction);
        self.notify.notify_one();
    }

    /// Requests removal of a terminated Pod's local data, to relieve disk pressure.
    pub fn reclaim_disk(&self) {
        self.mail.lock().reclaim_disk = true;
        self.notify.notify_one();
    }

    /// Delivers a runtime update. A relist supersedes earlier updates.
    pub fn runtime_update(&self, update: RuntimeUpdate) {
        let mut mail = self.mail.lock();
        if matches!(update, RuntimeUpdate::Listed(_)) {
            mail.runtime_updates.clear();
        }
        mail.runtime_updates.push(update);
        drop(mail);
        self.notify.notify_one();
    }

    /// Signals that a referenced ConfigMap or Secret changed, or that tokens may need renewing.
    pub fn objects_changed(&self) {
        self.mail.lock().objects_changed = true;
        self.notify.notify_one();
    }

    /// Signals that images were added to the node without a pull.
    pub fn images_imported(&self) {
        self.mail.lock().images_imported = true;
        self.notify.notify_one();
    }

    /// Triggers a sync without new input, for example after a probe result changed.
    pub fn wake(&self) {
        self.notify.notify_one();
    }

    pub(super) fn take(&self) -> Mail {
        std::mem::take(&mut *self.mail.lock())
    }

    pub(super) async fn arrived(&self) {
        self.notify.notified().await;
    }
}
