//! The loss of one host of a healthy cluster, and the time until the bank's other replicas commit again.
//!
//! The host is the guest store's leader, a follower or the holder of the write lock. The time includes a client's pause of up to
//! 250 ms, and is only reported.

use std::{
    fmt,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use rand::{SeedableRng, rngs::StdRng, seq::IndexedRandom};
use tokio::sync::mpsc;

use super::{Bank, Replica, database::Method};
use crate::{cluster::Host, liveness::eventually};

/// Deadline for each step, with headroom for slow hosts. The time of the failover is reported, and not asserted.
const DEADLINE: Duration = Duration::from_secs(90);
/// How long the lock holder waits before its commit. It is lost long before that.
const HOLD: Duration = Duration::from_secs(10);

/// The role of the host that is lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// The guest store's leader.
    Leader,
    /// A node in a transaction that holds the write lock. It is not the leader.
    LockHolder,
    /// Another server.
    Follower,
}

/// A way to lose a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Failover {
    /// The role of the host.
    pub role: Role,
    /// Whether its link goes down too. Otherwise its kernel resets the connections of the killed processes.
    pub is_silent: bool,
}

impl Failover {
    /// Every kind. Any three consecutive ones cover all roles.
    pub const ALL: [Self; 6] = [
        Self { role: Role::Leader, is_silent: true },
        Self { role: Role::LockHolder, is_silent: false },
        Self { role: Role::Follower, is_silent: true },
        Self { role: Role::Leader, is_silent: false },
        Self { role: Role::LockHolder, is_silent: true },
        Self { role: Role::Follower, is_silent: false },
    ];

    /// Kills all processes of a host, and returns the time until every other replica has committed a transfer that
    /// started afterwards. A [`Load`](super::Load) must be running. The host stays off.
    ///
    /// # Errors
    /// Fails if a replica does not commit within the deadline.
    pub async fn test(self, bank: &Arc<Bank>, servers: usize, random: &mut StdRng) -> Result<Duration, String> {
        let cluster = &bank.cluster;
        let find_leader = || async { cluster.guest_leader().await.ok_or("the guest store has no leader".to_owned()) };
        let leader = Host::Server(eventually(DEADLINE, find_leader).await?);
        let host = match self.role {
            Role::Leader => leader,
            Role::Follower => {
                let followers: Vec<_> = (0..servers).map(Host::Server).filter(|host| *host != leader).collect();
                *followers.choose(random).ok_or("the guest store has no follower")?
            }
            Role::LockHolder => {
                let others: Vec<_> = bank.replicas.iter().filter(|replica| replica.node != leader).collect();
                let holder = others.choose(random).ok_or("only the leader has a replica")?;
                take_lock(bank, holder, StdRng::from_rng(random)).await?;
                holder.node
            }
        };

        cluster.annotate_logs(&format!("{self}: {host}"));
        let lost = Instant::now();
        let _unplugged = if self.is_silent {
            Some(cluster.cut_power(&[host]).await?)
        } else {
            cluster.power_off(host).await?;
            None
        };

        // A transfer that started while the host was being killed may have committed with its help.
        let down = Instant::now();
        let resumed = bank.wait_for_commits(&[host], down, DEADLINE).await;
        cluster.annotate_logs(&format!("{self} ended: {resumed:?}"));
        Ok(down - lost + resumed.map_err(|cause| format!("after {self} ({host}): {cause}"))?)
    }
}

impl fmt::Display for Failover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fault = if self.is_silent { "power loss" } else { "kill" };
        let role = match self.role {
            Role::Leader => "the guest store's leader",
            Role::LockHolder => "the lock holder",
            Role::Follower => "a follower",
        };
        write!(f, "{fault} of {role}")
    }
}

/// Starts a slow transaction, and returns once it holds the write lock.
async fn take_lock(bank: &Arc<Bank>, replica: &Replica, mut random: StdRng) -> Result<(), String> {
    let (sender, mut locked) = mpsc::unbounded_channel();
    let node = replica.node;
    let bank = bank.clone();
    let replica = replica.clone();
    // The request ends when its host is killed.
    thread::spawn(move || {
        bank.busy.transfer(&replica, Method::Slow(HOLD), &mut random, || {
            // The receiver is dropped only if the run was interrupted.
            let _ = sender.send(());
        });
    });
    locked.recv().await.ok_or_else(|| format!("failed to take the write lock on {node}"))
}
