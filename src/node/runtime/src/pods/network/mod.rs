//! Chooses and creates a sandbox's network namespace.
//!
//! Wasm-only Pods need none of their own: their guests bind the Pod IP in the node's namespace or, in the kernel datapath, in one
//! that they all share. Linux containers need a namespace, which the Pod's Wasm guests then use too. The choice is made for the
//! first container, so it depends on the Pod's other images. The kubelet lists them in [`labels::POD_IMAGES`], and any image not
//! known to be Wasm is assumed to be Linux.

mod cni_networks;
mod datapath;
mod host_ports;
mod pod_ips;

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    ops::Range,
    sync::Arc,
};

use cni::{Namespace, NetworkError};
use cri::{labels, v1};
use pod_annotations::LOCALHOST_PORT;
use tonic::Status;

pub use self::datapath::NetworkConfig;
pub(super) use self::{
    cni_networks::{CniNetworkError, CniNetworks},
    datapath::Datapath,
    host_ports::HostPortListeners,
    pod_ips::IpAllocator,
};
use super::{Pods, Sandbox, containers::failed};
use crate::{records::uses_host_network, supervisor::Network};

/// The network namespace of a sandbox.
#[derive(Debug, Default)]
pub enum NetworkMode {
    /// No container has needed one yet.
    #[default]
    Undecided,
    /// The sandbox has no namespace of its own.
    Shared,
    /// A dedicated network namespace.
    Namespace(Arc<Namespace>),
}

impl Pods {
    /// Returns the sandbox's own network namespace, creating it for the first container that needs it.
    ///
    /// # Errors
    /// Fails if a Linux container needs a namespace and none can be created.
    pub(super) async fn network_for(
        &self,
        sandbox: &Sandbox,
        is_linux: bool,
    ) -> Result<Option<Arc<Namespace>>, Status> {
        let mut state = sandbox.network.lock().await;
        if let NetworkMode::Namespace(network) = &*state {
            return Ok(Some(network.clone()));
        }
        let Some(ips) = sandbox.record.pod_ips() else { return Ok(None) };

        match &*state {
            NetworkMode::Shared if !is_linux => return Ok(None),
            NetworkMode::Shared => self.check_no_wasm_containers(sandbox)?,
            _ if !is_linux && !self.may_have_linux_containers(sandbox) => {
                *state = NetworkMode::Shared;
                return Ok(None);
            }
            _ => {}
        }

        match self.datapath.attach(ips, self.ips.blocks(), user_range(&sandbox.record.config())?).await {
            Ok(network) => {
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
                tracing::debug!(%error, sandbox = sandbox.id(), "running Wasm containers without a network namespace of their own");
                *state = NetworkMode::Shared;
                Ok(None)
            }
        }
    }

    /// Returns the namespace for the worker of a sandbox's Wasm guests, given the result of [`Self::network_for`].
    pub(super) fn guest_network(&self, sandbox: &Sandbox, own: Option<Arc<Namespace>>) -> Network {
        match (own, self.datapath.kernel()) {
            (Some(own), _) => Network::Pod(own),
            (None, Some(kernel)) if !sandbox.record.uses_host_network() => {
                Network::Shared(kernel.shared_listeners.clone())
            }
            (None, _) => Network::Node,
        }
    }

    /// Returns the primary IP of a new sandbox, and its IPv6 address if it is dual-stack. With CNI plugins, this also creates its
    /// network namespace. Otherwise the IPs are those of the Pod's stopped `predecessor`, if it has one and they are free.
    ///
    /// # Errors
    /// Fails if no IP is available or a plugin fails.
    pub(super) async fn create_network(
        &self,
        id: &str,
        config: &v1::PodSandboxConfig,
        predecessor: Option<&Sandbox>,
    ) -> Result<(IpAddr, Option<Ipv6Addr>, NetworkMode), Status> {
        if uses_host_network(config) {
            return Ok((Ipv4Addr::UNSPECIFIED.into(), None, NetworkMode::Shared));
        }
        let Some(cni_networks) = self.datapath.plugins() else {
            if let Some(predecessor) = predecessor {
                self.inherit_ips(id, predecessor);
            }
            let ips = self.allocate_ips(id).await?;
            return Ok((ips.ipv4.into(), ips.ipv6, NetworkMode::Undecided));
        };

        let created = cni_networks.add(id, config, user_range(config)?, &self.ips.blocks()).await;
        let (network, ips) = created.map_err(|error| Status::failed_precondition(error.to_string()))?;
        let ipv6 = ips.iter().find_map(|ip| if let IpAddr::V6(ip) = ip { Some(*ip) } else { None });
        let network = NetworkMode::Namespace(Arc::new(network));
        Ok(match ips.iter().find(|ip| ip.is_ipv4()) {
            Some(ipv4) => (*ipv4, ipv6, network),
            None => (ips[0], None, network),
        })
    }

    /// Releases what [`Self::create_network`] allocated.
    ///
    /// # Errors
    /// Fails if a CNI plugin fails. The caller should retry.
    pub(super) async fn release_network(&self, id: &str) -> Result<(), Status> {
        if let Some(cni_networks) = self.datapath.plugins() {
            cni_networks.remove(id).await.map_err(failed)?;
        }
        self.release_ips(id);
        Ok(())
    }

