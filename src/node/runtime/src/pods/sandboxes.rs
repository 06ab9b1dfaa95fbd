//! The sandbox lifecycle: run, stop and remove.

use std::sync::Arc;

use cri::v1::{self, ContainerEventType as Event};
use tonic::Status;

use super::{Pods, Sandbox, containers::failed, reserved};
use crate::{
    records::SandboxRecord,
    validation::{RUNTIME_HANDLERS, check_sandbox},
    workload::linux_status,
};

impl Pods {
    /// Creates a sandbox and allocates its IP, unless it uses the host network. Returns its ID.
    ///
    /// # Errors
    /// Fails if the config is unsupported, the name is taken, no IP is available, or the node is at a limit.
    pub async fn run_sandbox(
        self: &Arc<Self>,
        config: v1::PodSandboxConfig,
        runtime_handler: String,
    ) -> Result<String, Status> {
        self.check_serving()?;
        let pods = self.clone();
        self.run_detached(async move { pods.create_sandbox(config, runtime_handler).await }).await
    }

    async fn create_sandbox(
        self: &Arc<Self>,
        config: v1::PodSandboxConfig,
        runtime_handler: String,
    ) -> Result<String, Status> {
        let Some(metadata) = &config.metadata else {
            return Err(Status::invalid_argument("the sandbox has no metadata"));
        };
        if !RUNTIME_HANDLERS.contains(&runtime_handler.as_str()) {
            let message = format!("failed to get sandbox runtime: no runtime for {runtime_handler:?} is configured");
            return Err(Status::invalid_argument(message));
        }

        check_sandbox(&config, self.datapath.kernel().is_some())
            .map_err(|error| Status::failed_precondition(error.to_string()))?;
        if let Some(existing) = self.find_sandbox(metadata) {
            // The kubelet retries if it missed the first response.
            return if existing.is_ready() && existing.record.config() == config {
                Ok(existing.id().to_owned())
            } else {
                let v1::PodSandboxMetadata { name, namespace, uid, attempt } = metadata;
                Err(reserved("sandbox", &format!("{name}_{namespace}_{uid}_{attempt}"), existing.id()))
            };
        }

        if metadata.attempt == 0 {
            self.admit_new_pod()?;
        }

        // A kubelet does not stop a sandbox that is already reported as not ready.
        let predecessor = self.latest_sandbox(&metadata.uid).filter(|sandbox| !sandbox.is_ready());
        if let Some(predecessor) = &predecessor {
            self.stop(predecessor).await?;
        }

        let id = self.generate_id();
        let created = self.create_network(&id, &config, predecessor.as_deref()).await;
        if self.exhausted_blocks().is_some() {
            self.check_capacity();
        }
        let (ip, ipv6, network) = created?;
        let resume_key_id = self.sealed_configs.key_id();
        let record =
            SandboxRecord { id: id.clone(), config, runtime_handler, created_at: self.now(), ip, ipv6, resume_key_id };
        let sandbox = Sandbox::new(&record, false);
        *sandbox.network.lock().await = network;

        let recorded = async {
            self.open_host_ports(&sandbox).map_err(|error| Status::failed_precondition(error.to_string()))?;
            self.flush_host_ports(&sandbox).await.map_err(|error| Status::failed_precondition(error.to_string()))?;
            self.records.create_sandbox(&record).map_err(failed)
        };
        if let Err(status) = recorded.await {
            // Report the original error. Leftovers are removed at the next startup.
            self.close_host_ports(&sandbox).await;
            let _ = self.release_network(&id).await;
            return Err(status);
        }

        self.table.lock().insert_sandbox(sandbox.clone());
        self.publish(&id, &sandbox, Event::ContainerCreatedEvent);
        self.publish(&id, &sandbox, Event::ContainerStartedEvent);
        Ok(id)
    }

    /// Kills a sandbox's containers and releases its IP. Succeeds if it is already stopped or does not exist.
    ///
    /// # Errors
    /// Fails if the teardown or its record fails. The caller should retry.
    pub async fn stop_sandbox(self: &Arc<Self>, id: &str) -> Result<(), Status> {
        let Ok(sandbox) = self.sandbox(id) else { return Ok(()) };
        let pods = self.clone();
        self.run_detached(async move { pods.stop(&sandbox).await }).await
    }

    /// Removes a sandbox and its containers. Succeeds if it does not exist.
    ///
    /// # Errors
    /// Fails if its files cannot be removed.
    pub async fn remove_sandbox(self: &Arc<Self>, id: &str) -> Result<(), Status> {
        let Ok(sandbox) = self.sandbox(id) else { return Ok(()) };
        let pods = self.clone();
        let remove = async move {
            pods.stop(&sandbox).await?;
            for container in pods.containers_in(&sandbox) {
                pods.remove(&container).await?;
            }
            pods.records.remove_sandbox(sandbox.id()).map_err(failed)?;
            pods.table.lock().remove_sandbox(&sandbox);
            pods.publish(sandbox.id(), &sandbox, Event::ContainerDeletedEvent);
            Ok(())
        };
        self.run_detached(remove).await
    }

    pub(super) async fn stop(self: &Arc<Self>, sandbox: &Arc<Sandbox>) -> Result<(), Status> {
        // No container can start from here on.
        let first = self.close(sandbox);
        self.close_host_ports(sandbox).await;
        self.kill_containers_in(sandbox).await;
        self.shut_down_linux_pod(sandbox).await?;
        self.release_layers(sandbox).await;
        self.records.mark_stopped(sandbox.id());
        self.release_network(sandbox.id()).await?;
        if first {
            self.publish(sandbox.id(), sandbox, Event::ContainerStoppedEvent);
        }
        Ok(())
    }

    /// Shuts down the sandbox's shim and removes its network namespace.
    pub(super) async fn shut_down_linux_pod(&self, sandbox: &Sandbox) -> Result<(), Status> {
        if let Some(pod) = sandbox.linux.get() {
            pod.shut_down().await.map_err(linux_status)?;
        }
        self.remove_network_namespace(sandbox).await
    }

    fn latest_sandbox(&self, pod_uid: &str) -> Option<Arc<Sandbox>> {
        let table = self.table.lock();
        table.with_uid(pod_uid).map(|pod| &pod.sandbox).max_by_key(|sandbox| sandbox.record.metadata.attempt).cloned()
    }

    fn find_sandbox(&self, metadata: &v1::PodSandboxMetadata) -> Option<Arc<Sandbox>> {
        let table = self.table.lock();
        let mut sandboxes = table.with_uid(&metadata.uid).map(|pod| &pod.sandbox);
        sandboxes.find(|sandbox| sandbox.record.metadata == *metadata).cloned()
    }
}
