//! Finds the cluster's servers on the local subnets when none of their known addresses works.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::future::join_all;
use node_network::HostAddresses;
use tokio::time::timeout;

use super::{HANDSHAKE_TIMEOUT, Identity};
use crate::pool::{self, Address};

/// The delay between searches, which grows during an outage.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(30);

impl Identity {
    /// Searches for servers whenever all of them are unreachable. Never returns.
    pub(crate) async fn discover_servers(self: Arc<Self>) {
        let mut backoff = BACKOFF_MIN;
        loop {
            let idle_since = tokio::time::Instant::now();
            self.servers.unreachable.notified().await;
            if idle_since.elapsed() > BACKOFF_MAX {
                backoff = BACKOFF_MIN;
            }

            let found = self.search().await;
            for address in &found {
                tracing::warn!(%address, "found server at a new address");
            }
            self.servers.set_discovered(found);

            tokio::time::sleep(backoff).await;
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
    }

    /// Returns the new addresses at which a server has presented a certificate from the cluster CA.
    async fn search(&self) -> Vec<Address> {
        let known = self.servers.all();
        let remote = known.iter().filter(|address| !address.is_loopback() && address.host != "localhost");
        let ports: BTreeSet<u16> = remote.map(|address| address.port).collect();
        if ports.is_empty() {
            return Vec::new();
        }

        let host = HostAddresses::read().inspect_err(|error| tracing::debug!(%error, "failed to read the addresses"));
        let candidates = lan_discovery::query(&host.unwrap_or_default().broadcast_subnets(), &ports).await;
        let addresses = candidates.iter().map(|candidate| candidate.address);
        let addresses = addresses.map(|address| Address { host: address.ip().to_string(), port: address.port() });

        let new = addresses.filter(|address| !known.contains(address));
        join_all(new.map(|address| self.verify(address))).await.into_iter().flatten().collect()
    }

    async fn verify(&self, address: Address) -> Option<Address> {
        let tls = pool::tls(self.trust.cluster.clone(), Arc::default());
        timeout(HANDSHAKE_TIMEOUT, pool::connect_tls(&address, tls, true)).await.ok()?.ok()?;
        Some(address)
    }
}
