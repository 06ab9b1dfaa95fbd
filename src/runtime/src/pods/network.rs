//! Chooses and creates a sandbox's network namespace.
//!
//! Wasm guests bind their Pod IP in the node's network namespace, which costs nothing. Linux containers need a network
//! namespace, which the Pod's Wasm guests then share. The choice is made for the first container, so it depends on the
//! Pod's other images. The kubelet lists them in [`labels::POD_IMAGES`], and any image not known to be Wasm is assumed
//! to be Linux.

use std::{
    net::{IpAddr, Ipv4Addr},
    ops::Range,
    sync::Arc,
};

use cni::{
    Ipam, Namespace,
    network::{link, unlink},
};
use cri::{labels, v1};
use tonic::Status;

use super::{CniNetworks, Lifecycle, Pods, Sandbox, containers::failed};
use crate::{records::uses_host_network, workload::Workload};

const NO_POD_CIDR: &str = "the Pod CIDR is not known yet";

/// The network namespace of a sandbox.
#[derive(Debug, Default)]
pub enum NetworkMode {
    /// No container has needed one yet.
    #[default]
    Undecided,
    /// The node's network namespace.
    Node,
    /// A dedicated network namespace.
    Namespace(Arc<Namespace>),
}

impl Pods {
    /// Returns the sandbox's network namespace, creating it for the first container that needs it. `None` means the
    /// node's.
    ///
    /// # Errors
    /// Fails if a Linux container needs a namespace and none can be created.
    pub(super) async fn network_for(
        &self,
        sandbox: &Sandbox,
        is_linux: bool,
    ) -> Result<Option<Arc<Namespace>>, Status> {
        let IpAddr::V4(address) = sandbox.record.ip else { return Ok(None) };
        if sandbox.record.uses_host_network() {
            return Ok(None);
        }

        let mut state = sandbox.network.lock().await;
        match &*state {
            NetworkMode::Namespace(network) => return Ok(Some(network.clone())),
            NetworkMode::Node if !is_linux => return Ok(None),
            NetworkMode::Node => self.check_no_wasm_containers(sandbox)?,
            NetworkMode::Undecided if !is_linux && !self.may_have_linux_containers(sandbox) => {
                *state = NetworkMode::Node;
                return Ok(None);
            }
            NetworkMode::Undecided => {}
        }

        let range = self.ipam.lock().as_ref().map(Ipam::range);
        let range = range.ok_or_else(|| Status::unavailable(NO_POD_CIDR))?;
        let users = user_range(&sandbox.record.config)?;
        let created =
            tokio::task::spawn_blocking(move || link(address, range, users.as_ref())).await.map_err(failed)?;
        match created {
            Ok(network) => {
                let network = Arc::new(network);
                *state = NetworkMode::Namespace(network.clone());
                Ok(Some(network))
            }
            Err(error) if is_linux => {
                let message = format!(
                    "failed to create the Pod's network namespace: {error}; hostNetwork: true does not need one"
                );
                Err(Status::failed_precondition(message))
            }
            Err(error) => {
                // Linux containers will fail for the same reason, so Wasm guests need no namespace.
                tracing::debug!(%error, sandbox = sandbox.id(), "running Wasm containers in the node's network namespace");
                *state = NetworkMode::Node;
                Ok(None)
            }
        }
    }

    /// Allocates the IP of a new sandbox. With CNI plugins, this also creates its network namespace.
    ///
    /// # Errors
    /// Fails if no IP is available or a plugin fails.
    pub(super) async fn allocate_ip(
        &self,
        id: &str,
        config: &v1::PodSandboxConfig,
    ) -> Result<(IpAddr, NetworkMode), Status> {
        if uses_host_network(config) {
            return Ok((Ipv4Addr::UNSPECIFIED.into(), NetworkMode::Node));
        }

        if let Some(cni_networks) = &self.cni_networks {
            let range = self.ipam.lock().as_ref().map(Ipam::range);
            let created = cni_networks.add(id, config, user_range(config)?, range).await;
            let (network, address) = created.map_err(|error| Status::failed_precondition(error.to_string()))?;
            return Ok((address, NetworkMode::Namespace(Arc::new(network))));
        }

        let mut ipam = self.ipam.lock();
        let ipam = ipam.as_mut().ok_or_else(|| Status::unavailable(NO_POD_CIDR))?;
        let address = ipam.allocate(id).map_err(|error| Status::resource_exhausted(error.to_string()))?;
        Ok((address, NetworkMode::Undecided))
    }

