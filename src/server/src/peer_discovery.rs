//! Finds servers whose address has changed.
//!
//! A server records its new address in the Raft membership, but that needs a quorum, which several servers that move
//! together do not have. So a server that fails to reach a peer exchanges addresses with the others, and queries the
//! local subnets. It uses an address only if the peer has authenticated there, or has reported it over an authenticated
//! connection.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use futures::future::join_all;
use raft::{Member, PeerStream, RaftStore};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::{
    HostNetwork, is_loopback,
    json_lines::{receive, send},
    peers::Peers,
};

const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(4);
/// The delay between searches, which grows while a peer stays unreachable.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(30);

#[derive(Serialize, Deserialize)]
struct Request {
    /// The sender's advertised `HOST:PORT`.
    address: String,
}

#[derive(Serialize, Deserialize)]
struct Response {
    /// The addresses at which the sender dials each member.
    addresses: BTreeMap<u64, String>,
}

/// The search for moved peers, and this server's part in theirs.
pub struct PeerDiscovery {
    pub store: RaftStore,
    pub peers: Arc<Peers>,
    pub host: Arc<dyn HostNetwork>,
    /// This server's `HOST:PORT`.
    pub advertised: String,
}

impl PeerDiscovery {
    /// Searches for unreachable peers whenever a connection fails. Never returns.
    pub async fn run(self: Arc<Self>) {
        let mut backoff = BACKOFF_MIN;
        loop {
            self.peers.dial_failed.notified().await;
            let found_all = self.search().await;

            backoff = if found_all { BACKOFF_MIN } else { (backoff * 2).min(BACKOFF_MAX) };
            tokio::time::sleep(backoff).await;
        }
    }

    /// Responds to queries from the subnet of `address`, if it is one of the host's. A wildcard selects the preferred
    /// subnet.
    pub async fn respond_on_lan(self: Arc<Self>, address: SocketAddr) {
        if address.ip().is_loopback() {
            return;
        }

        let matches = |ip: IpAddr| address.ip() == ip || address.ip().is_unspecified();
        let subnet = self.host.discovery_subnets().into_iter().find(|subnet| matches(subnet.addr().into()));
        if let Some(subnet) = subnet
            && let Err(error) = lan_discovery::respond(subnet, address.port(), self.store.id()).await
        {
            tracing::warn!(%error, %address, "failed to listen for discovery queries; disable them with --lan-discovery=false");
        }
    }

    /// Serves one request of the peer that was authenticated as member `from`.
    ///
    /// # Errors
    /// Fails if the peer is not a current member, or the connection fails.
    pub async fn serve_peer(&self, mut stream: impl PeerStream, from: u64) -> io::Result<()> {
        let members = self.store.members();
        let peer = members.iter().find(|member| member.id == from);
        let peer = peer.ok_or_else(|| io::Error::other(format!("server {from} is not a member")))?;

        let serve = async {
            let Request { address } = receive(&mut stream).await?;
            // An unchanged DNS name must not replace the IP at which the peer was found.
            if address != peer.server.peer_address {
                self.peers.relocate(peer, address);
            }
            let addresses = members.iter().map(|member| (member.id, self.address(member))).collect();
            send(&mut stream, &Response { addresses }).await
        };
        timeout(EXCHANGE_TIMEOUT, serve).await?
    }

    /// Returns whether every peer is reachable afterwards.
    async fn search(&self) -> bool {
        let mut others = self.store.members();
        others.retain(|member| member.id != self.store.id());
        let responses = join_all(others.iter().map(|member| self.exchange(member.id, self.address(member)))).await;

        let (mut missing, mut candidates) = (Vec::new(), BTreeSet::new());
        for (member, response) in others.iter().zip(responses) {
            match response {
                Ok(response) => candidates.extend(response.addresses),
                Err(_) => missing.push(member),
            }
        }
        candidates.extend(self.query_lan(&missing).await);

        join_all(missing.iter().map(|member| self.relocate(member, &candidates))).await.into_iter().all(|found| found)
    }

    async fn query_lan(&self, missing: &[&Member]) -> Vec<(u64, String)> {
        let addresses = missing.iter().map(|member| &member.server.peer_address).filter(|it| !is_loopback(it));
        let ports: BTreeSet<u16> = addresses.filter_map(|address| address.rsplit_once(':')?.1.parse().ok()).collect();
        if ports.is_empty() {
            return Vec::new();
        }

        let candidates = lan_discovery::query(&self.host.discovery_subnets(), &ports).await;
        candidates.into_iter().map(|candidate| (candidate.member_id, candidate.address.to_string())).collect()
    }

    /// Tries the candidate addresses of `member`, and returns whether it is at one of them.
    async fn relocate(&self, member: &Member, candidates: &BTreeSet<(u64, String)>) -> bool {
        let recorded = &member.server.peer_address;
        let addresses = candidates.iter().filter(|(id, address)| *id == member.id && address != recorded);
        let addresses: Vec<String> = addresses.map(|(_, address)| address.clone()).collect();
        let results = join_all(addresses.iter().map(|address| self.exchange(member.id, address.clone()))).await;

        let verified = addresses.into_iter().zip(results).find(|(_, result)| result.is_ok());
        verified.map(|(address, _)| self.peers.relocate(member, address)).is_some()
    }

    async fn exchange(&self, id: u64, address: String) -> io::Result<Response> {
        let exchange = async {
            let mut stream = self.peers.connect_for_addresses(id, &address).await?;
            send(&mut stream, &Request { address: self.advertised.clone() }).await?;
            receive(&mut stream).await
        };
        timeout(EXCHANGE_TIMEOUT, exchange).await?
    }

    fn address(&self, member: &Member) -> String {
        self.peers.address(member.id, &member.server)
    }
}
