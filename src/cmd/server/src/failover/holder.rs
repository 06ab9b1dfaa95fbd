//! Claims the virtual IP while this server is the Raft leader, and offers to hold it while it is a follower.
//!
//! Each confirmation of the claim directly follows a quorum's acknowledgement of a heartbeat. Confirmations therefore
//! stop when a partition begins, and they need no messages or disk writes of their own. Without them, the nodes of the
//! segment elect the holder; see [`virtual_ip`].

use std::{net::IpAddr, time::Duration};

use component_base::{Backoff, Tasks};
use kube::Client;
use raft::RaftStore;
use storage::Store;
use tokio::time::{Instant, sleep, timeout};
use virtual_ip::{Candidate, Error, OVERLAP, RENEW_INTERVAL, Rank};

use super::workloads::{self, Role};
use crate::{Config, Network, ServerError};

/// Limits leadership transfers while no server can hold the IP.
const RESIGN_BACKOFF: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(600));
/// Covers an election, and the interval between the leader's announcements.
const HOLDER_TIMEOUT: Duration = Duration::from_secs(3);

/// Waits until a host has the `virtual_ip`. A connection that begins earlier on the future holder is stuck in address
/// resolution, and fails after seconds with "no route to host".
pub async fn wait_for_holder(virtual_ip: Option<IpAddr>) {
    let Some(ip) = virtual_ip else { return };
    if timeout(HOLDER_TIMEOUT, Candidate::join(ip).wait_for_holder()).await.is_err() {
        tracing::warn!(%ip, "no host on this segment has the virtual IP yet");
    }
}

/// Transfers the leadership if possible, and returns once the clients of the `virtual_ip` have moved too.
pub async fn resign(store: &RaftStore, virtual_ip: Option<IpAddr>) {
    let is_handover = virtual_ip.is_some() && store.leadership().borrow().is_some() && store.members().len() > 1;
    store.resign().await;
    if is_handover {
        // Clients do not acknowledge an announcement.
        sleep(OVERLAP).await;
    }
}

/// Rejects a virtual IP that could also be allocated to a Pod or a Service.
pub fn check_cidrs(config: &Config, network: &Network) -> Result<(), ServerError> {
    let Some(ip) = config.failover.virtual_ip else { return Ok(()) };
    let mut cidrs = network.cluster.pods.iter().chain(network.cluster.services.iter());
    cidrs.find(|cidr| cidr.contains(&ip)).map_or(Ok(()), |cidr| Err(ServerError::VirtualIpInCidr { ip, cidr }))
}

pub struct Holder {
    ip: IpAddr,
    candidate: Candidate,
    resign_backoff: Backoff,
    next_resignation: Instant,
}

impl Holder {
    /// A server that `has_state` also starts without the IP's subnet, because its node may have to run while the
    /// network is down.
    pub fn open(ip: IpAddr, has_state: bool) -> Result<Self, ServerError> {
        match virtual_ip::check(ip) {
            Err(error @ Error::NoSubnet) if has_state => {
                tracing::warn!(%ip, %error, "this server cannot hold the virtual IP yet");
            }
            checked => checked.map_err(|source| ServerError::VirtualIp { ip, source })?,
        }

        let candidate = Candidate::join(ip);
        Ok(Self { ip, candidate, resign_backoff: RESIGN_BACKOFF, next_resignation: Instant::now() })
    }

    /// Runs until `tasks` stop.
    pub async fn run(mut self, role: Role, store: RaftStore, client: Client, tasks: Tasks) {
        let claim = async {
            match role {
                Role::Node => self.claim(&store, rank_with_node).await,
                Role::UserspaceDatapath => self.claim(&store, |_| Rank::Leader).await,
                Role::NoNode => {
                    if !workloads::has_server_node(client.clone()).await.unwrap_or(false) {
                        tokio::select! {
                            () = self.claim(&store, |_| Rank::Leader) => {}
                            () = workloads::wait_for_server_node(client) => {}
                        }
                    }
                    self.claim(&store, |_| Rank::Witness).await;
                }
            }
        };
        tasks.stopping().run_until_cancelled(claim).await;
        self.candidate.leave().await;
    }

    /// Never returns.
    async fn claim(&mut self, store: &RaftStore, rank: fn(&Candidate) -> Rank) {
        loop {
            tokio::select! {
                () = store.wait_for_quorum_ack() => {}
                () = offer_follower(&self.candidate, store) => {}
            }
            let rank = rank(&self.candidate);
            self.candidate.confirm(rank);

            match self.candidate.fault() {
                Some(fault) if rank == Rank::Leader => self.hand_over(store, fault).await,
                Some(_) => {}
                None => self.resign_backoff.reset(),
            }
            sleep(RENEW_INTERVAL).await;
        }
    }

    /// Lets another server try. Raft may use a different interface than the IP, and then does not notice the fault.
    async fn hand_over(&mut self, store: &RaftStore, error: String) {
        if Instant::now() >= self.next_resignation {
            tracing::warn!(ip = %self.ip, %error, "failed to hold the virtual IP; transferring leadership if possible");
            self.next_resignation = Instant::now() + self.resign_backoff.next_delay();
            store.resign().await;
        }
    }
}

/// Ranks a follower above the hosts without a working API, because the leader may be a witness or off the segment.
/// Never returns.
async fn offer_follower(candidate: &Candidate, store: &RaftStore) {
    let leadership = store.leadership();
    loop {
        if leadership.borrow().is_none() && candidate.is_node_serving() && store.check_serving().is_ok() {
            candidate.confirm(Rank::Follower);
        }
        sleep(RENEW_INTERVAL).await;
    }
}

/// A leader whose node is starting or stopping leaves the IP with any host that serves.
fn rank_with_node(candidate: &Candidate) -> Rank {
    if candidate.is_node_ready() { Rank::Leader } else { Rank::Reserve }
}