    /// Tears down the CNI networks of sandboxes that are stopped or no longer exist.
    pub(super) fn remove_orphaned_cni_networks(self: &Arc<Self>) {
        for id in self.datapath.plugins().into_iter().flat_map(CniNetworks::sandbox_ids) {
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
        if let Err(error) = self.update_pod_link(sandbox, &network) {
            tracing::warn!(%error, sandbox = sandbox.id(), "stopping sandbox whose link is unusable");
            self.close(sandbox);
        }

        if let Ok(mut state) = sandbox.network.try_lock() {
            *state = NetworkMode::Namespace(Arc::new(network));
        }
    }

    /// Applies the current blocks to the links of all running Pods.
    fn update_pod_links(&self) {
        for sandbox in self.all_sandboxes() {
            // A locked namespace is being created with the current blocks, or removed.
            if let Ok(NetworkMode::Namespace(network)) = sandbox.network.try_lock().as_deref()
                && let Err(error) = self.update_pod_link(&sandbox, network)
            {
                tracing::warn!(%error, sandbox = sandbox.id(), "failed to update the Pod's link");
            }
        }
    }

    fn update_pod_link(&self, sandbox: &Sandbox, network: &Namespace) -> Result<(), NetworkError> {
        match (self.datapath.kernel(), sandbox.record.pod_ips()) {
            (Some(kernel), Some(ips)) if sandbox.is_ready() => {
                cni::kernel::adopt(ips, &kernel.link_config(self.ips.blocks()), network)
            }
            _ => Ok(()),
        }
    }

    /// Removes the sandbox's built-in network namespace, if it has one.
    pub(super) async fn remove_network_namespace(&self, sandbox: &Sandbox) -> Result<(), Status> {
        let Some(ips) = sandbox.record.pod_ips() else { return Ok(()) };
        let mut state = sandbox.network.lock().await;
        if self.datapath.plugins().is_none() && matches!(&*state, NetworkMode::Namespace(_)) {
            self.datapath.detach(ips).await.map_err(failed)?;
            *state = NetworkMode::Undecided;
        }
        Ok(())
    }

    /// Keeps the node's nftables rules in place and releases Pod IPs. It must run until [`Self::shut_down_network`] has returned.
    pub async fn maintain_network(self: Arc<Self>) {
        let Some(kernel) = self.datapath.kernel() else { return cni::userspace::maintain_rules().await };

        // Adoption may have converted the last link of the userspace datapath.
        if let Err(error) = cni::userspace::sync_rules().await {
            tracing::warn!(%error, "failed to delete the rules of the userspace datapath");
        }
        tokio::join!(kernel.host_ports.run(), self.release_lingering_ips());
    }

    /// Removes the links, routes and rules that no running Linux container needs. Wasm containers must have been stopped.
    pub async fn shut_down_network(&self) {
        let Some(kernel) = self.datapath.kernel() else { return };

        for sandbox in self.all_sandboxes() {
            if !matches!(&*sandbox.network.lock().await, NetworkMode::Namespace(_)) {
                kernel.host_ports.remove(sandbox.id());
            }
        }
        if let Err(error) = kernel.host_ports.flush().await {
            tracing::warn!(%error, "failed to close hostPorts");
        }

        if let Err(error) = kernel.wasm.lock().disconnect() {
            tracing::warn!(%error, "failed to disconnect the network namespace of Wasm Pods");
        }
    }

    /// Returns whether the Pod has an image that is not known to be Wasm.
    fn may_have_linux_containers(&self, sandbox: &Sandbox) -> bool {
        let is_wasm = |name: &String| self.images.status(name).is_some_and(|image| image.linux.is_none());
        pod_images(&sandbox.record.config()).is_none_or(|images| !images.iter().all(is_wasm))
    }

    /// Fails if Wasm containers already use the sandbox's IP outside a namespace of its own.
    fn check_no_wasm_containers(&self, sandbox: &Sandbox) -> Result<(), Status> {
        match self.containers_in(sandbox).iter().find(|container| container.state.lock().wasm().is_some()) {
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

/// Applies [`LOCALHOST_PORT`] in the sandbox's own `network` namespace.
///
/// # Errors
/// Fails if the annotation is invalid or cannot be honoured.
pub(super) fn forward_localhost_port(sandbox: &Sandbox, network: Option<&Namespace>) -> Result<(), Status> {
    let port = LOCALHOST_PORT.get(&sandbox.record.config().annotations);
    let Some(port) = port.map_err(|error| Status::invalid_argument(error.to_string()))? else { return Ok(()) };
    let Some(network) = network else {
        return Err(Status::invalid_argument(format!("annotation {LOCALHOST_PORT} cannot be used with hostNetwork")));
    };

    cni::forward_to_localhost(network, port.get())
        .map_err(|error| Status::failed_precondition(format!("failed to apply annotation {LOCALHOST_PORT}: {error}")))
}

/// Returns the image of each of the Pod's containers, including init containers. Other kubelets do not list them.
pub(super) fn pod_images(config: &v1::PodSandboxConfig) -> Option<Vec<String>> {
    serde_json::from_str(config.annotations.get(labels::POD_IMAGES)?).ok()
}

/// Returns the host ID range of the Pod's user namespace, if it has one.
///
/// # Errors
/// Fails if the ID mappings are unsupported.
pub(super) fn user_range(config: &v1::PodSandboxConfig) -> Result<Option<Range<u32>>, Status> {
    runtime_oci::user_range(config).map_err(|error| Status::failed_precondition(error.to_string()))
}
