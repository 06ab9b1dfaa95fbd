//! Holds the virtual IP while this server is the Raft leader.
//!
//! Each renewal directly follows a quorum's acknowledgement of a heartbeat. Renewals therefore stop when a partition
//! begins, and they need no messages or disk writes of their own.

use std::{net::IpAddr, sync::Arc, time::Duration};

use component_base::{Backoff, Tasks, blocking};
use parking_lot::Mutex;
use raft::RaftStore;
use tokio::time::{Instant, sleep};
use virtual_ip::{Error, RENEW_INTERVAL, VirtualIp};

use crate::{Config, Network, ServerError};

/// Limits leadership transfers while no server can hold the IP.
const RESIGN_BACKOFF: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(600));
/// How long a former leader keeps serving the IP, so that there is no gap before its successor announces it. This is
/// within the lifetime of the last renewal, so it does not prolong a conflict.
const OVERLAP: Duration = Duration::from_millis(500);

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
    address: Arc<Mutex<VirtualIp>>,
    resign_backoff: Backoff,
    next_resignation: Instant,
}

impl Holder {
    /// A server that `has_state` also starts without the IP's subnet, because its node may have to run while the
    /// network is down.
    pub fn open(ip: IpAddr, has_state: bool) -> Result<Self, ServerError> {
        let address = match VirtualIp::open(ip) {
            Err(error @ Error::NoSubnet) if has_state => {
                tracing::warn!(%ip, %error, "this server cannot hold the virtual IP yet");
                VirtualIp::new(ip)
            }
            opened => opened.map_err(|source| ServerError::VirtualIp { ip, source })?,
        };

        let address = Arc::new(Mutex::new(address));
        Ok(Self { ip, address, resign_backoff: RESIGN_BACKOFF, next_resignation: Instant::now() })
    }

    /// Runs until `tasks` stop, and then releases the IP.
    pub async fn run(mut self, store: RaftStore, tasks: Tasks) {
        let stopping = tasks.stopping();
        while stopping.run_until_cancelled(store.wait_for_quorum_ack()).await.is_some() {
            let held = self.hold(&store, &tasks).await;
            if let Err(error) = self.call(VirtualIp::release).await {
                tracing::warn!(ip = %self.ip, %error, "failed to release the virtual IP");
            }

            match held {
                Ok(()) => tracing::info!(ip = %self.ip, "released the virtual IP"),
                Err(error) => self.hand_over(&store, error).await,
            }
        }
    }

    /// Renews the IP until the leadership ends or `tasks` stop. A renewal is never cancelled, or it could follow the
    /// release.
    async fn hold(&mut self, store: &RaftStore, tasks: &Tasks) -> Result<(), Error> {
        let stopping = tasks.stopping();
        let mut leadership = store.leadership();
        self.call(VirtualIp::renew).await?;
        self.resign_backoff.reset();
        tracing::info!(ip = %self.ip, "acquired the virtual IP");

        loop {
            let confirmed = async {
                sleep(RENEW_INTERVAL).await;
                store.wait_for_quorum_ack().await;
            };
            tokio::select! {
                () = confirmed => {}
                _ = leadership.changed() => {
                    stopping.run_until_cancelled(sleep(OVERLAP)).await;
                    return Ok(());
                }
                () = stopping.cancelled() => return Ok(()),
            }
            self.call(VirtualIp::renew).await?;
        }
    }

    /// Lets another server try. Raft may use a different interface than the IP, and then does not notice the fault.
    async fn hand_over(&mut self, store: &RaftStore, error: Error) {
        if Instant::now() >= self.next_resignation {
            tracing::warn!(ip = %self.ip, %error, "failed to hold the virtual IP; transferring leadership if possible");
            self.next_resignation = Instant::now() + self.resign_backoff.next_delay();
            store.resign().await;
        }
        sleep(RENEW_INTERVAL).await;
    }

    /// Netlink requests wait for the RTNL lock, so they run off the async threads.
    async fn call(&self, method: fn(&mut VirtualIp) -> Result<(), Error>) -> Result<(), Error> {
        let address = self.address.clone();
        blocking::run(move || method(&mut address.lock())).await
    }
}
