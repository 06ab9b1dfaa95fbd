//! Outages: combinations of faults that last until the rest of the cluster has shown that it still works.
//!
//! Random faults heal within seconds, so they cannot show that the cluster makes progress during one. An outage begins
//! on a healthy cluster and does not heal by itself.
//!
//! | Outage | Check |
//! |---|---|
//! | `full-server`, `dead-full-server` | The other servers accept writes, the bank commits, and running nodes serve their Services |
//! | `blackout` | The only server that returns serves its Services without a quorum |

use std::{
    fmt,
    time::{Duration, Instant},
};

use clap::ValueEnum;
use rand::{RngExt, rngs::StdRng, seq::IndexedRandom};
use tokio::time::sleep;

use crate::{
    bank::Bank,
    cluster::{Cluster, Host, Server},
    liveness::verify_writable,
    machines::{conditions::Condition, disk::Filler},
    pods::Workload,
};

/// Deadline for each check, with headroom for slow hosts.
const DEADLINE: Duration = Duration::from_secs(90);
/// Time for a server under write load to notice that its disk is full. A check before then would be vacuous.
const DETECTION_TIME: Duration = Duration::from_secs(6);
/// Time for a node to persist its offline cache, which it writes 5 s after a change.
const CACHE_WRITE_TIME: Duration = Duration::from_secs(10);
/// The same if a write has failed, which the node retries after 60 s.
const CACHE_RETRY_TIME: Duration = Duration::from_secs(70);

/// A kind of outage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Outage {
    /// One server's disk stays full; the others must accept writes, and all nodes must serve their Pods
    FullServer,
    /// One server's disk fills and it loses power; the others must accept writes and serve their Pods
    DeadFullServer,
    /// All servers lose power and only one returns; its node must serve its Pods without a quorum
    Blackout,
}

impl fmt::Display for Outage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().expect("none is skipped").get_name())
    }
}

/// A healthy cluster on which outages are tested.
pub struct Site<'a> {
    /// The cluster.
    pub cluster: &'a Cluster,
    /// The number of its servers.
    pub servers: usize,
    /// Its Pods, if it has nodes.
    pub workload: Option<&'a Workload>,
    /// Its bank, under load.
    pub bank: Option<&'a Bank>,
    /// The start of the round. Older faults have no effects left.
    pub round_start: Instant,
}

impl Site<'_> {
    /// Causes `outage` and checks the rest of the cluster. Hosts that lost power stay off.
    ///
    /// # Errors
    /// Fails if a check fails, or a fault cannot be injected.
    pub async fn test(&self, outage: Outage, random: &mut StdRng) -> Result<(), String> {
        let server = match outage {
            Outage::FullServer | Outage::DeadFullServer => random.random_range(0..self.servers),
            Outage::Blackout => self.choose_survivor(random),
        };
        let host = Host::Server(server);
        self.cluster.annotate_logs(&format!("{outage} {host}"));

        let checked = match outage {
            Outage::FullServer | Outage::DeadFullServer => {
                let filler = if random.random() { Filler::Once } else { Filler::Hoarding };
                let check = self.check_with_full_server(server, outage == Outage::DeadFullServer);
                self.cluster.machine(host).with_full_disk(filler, check).await?
            }
            Outage::Blackout => self.check_blackout(server).await,
        };
        self.cluster.annotate_logs(&format!("{outage} {host} ended: {checked:?}"));
        checked.map_err(|cause| format!("during {outage} of {host}: {cause}"))
    }

    async fn check_with_full_server(&self, full: Server, loses_power: bool) -> Result<(), String> {
        sleep(DETECTION_TIME).await;
        let down = if loses_power { vec![Host::Server(full)] } else { Vec::new() };
        let _unplugged = self.cluster.cut_power(&down).await?;

        for server in (0..self.servers).filter(|server| *server != full) {
            let writable = verify_writable(&self.cluster.client(server), DEADLINE).await;
            writable.map_err(|cause| format!("{}: {cause}", Host::Server(server)))?;
        }
        if let Some(bank) = self.bank {
            bank.wait_for_commits(&[Host::Server(full)], Instant::now(), DEADLINE).await?;
        }
        self.verify_local_service(&down).await
    }

    async fn check_blackout(&self, survivor: Server) -> Result<(), String> {
        sleep(if self.may_lack_cache(survivor) { CACHE_RETRY_TIME } else { CACHE_WRITE_TIME }).await;
        let survivor = Host::Server(survivor);
        let down: Vec<Host> = (0..self.servers).map(Host::Server).filter(|host| *host != survivor).collect();

        let (unplugged, rebooted) = tokio::join!(self.cluster.cut_power(&down), self.cluster.power_off(survivor));
        let _unplugged = unplugged?;
        rebooted?;
        self.cluster.start(survivor, None).await?;
        self.verify_local_service(&down).await
    }

    async fn verify_local_service(&self, down: &[Host]) -> Result<(), String> {
        match self.workload {
            Some(workload) => workload.verify_local_service(down, DEADLINE).await,
            None => Ok(()),
        }
    }

    /// Prefers a server whose offline cache is complete, to avoid the long wait.
    fn choose_survivor(&self, random: &mut StdRng) -> Server {
        let preferred: Vec<Server> = (0..self.servers).filter(|server| !self.may_lack_cache(*server)).collect();
        preferred.choose(random).copied().unwrap_or_default()
    }

    /// Whether the server's node started with an empty disk in this round, and may have failed to write its cache.
    fn may_lack_cache(&self, server: Server) -> bool {
        let conditions = self.cluster.machine(Host::Server(server)).conditions();
        [Condition::DiskWiped, Condition::DiskFull]
            .into_iter()
            .all(|held| conditions.held_since(held, self.round_start))
    }
}
