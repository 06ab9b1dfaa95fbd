//! The node's blocks, and the allocation and release of Pod IPs.

use std::{
    collections::HashSet,
    io,
    net::IpAddr,
    path::PathBuf,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use cni::{Ipam, IpamError, PodIps, format_blocks, parse_blocks};
use component_base::blocking;
use fs_utils::mirror;
use ipnet::IpNet;
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};
use tonic::Status;

use super::datapath::Datapath;
use crate::{
    pods::{Pods, PodsError, Sandbox},
    records::RecoveredSandbox,
    state_dir::{DISCARD_IPS_FILE, POD_CIDR_FILE, io_error},
};

/// How long `RunPodSandbox` waits for another block or a released IP in the kernel datapath.
const EXHAUSTION_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the conntrack entries of a stopped Pod remain, for the last packets of its connections. This also batches
/// their deletion.
const CONNTRACK_LINGER: Duration = Duration::from_secs(1);

/// The IPAM state and its waiters.
#[derive(Default)]
pub struct IpAllocator {
    ipam: Mutex<Ipam>,
    /// Notified when an allocation that failed may now succeed.
    capacity_grew: Notify,
    /// Whether an allocation has given up waiting since the blocks last changed.
    has_timed_out: AtomicBool,
    /// Stopped sandboxes whose IPs are released once their conntrack entries are deleted.
    lingering: Mutex<Vec<String>>,
    has_lingering: Notify,
}

impl IpAllocator {
    pub fn blocks(&self) -> Vec<IpNet> {
        self.ipam.lock().blocks().to_vec()
    }

    /// The number of sandboxes that have IPs.
    pub fn in_use(&self) -> usize {
        self.ipam.lock().in_use()
    }
}

impl Pods {
    /// Returns the node's blocks, comma-separated, if they are known.
    pub fn pod_cidr(&self) -> Option<String> {
        Some(format_blocks(self.ips.ipam.lock().blocks())).filter(|list| !list.is_empty())
    }

    /// Sets and persists the comma-separated blocks that the kubelet sent. Existing sandboxes keep their IPs.
    ///
    /// # Errors
    /// Fails if a block is invalid, or the blocks cannot be routed or persisted.
    pub fn set_pod_cidr(&self, list: &str) -> Result<(), PodsError> {
        let blocks = self.usable_blocks(list)?;
        let mut ipam = self.ips.ipam.lock();
        let previous = ipam.blocks().to_vec();
        if blocks == previous {
            return Ok(());
        }

        let path = self.pod_cidr_path();
        let list = format_blocks(&blocks);
        ipam.set_blocks(blocks);
        let persist = || match mirror::write(&path, list.as_bytes()) {
            // Pods must start on a full disk. The kubelet sends the blocks to the next runtime again.
            Err(error) if error.kind() == std::io::ErrorKind::StorageFull => {
                tracing::warn!(%error, "failed to persist the Pod CIDR");
                Ok(())
            }
            written => Ok(written.map_err(io_error("write", &path))?),
        };
        if let Err(error) = self.datapath.route(&ipam).map_err(PodsError::from).and_then(|()| persist()) {
            ipam.set_blocks(previous);
            return Err(error);
        }

        tracing::info!(cidr = list, "received the Pod CIDR from the kubelet");
        drop(ipam);
        self.ips.has_timed_out.store(false, Ordering::Relaxed);
        self.ips.capacity_grew.notify_waiters();

        // Links that were adopted before the blocks were known lack the node's gateway IP.
        if previous.is_empty() {
            self.update_pod_links();
        }
        Ok(())
    }

    /// Restores the blocks of an earlier runtime, or else uses `default_cidr`, and claims the IPs of the `recovered`
    /// sandboxes. Returns the IDs of those that cannot keep their IPs.
    pub(in crate::pods) fn recover_ips(
        &self,
        default_cidr: Option<&str>,
        recovered: &[RecoveredSandbox],
    ) -> Result<HashSet<String>, PodsError> {
        if self.root.join(DISCARD_IPS_FILE).exists() {
            let _ = mirror::remove(&self.pod_cidr_path());
            self.datapath.route(&self.ips.ipam.lock())?;
            let running = recovered.iter().filter(|recovered| !recovered.stopped);
            return Ok(running.map(|recovered| recovered.sandbox.id.clone()).collect());
        }

        // Blocks that are unusable after a crash or a change of the datapath are sent again by the kubelet.
        let persisted = self.read_pod_cidr()?.and_then(|list| self.usable_blocks(&list).ok());
        let default = default_cidr.filter(|_| persisted.is_none()).map(|list| self.usable_blocks(list)).transpose()?;
        let mut ipam = self.ips.ipam.lock();
        ipam.set_blocks(persisted.or(default).unwrap_or_default());

        // Stopped sandboxes are replayed too, so that their IPs are reused last.
        let mut sandboxes = Vec::from_iter(recovered.iter().filter(|_| self.datapath.plugins().is_none()));
        sandboxes.sort_by_key(|recovered| recovered.sandbox.created_at);
        let mut lost = HashSet::new();
        for RecoveredSandbox { sandbox, stopped, .. } in sandboxes {
            let Some(ips) = sandbox.pod_ips() else { continue };
            let is_routable = self.datapath.kernel().is_none() || !ips.ipv4.is_loopback();
            let is_claimed = is_routable && ipam.claim(&sandbox.id, ips);

            if *stopped {
                ipam.release(&sandbox.id);
            } else if !is_claimed {
                lost.insert(sandbox.id.clone());
            }
        }

        self.datapath.route(&ipam)?;
        Ok(lost)
    }

