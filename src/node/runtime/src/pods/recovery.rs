//! Recovers sandboxes and containers after a restart of the runtime.
//!
//! A sandbox that has lost state which its init containers may have set up is closed. The kubelet then creates a new one, and runs
//! them again.

use std::sync::{Arc, atomic::Ordering};

use super::{Container, Lifecycle, Pods, Sandbox, network::pod_images};
use crate::{
    records::{ContainerRecord, ExitRecord, RecoveredContainer, RecoveredSandbox},
    workload::Workload,
};

impl Pods {
    pub(super) fn adopt(self: &Arc<Self>, recovered: RecoveredSandbox, has_lost_ip: bool) {
        let has_survived = self.has_survived_without_shim(&recovered);
        let RecoveredSandbox { sandbox, stopped, containers } = recovered;
        if has_lost_ip {
            // The kubelet will create a new sandbox.
            tracing::warn!(sandbox = sandbox.id, ip = %sandbox.ip, "stopping sandbox that lost its IP");
            self.records.mark_stopped(&sandbox.id);
        }

        let sandbox = Sandbox::new(&sandbox, stopped || has_lost_ip);
        if let (Some(cni_networks), true, false) =
            (self.datapath.plugins(), sandbox.is_ready(), sandbox.record.uses_host_network())
        {
            match cni_networks.find(sandbox.id()) {
                Some(network) => self.adopt_network(&sandbox, network),
                // The node was rebooted. The kubelet will create a new sandbox.
                None => {
                    self.close(&sandbox);
                }
            }
        }
        self.table.lock().insert_sandbox(sandbox.clone());

        // The shim holds the Pod's network namespace, which future Wasm containers need too.
        let shared = self.records.dir().join(sandbox.id()).join(runtime_oci::SHARED_DIR);
        let has_linux = !stopped && shared.exists();
        if has_linux {
            let pod = self.linux_pod(&sandbox);
            if let Some(network) = pod.reconnect() {
                self.adopt_network(&sandbox, network);
            }
            if !pod.has_shim() {
                self.close(&sandbox);
            }
        } else if !has_survived {
            self.close(&sandbox);
        }

        if sandbox.is_ready()
            && let Err(error) = self.open_host_ports(&sandbox)
        {
            tracing::warn!(sandbox = sandbox.id(), %error, "failed to reopen hostPort");
        }

        for recovered in containers {
            self.adopt_container(&sandbox, recovered);
        }

        if !sandbox.is_ready() && has_linux {
            // Release what is left of it.
            let pods = self.clone();
            let sandbox = sandbox.clone();
            self.tasks.spawn(async move { pods.stop(&sandbox).await });
        }
    }

    /// Returns whether a sandbox of Wasm containers can be used further. A restart of the node loses in-memory volumes, but that
    /// matters only if one container can have prepared them for another.
    fn has_survived_without_shim(&self, recovered: &RecoveredSandbox) -> bool {
        let RecoveredSandbox { sandbox, containers, .. } = recovered;
        let has_same_key = match &sandbox.resume_key_id {
            Some(id) => self.sealed_configs.key_id().as_ref() == Some(id),
            None => containers.iter().any(|container| self.sealed_configs.has_key_of(&container.record)),
        };
        has_same_key || pod_images(&sandbox.config).is_some_and(|images| images.len() <= 1)
    }

    fn is_linux(&self, sandbox: &Sandbox, recovered: &RecoveredContainer) -> bool {
        // A worker can create any file in the directory of a Wasm container.
        self.records.container_dir(sandbox.id(), &recovered.record.id).join("config.json").exists()
            && self.images.status(&recovered.record.image_id).is_none_or(|image| image.linux.is_some())
    }

    fn adopt_container(self: &Arc<Self>, sandbox: &Arc<Sandbox>, recovered: RecoveredContainer) {
        sandbox.is_new.store(false, Ordering::Relaxed);
        let started_at = recovered.started_at;
        let state = match recovered.exit.clone() {
            Some(exit) => Lifecycle::Exited { started_at, exit },
            None if sandbox.is_ready() && self.sealed_configs.has_key_of(&recovered.record) => {
                return self.resumable.lock().push((sandbox.clone(), recovered));
            }
            None if self.is_linux(sandbox, &recovered) => match self.linux_pod(sandbox).adopt(&recovered.record.id) {
                Ok(workload) => Lifecycle::Running { workload: Arc::new(Workload::Linux(workload)), started_at },
                Err(exit) => self.mark_lost(&recovered, exit.map(ExitRecord::from)),
            },
            None => self.mark_lost(&recovered, None),
        };
        self.insert_recovered(sandbox, recovered.record, state);
    }

    pub(super) fn insert_recovered(
        self: &Arc<Self>,
        sandbox: &Arc<Sandbox>,
        record: ContainerRecord,
        state: Lifecycle,
    ) {
        let container = Container::new(record, sandbox.clone(), state.clone());
        self.table.lock().insert_container(container.clone());
        if let Lifecycle::Running { workload, .. } = state {
            self.accept_handoffs(&container, &workload);
            self.watch_exit(container, &workload);
        }
    }

    /// Records that a container exited while no runtime observed it.
    pub(super) fn mark_lost(&self, recovered: &RecoveredContainer, exit: Option<ExitRecord>) -> Lifecycle {
        let message = "the container runtime exited while the container was running";
        let exit = exit.unwrap_or_else(|| ExitRecord::unknown(message.to_owned(), self.now()));
        self.records.mark_exited(&recovered.record.id, &exit);
        Lifecycle::Exited { started_at: recovered.started_at, exit }
    }

    /// Returns the sandbox's Linux Pod handle, creating it on first use.
    pub(super) fn linux_pod(&self, sandbox: &Sandbox) -> Arc<runtime_oci::Pod> {
        let dir = self.records.dir().join(sandbox.id());
        sandbox.linux.get_or_init(|| self.linux.pod(sandbox.id(), dir, &sandbox.record.config())).clone()
    }

    /// Marks a sandbox as stopped, so that nothing new starts in it. Returns `true` for the first caller.
    pub(super) fn close(&self, sandbox: &Sandbox) -> bool {
        !sandbox.stopped.swap(true, Ordering::AcqRel)
    }
}
