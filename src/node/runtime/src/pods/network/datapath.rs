//! The implementations of the Pod network that the runtime can use.

use std::{ops::Range, path::Path, sync::Arc};

use cni::{
    Ipam, Namespace, NetworkError, PodIps,
    host_ports::HostPortTable,
    kernel::{self, LinkConfig, WasmNamespace},
    plugins::Plugins,
    userspace,
};
use component_base::blocking;
use fs_utils::{data_dir::RUNTIME_LOCK, pid_file::PidFile};
use ipnet::{IpNet, Ipv4Net};
use net_utils::inherited::{self, Inheritable};
use parking_lot::Mutex;

use super::cni_networks::CniNetworks;
use crate::{pods::PodsError, state_dir::DISCARD_IPS_FILE, supervisor::SharedListeners};

/// The name under which the namespace of Wasm-only Pods is [`inherited`].
const WASM_NAMESPACE: &str = "wasm-namespace";

/// Selects how Pods are connected.
#[derive(Debug, Clone)]
pub enum NetworkConfig {
    /// The userspace datapath. It needs no agent, and no privileges for Wasm-only Pods with loopback IPs.
    Userspace,
    /// The kernel datapath. It requires root, and an agent for masquerading and Services.
    Kernel {
        /// The MTU of Pod links.
        mtu: u32,
    },
    /// External CNI plugins.
    Plugins(Plugins),
}

/// The state of the selected [`NetworkConfig`].
pub enum Datapath {
    Userspace,
    Kernel(KernelDatapath),
    Plugins(CniNetworks),
}

pub struct KernelDatapath {
    mtu: u32,
    pub wasm: Mutex<WasmNamespace>,
    pub shared_listeners: Arc<SharedListeners>,
    pub host_ports: HostPortTable,
    _offer: Inheritable<Namespace>,
}

impl Datapath {
    /// For the kernel datapath, creates or adopts the namespace of Wasm-only Pods.
    pub fn open(config: NetworkConfig, root: &Path) -> Result<Self, PodsError> {
        let mtu = match config {
            NetworkConfig::Userspace => return Ok(Self::Userspace),
            NetworkConfig::Plugins(plugins) => return Ok(Self::Plugins(CniNetworks::new(plugins, root))),
            NetworkConfig::Kernel { mtu } => mtu,
        };

        let is_running =
            |other: &String| Path::new(other) != root && PidFile::is_locked(&Path::new(other).join(RUNTIME_LOCK));
        if let Some(other) = WasmNamespace::current_owner()?.filter(is_running) {
            return Err(PodsError::DatapathInUse(other));
        }

        // After a network migration, the inherited namespace has the routes of the old blocks.
        let inherited = inherited::take(WASM_NAMESPACE).filter(|_| !root.join(DISCARD_IPS_FILE).exists());
        let wasm = match inherited.map_or(Ok(None), |namespace| WasmNamespace::adopt(namespace.into(), mtu))? {
            Some(adopted) => adopted,
            None => WasmNamespace::create(mtu, &root.to_string_lossy())?,
        };

        let shared_listeners = SharedListeners::new(wasm.namespace().clone());
        Ok(Self::Kernel(KernelDatapath {
            mtu,
            _offer: Inheritable::new(WASM_NAMESPACE.to_owned(), wasm.namespace().clone()),
            wasm: Mutex::new(wasm),
            shared_listeners,
            host_ports: HostPortTable::default(),
        }))
    }

    pub fn kernel(&self) -> Option<&KernelDatapath> {
        if let Self::Kernel(kernel) = self { Some(kernel) } else { None }
    }

    pub fn plugins(&self) -> Option<&CniNetworks> {
        if let Self::Plugins(networks) = self { Some(networks) } else { None }
    }

    /// Updates the routes through which Wasm guests use their Pod IPs.
    pub fn route(&self, ipam: &Ipam) -> Result<(), NetworkError> {
        if let Self::Kernel(kernel) = self {
            // The userspace datapath may have left local routes, which would take precedence.
            ipv4_blocks(ipam.blocks()).try_for_each(userspace::delete_local_route)?;
            return kernel.wasm.lock().set_routes(ipam.blocks(), &ipam.outside_blocks());
        }

        if matches!(self, Self::Userspace)
            && let Err(error) = ipv4_blocks(ipam.blocks()).try_for_each(userspace::add_local_route)
        {
            tracing::error!(%error, "failed to make the Pod CIDR local: run as root, or use a Pod CIDR within 127.64.0.0/10");
        }
        Ok(())
    }

    /// Creates and connects a Pod's own network namespace.
    pub async fn attach(
        &self,
        ips: PodIps,
        blocks: Vec<IpNet>,
        host_ids: Option<Range<u32>>,
    ) -> Result<Arc<Namespace>, NetworkError> {
        if let Self::Kernel(kernel) = self {
            let config = kernel.link_config(blocks);
            return blocking::run(move || kernel::attach(ips, &config, host_ids.as_ref())).await.map(Arc::new);
        }

        let block = ipv4_blocks(&blocks).find(|block| block.contains(&ips.ipv4)).or(ipv4_blocks(&blocks).next());
        let block = block.unwrap_or(ips.ipv4.into());
        let namespace = blocking::run(move || userspace::attach(ips.ipv4, block, host_ids.as_ref())).await?;
        if let Err(error) = userspace::sync_rules().await {
            // Report the original error, not a cleanup error.
            let _ = self.detach(ips).await;
            return Err(error);
        }
        Ok(Arc::new(namespace))
    }

    /// Undoes [`Self::attach`].
    pub async fn detach(&self, ips: PodIps) -> Result<(), NetworkError> {
        // A loopback IP in the kernel datapath dates from before the cluster was moved to it.
        if self.kernel().is_some() && !ips.ipv4.is_loopback() {
            return blocking::run(move || kernel::detach(ips.ipv4)).await;
        }

        blocking::run(move || userspace::detach(ips.ipv4)).await?;
        userspace::sync_rules().await
    }
}

impl KernelDatapath {
    pub fn link_config(&self, blocks: Vec<IpNet>) -> LinkConfig {
        LinkConfig { mtu: self.mtu, blocks }
    }
}

fn ipv4_blocks(blocks: &[IpNet]) -> impl Iterator<Item = Ipv4Net> {
    blocks.iter().filter_map(|block| if let IpNet::V4(block) = block { Some(*block) } else { None })
}