    /// Gives a new sandbox the IPs of its Pod's previous one, unless they are taken or no longer fit the node's blocks. Without a
    /// server, no EndpointSlice or NetworkPolicy could follow a change.
    pub(super) fn inherit_ips(&self, id: &str, predecessor: &Sandbox) {
        let mut ipam = self.ips.ipam.lock();
        if let Some(ips) = predecessor.record.pod_ips().filter(|ips| ipam.could_allocate(*ips)) {
            ipam.release(predecessor.id());
            ipam.claim(id, ips);
        }
    }

    /// Returns the IPs of a new sandbox, and allocates them unless it has inherited some.
    pub(super) async fn allocate_ips(&self, id: &str) -> Result<PodIps, Status> {
        // Only nodes in the kernel datapath receive more blocks.
        let timeout = if self.datapath.kernel().is_some() { EXHAUSTION_TIMEOUT } else { Duration::ZERO };
        let deadline = Instant::now() + timeout;

        loop {
            let capacity_grew = self.ips.capacity_grew.notified();
            let error = match self.ips.ipam.lock().allocate(id) {
                Ok(ips) => return Ok(ips),
                Err(error @ IpamError::Exhausted(_)) => Status::resource_exhausted(error.to_string()),
                Err(error) => return Err(Status::unavailable(error.to_string())),
            };
            if tokio::time::timeout_at(deadline, capacity_grew).await.is_err() {
                self.ips.has_timed_out.store(true, Ordering::Relaxed);
                return Err(error);
            }
        }
    }

    /// Returns the node's blocks if they are full and no further block is expected.
    pub(in crate::pods) fn exhausted_blocks(&self) -> Option<String> {
        let expects_block = self.datapath.kernel().is_some() && !self.ips.has_timed_out.load(Ordering::Relaxed);
        let ipam = self.ips.ipam.lock();
        (ipam.is_exhausted() && !expects_block).then(|| format_blocks(ipam.blocks()))
    }

    /// Releases a sandbox's IPs, if it has any.
    pub(super) fn release_ips(&self, id: &str) {
        if self.datapath.kernel().is_some() {
            self.ips.lingering.lock().push(id.to_owned());
            self.ips.has_lingering.notify_one();
        } else {
            self.ips.ipam.lock().release(id);
        }
    }

    /// Deletes the conntrack entries of stopped sandboxes and then releases their IPs and host routes. Never returns.
    pub(super) async fn release_lingering_ips(&self) {
        loop {
            self.ips.has_lingering.notified().await;
            let ids = std::mem::take(&mut *self.ips.lingering.lock());
            let lingering_ips = || -> Vec<IpAddr> {
                let ipam = self.ips.ipam.lock();
                ids.iter().filter_map(|id| ipam.get(id)).flat_map(PodIps::iter).collect()
            };
            if lingering_ips().is_empty() {
                continue;
            }

            // An IP that is inherited meanwhile has live connections.
            tokio::time::sleep(CONNTRACK_LINGER).await;
            let ips = lingering_ips();
            if let Err(error) = blocking::run(move || cni::kernel::delete_flows(&ips)).await {
                tracing::warn!(%error, "releasing Pod IPs that may still have conntrack entries");
            }

            let mut ipam = self.ips.ipam.lock();
            let outside_blocks = ipam.outside_blocks();
            ids.iter().for_each(|id| ipam.release(id));

            // An IP of a former block has a host route, which would shadow the route to the block's new node.
            if ipam.outside_blocks() != outside_blocks
                && let Err(error) = self.datapath.route(&ipam)
            {
                tracing::warn!(%error, "failed to delete the routes of released Pod IPs");
            }
            self.ips.capacity_grew.notify_waiters();
        }
    }

    /// Parses the blocks in `list`. The userspace datapath has no IPv6.
    fn usable_blocks(&self, list: &str) -> Result<Vec<IpNet>, PodsError> {
        let mut blocks = parse_blocks(list)?;
        match &self.datapath {
            Datapath::Userspace => blocks.retain(|block| block.addr().is_ipv4()),
            Datapath::Kernel(_) if blocks.iter().any(|block| block.addr().is_loopback()) => {
                return Err(PodsError::LoopbackCidr(list.to_owned()));
            }
            Datapath::Kernel(_) | Datapath::Plugins(_) => {}
        }
        Ok(blocks)
    }

    fn read_pod_cidr(&self) -> Result<Option<String>, PodsError> {
        let path = self.pod_cidr_path();
        mirror::repair(&path, |list| parse_blocks(list).is_ok());
        match std::fs::read_to_string(&path) {
            Ok(list) => Ok(Some(list)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(io_error("read", &path)(error).into()),
        }
    }

    fn pod_cidr_path(&self) -> PathBuf {
        self.root.join(POD_CIDR_FILE)
    }
}
