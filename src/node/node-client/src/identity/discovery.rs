//! Finds the cluster's servers on the local subnets when none of their known addresses works.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use api_client::pool::{self, Address};
use component_base::Backoff;
use futures::future::join_all;
use node_network::HostAddresses;

use super::Identity;

/// The delay between searches, which grows during an outage.
const SEARCH_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// An outage counts as a new one if no search was needed for this long.
const BACKOFF_RESET: Duration = Duration::from_secs(30);

impl Identity {
    /// Searches for servers whenever all of them are unreachable. Never returns.
    pub async fn discover_servers(self: Arc<Self>) {
        let mut backoff = SEARCH_BACKOFF;
        loop {
            let idle_since = tokio::time::Instant::now();
            self.servers.unreachable.notified().await;
            if idle_since.elapsed() > BACKOFF_RESET {
                backoff.reset();
            }

            let found = self.search().await;
            for address in &found {
                tracing::warn!(%address, "found server at a new address");
            }
            self.servers.set_discovered(found);

            backoff.wait().await;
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
        let candidates = net_utils::lan_discovery::query(&host.unwrap_or_default().broadcast_subnets(), &ports).await;
        let addresses = candidates.iter().map(|candidate| candidate.address);
        let addresses = addresses.map(|address| Address { host: address.ip().to_string(), port: address.port() });

        let new = addresses.filter(|address| !known.contains(address));
        join_all(new.map(|address| self.verify(address))).await.into_iter().flatten().collect()
    }

    async fn verify(&self, address: Address) -> Option<Address> {
        let tls = pool::tls(self.trust.cluster.clone(), Arc::default());
        pool::connect_tls(&address, tls).await.ok()?;
        Some(address)
    }
}