    /// Releases what [`Self::allocate_ip`] allocated.
    ///
    /// # Errors
    /// Fails if a CNI plugin fails. The caller should retry.
    pub(super) async fn release_network(&self, id: &str) -> Result<(), Status> {
        if let Some(cni_networks) = &self.cni_networks {
            cni_networks.remove(id).await.map_err(failed)?;
        }
        self.release(id);
        Ok(())
    }

    /// Tears down the CNI networks of sandboxes that are stopped or no longer exist.
    pub(super) fn remove_orphaned_cni_networks(self: &Arc<Self>) {
        for id in self.cni_networks.iter().flat_map(CniNetworks::sandbox_ids) {
            if !self.sandbox(&id).is_ok_and(|sandbox| sandbox.is_ready()) {
                let pods = self.clone();
                self.tasks.spawn(async move {
                    if let Err(error) = pods.release_network(&id).await {
                        tracing::warn!(%error, sandbox = id, "failed to remove CNI network; retrying at next startup");
                    }
                });
            }
        }
    }

    /// Adopts the network namespace that an earlier runtime created.
    pub(super) fn adopt_network(&self, sandbox: &Sandbox, network: Namespace) {
        if let Ok(mut state) = sandbox.network.try_lock() {
            *state = NetworkMode::Namespace(Arc::new(network));
        }
    }

    /// Removes the sandbox's built-in network namespace, if it has one.
    pub(super) async fn remove_network_namespace(&self, sandbox: &Sandbox) -> Result<(), Status> {
        let IpAddr::V4(address) = sandbox.record.ip else { return Ok(()) };
        let mut state = sandbox.network.lock().await;
        if self.cni_networks.is_none() && matches!(&*state, NetworkMode::Namespace(_)) {
            tokio::task::spawn_blocking(move || unlink(address)).await.map_err(failed)?.map_err(failed)?;
            *state = NetworkMode::Undecided;
        }
        Ok(())
    }

    /// Returns whether the Pod has an image that is not known to be Wasm.
    fn may_have_linux_containers(&self, sandbox: &Sandbox) -> bool {
        let is_wasm = |name: &String| self.images.status(name).is_some_and(|image| image.linux.is_none());
        let annotation = sandbox.record.config.annotations.get(labels::POD_IMAGES);
        let images = annotation.and_then(|text| serde_json::from_str::<Vec<String>>(text).ok());
        // Other kubelets do not set the annotation.
        images.is_none_or(|images| !images.iter().all(is_wasm))
    }

    /// Fails if Wasm containers already use the sandbox's IP in the node's network namespace.
    fn check_no_wasm_containers(&self, sandbox: &Sandbox) -> Result<(), Status> {
        let is_wasm = |state: &Lifecycle| match state {
            Lifecycle::Created(workload) | Lifecycle::Running { workload, .. } => {
                matches!(**workload, Workload::Wasm(_))
            }
            Lifecycle::Exited { .. } => false,
        };

        match self.containers_in(sandbox).iter().find(|container| is_wasm(&container.state.lock())) {
            Some(wasm_container) => Err(Status::failed_precondition(format!(
                "cannot add a Linux container to the Pod: its container {} was started when all its images were \
                WebAssembly; create a Pod that includes the Linux image from the start, for example with kubectl debug \
                --copy-to",
                wasm_container.record.metadata.name
            ))),
            None => Ok(()),
        }
    }
}

/// Returns the host ID range of the Pod's user namespace, if it has one.
///
/// # Errors
/// Fails if the ID mappings are unsupported.
pub(super) fn user_range(config: &v1::PodSandboxConfig) -> Result<Option<Range<u32>>, Status> {
    runtime_oci::user_range(config).map_err(|error| Status::failed_precondition(error.to_string()))
}
