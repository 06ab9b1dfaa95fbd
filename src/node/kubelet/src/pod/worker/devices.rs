//! Connects a worker to the node's devices. A Pod that requests none pays for no future and no lock.

use futures::{
    FutureExt,
    future::{BoxFuture, OptionFuture},
};
use k8s_openapi::api::core::v1::PodStatus;
use kubelet_base::{events::Severity, pod::PodExt};
use kubelet_plugins::{prepare_devices, release_devices, requests_devices};

use super::Worker;

type Wait = OptionFuture<BoxFuture<'static, ()>>;

impl Worker {
    pub(super) fn adopt_devices(&self) {
        if self.observed.alive().next().is_some() && requests_devices(&self.pod) {
            self.context.plugins.devices.adopt(self.pod.uid());
        }
    }

    /// Returns the future to await before creating the sandbox or a container.
    pub(super) fn devices_prepared(&self) -> Wait {
        let prepare = || {
            let context = self.context.clone();
            let pod = self.pod.clone();
            let snapshots = self.snapshot();
            async move { prepare_devices(&context.plugins, pod, snapshots, |snapshot| &snapshot.pod).await }.boxed()
        };
        requests_devices(&self.pod).then(prepare).into()
    }

    /// Returns the future to await once all containers have stopped.
    pub(super) fn devices_released(&self) -> Wait {
        let release = || {
            let context = self.context.clone();
            let pod = self.pod.clone();
            async move {
                let report = |message| context.recorder.pod(&pod, Severity::Warning, "FailedKillPod", message);
                release_devices(&context.plugins.devices, pod.uid(), report).await;
            }
            .boxed()
        };
        requests_devices(&self.pod).then(release).into()
    }

    pub(super) fn with_device_status(&self, mut status: PodStatus) -> PodStatus {
        if !requests_devices(&self.pod) {
            return status;
        }

        self.context.plugins.devices.add_health(&self.pod, &mut status);
        // A terminal phase lets the control plane give the devices of a claim to another Pod.
        let is_terminal = matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"));
        if is_terminal && self.context.plugins.devices.has_claims(self.pod.uid()) {
            status.phase = self.pod.status.as_ref().and_then(|old| old.phase.clone());
        }
        status
    }
}
