//! Devices of Pods, from [device plugins](plugin) and from drivers for [dynamic resource allocation](dra) (DRA).
//!
//! A Pod's devices are [prepared](prepare) before its sandbox or a container is created, and [released](release) after
//! its containers have stopped. Both wait for a plugin that is down. The upstream kubelet instead fails the Pod, which
//! after a reboot it does to every Pod that starts before its plugin.

mod checkpoint;
mod container;
pub mod dra;
mod health;
pub mod plugin;
pub mod pod_resources;

use std::{collections::BTreeMap, io, path::Path, sync::Arc};

use component_base::KeyedLocks;
use k8s_openapi::api::core::v1::{Container, Pod};
use kubelet_base::{events::Severity, pod::PodExt, retry::OPERATION_BACKOFF};
use tokio::sync::watch;

pub use container::DeviceError;

use self::checkpoint::{Checkpoint, CheckpointFile};
use crate::Plugins;

/// The node's devices and the Pods that hold them.
pub struct Devices {
    state: watch::Sender<State>,
    file: CheckpointFile,
    /// Serializes the calls for one resource name or claim UID.
    locks: KeyedLocks,
}

/// Only the checkpoint survives a restart. Plugins report the rest again.
#[derive(Default)]
pub struct State {
    checkpoint: Checkpoint,
    /// The resources of device plugins, by name.
    resources: BTreeMap<String, plugin::Resource>,
    /// In the order of registration. A driver has two instances during a rolling update.
    drivers: Vec<dra::Instance>,
}

impl Devices {
    /// Loads the checkpoint from the kubelet's root directory.
    pub(crate) fn load(root: &Path) -> Self {
        let file = CheckpointFile::new(root);
        let checkpoint = file.load();
        let resources = checkpoint.resources.iter().map(|name| (name.clone(), plugin::Resource::default())).collect();
        let state = State { checkpoint, resources, drivers: Vec::new() };
        Self { state: watch::Sender::new(state), file, locks: KeyedLocks::default() }
    }

    /// Returns a channel that changes with the plugins, their devices and the allocations.
    pub fn subscribe(&self) -> watch::Receiver<State> {
        self.state.subscribe()
    }

    /// Returns the UIDs of the Pods that hold devices.
    pub fn pods(&self) -> Vec<String> {
        let checkpoint = &self.state.borrow().checkpoint;
        let with_claims = checkpoint.claims.values().flat_map(|claim| &claim.pods);
        checkpoint.allocations.keys().chain(with_claims).cloned().collect()
    }

    /// Returns whether a driver has yet to unprepare a claim of this Pod.
    pub fn has_claims(&self, pod_uid: &str) -> bool {
        self.state.borrow().checkpoint.claims_of(pod_uid).next().is_some()
    }

    /// Confirms the recorded devices of a Pod that is still running, which proves that the host has not rebooted. Its
    /// containers can then restart while their plugins are down. Other recorded devices are allocated or prepared again
    /// before they are used.
    pub fn adopt(&self, pod_uid: &str) {
        self.state.send_if_modified(|State { checkpoint, .. }| {
            for allocation in checkpoint.allocations.get_mut(pod_uid).into_iter().flat_map(BTreeMap::values_mut) {
                allocation.is_confirmed = true;
            }
            for claim in checkpoint.claims.values_mut().filter(|claim| claim.pods.contains(pod_uid)) {
                claim.is_confirmed = claim.devices.is_some();
            }
            false
        });
    }

    async fn save(&self) -> io::Result<()> {
        self.file.save(|| serde_json::to_vec(&self.state.borrow().checkpoint)).await
    }
}

/// Returns whether `pod` has a claim or an extended resource. Other Pods need no devices.
pub fn requests_devices(pod: &Pod) -> bool {
    let has_claims = pod.pod_spec().and_then(|spec| spec.resource_claims.as_ref()).is_some_and(|all| !all.is_empty());
    let has_extended_resource = |container: &Container| {
        let resources = container.resources.iter().flat_map(|resources| [&resources.limits, &resources.requests]);
        resources.flatten().flat_map(BTreeMap::keys).any(|name| name.contains('/'))
    };
    has_claims || pod.init_containers().iter().chain(pod.containers()).any(has_extended_resource)
}

/// Waits until the Pod has its devices, and reports each failure in an Event. `pod_of` extracts later versions of `pod`
/// from `snapshots`, because its status may come to name a generated claim.
pub async fn prepare<S>(
    plugins: &Plugins,
    mut pod: Arc<Pod>,
    mut snapshots: watch::Receiver<S>,
    pod_of: fn(&S) -> &Arc<Pod>,
) {
    let devices = &plugins.devices;
    let mut changes = devices.subscribe();
    let mut backoff = OPERATION_BACKOFF;
    loop {
        changes.mark_unchanged();
        let (reason, message) = if let Err(error) = plugin::allocate(devices, &pod).await {
            ("FailedAllocateDevices", error.to_string())
        } else if let Err(error) = dra::prepare(plugins, &pod).await {
            ("FailedPrepareDynamicResources", format!("Failed to prepare dynamic resources: {error}"))
        } else {
            return;
        };
        plugins.node.recorder.pod(&pod, Severity::Warning, reason, message);

        let named = dra::named_claims(&pod);
        let has_more_names = async {
            let snapshot = snapshots.wait_for(|snapshot| dra::named_claims(pod_of(snapshot)) > named).await;
            snapshot.map(|snapshot| pod_of(&snapshot).clone())
        };
        tokio::select! {
            Ok(newer) = has_more_names => pod = newer,
            Ok(()) = changes.changed() => {}
            () = backoff.wait() => {}
        }
    }
}

/// Waits until the devices of a stopped Pod are free. `report` receives each failure.
pub async fn release(devices: &Devices, pod_uid: &str, report: impl Fn(String)) {
    let mut changes = devices.subscribe();
    let mut backoff = OPERATION_BACKOFF;
    let mut is_changed = devices.state.send_if_modified(|state| state.checkpoint.allocations.remove(pod_uid).is_some());

    is_changed |= devices.has_claims(pod_uid);
    while let Err(error) = dra::unprepare(devices, pod_uid).await {
        report(format!("Failed to unprepare dynamic resources: {error}"));
        tokio::select! {
            Ok(()) = changes.changed() => {}
            () = backoff.wait() => {}
        }
    }

    // A full disk must not keep a Pod from being deleted. The next kubelet releases an outdated entry as an orphan.
    if is_changed && let Err(error) = devices.save().await {
        tracing::warn!(%error, "failed to save the device checkpoint");
    }
}
