//! Bank transfers on replicated SQLite, with one Pod on each of three nodes.
//!
//! A [`Load`] records a [`history`] of transfers and reads. Afterwards each replica runs `PRAGMA integrity_check` and returns
//! the ledger, against which [`check`] verifies that the history is strictly serializable. A [`Failover`] measures how long
//! writes stall when one host is lost.
//!
//! Transfers are too frequent for revocable read leases, so the Pods also serve two read-mostly registers, in the key-value store
//! and in SQLite. No result may be lower than one from before its request, or higher than the number of increments.

pub mod check;
mod database;
mod failover;
pub mod history;
mod load;
mod register;
mod replica;

use std::{
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use http::Method;
use serde_json::{Value, json};
use tokio::task::spawn_blocking;

use self::{
    check::Stats,
    database::Database,
    register::Register,
    replica::{Replica, RequestError},
};
pub use self::{
    failover::{Failover, Role},
    load::Load,
    register::RegisterStats,
};
use crate::{
    cluster::{Cluster, Host},
    liveness::eventually,
    pods::{READY_TIMEOUT, manifests::REGISTRY},
};

const REPLICAS: usize = 3;
/// The name of `probe-bank.wasm` in the cluster registry.
const IMAGE: &str = "probe-bank:v1";
/// Unlike a Pod IP, a host port stays the same after a restart.
const HOST_PORT: u16 = 8098;
/// Deadline for a request to succeed on a healthy cluster, with headroom for slow hosts.
const REQUEST_DEADLINE: Duration = Duration::from_secs(90);

/// The deployed replicas, and the histories of their databases.
#[derive(Debug)]
pub struct Bank {
    cluster: Arc<Cluster>,
    replicas: Vec<Replica>,
    /// All replicas write to it concurrently.
    busy: Database,
    /// It is written rarely enough for readers to get short leases.
    quiet: Database,
    /// One in the key-value store, and one in SQLite.
    registers: [Register; 2],
}

impl Bank {
    /// Runs `probe-bank.wasm` from `guests` on the first three nodes, and waits until it responds. This does not create the
    /// guest store yet.
    ///
    /// # Errors
    /// Fails if a request fails or a Pod does not start.
    pub async fn deploy(cluster: Arc<Cluster>, guests: &Path) -> Result<Arc<Self>, String> {
        let nodes: Vec<Host> = cluster.nodes().into_iter().take(REPLICAS).collect();
        cluster.subcommand(&[0], &["image", "push", &guests.join("probe-bank.wasm").to_string_lossy(), IMAGE]).await?;
        let daemon_sets = "/apis/apps/v1/namespaces/default/daemonsets";
        cluster.request(0, Method::POST, daemon_sets, Some(&daemon_set(&nodes))).await?;

        let replica = |(index, node)| Replica { cluster: cluster.clone(), index, node, timeout: replica::TIMEOUT };
        let replicas = nodes.into_iter().enumerate().map(replica).collect();
        let busy = Database::new("busy");
        let quiet = Database::new("quiet");
        let registers = [
            Register::new("key-value", "keyvalue_leased_reads_total"),
            Register::new("register", "sqlite_leased_reads_total"),
        ];
        let bank = Arc::new(Self { cluster, replicas, busy, quiet, registers });
        for index in 0..bank.replicas.len() {
            bank.retry(READY_TIMEOUT, index, |_, replica| replica.request("/", |_, _| {})).await?;
        }
        Ok(bank)
    }

    /// Creates the databases, and with them the guest store. Failed attempts are repeated, and cancelling is safe.
    ///
    /// # Errors
    /// Fails if no attempt succeeds within the deadline.
    pub async fn create(self: &Arc<Self>) -> Result<(), String> {
        self.retry(REQUEST_DEADLINE, 0, |bank, replica| bank.busy.create(replica)).await?;
        self.retry(REQUEST_DEADLINE, 0, |bank, replica| bank.quiet.create(replica)).await
    }

    /// Waits until every replica commits again. A [`Load`] must be running, and all faults must have healed.
    ///
    /// # Errors
    /// Fails if a replica commits nothing, although its Pod has had the time to restart.
    pub async fn verify_recovery(&self) -> Result<(), String> {
        self.wait_for_commits(&[], Instant::now(), READY_TIMEOUT).await?;
        Ok(())
    }

    /// Waits until each replica that is not `down` has committed a transfer that started after `since`, and returns how long
    /// the slowest took. A [`Load`] must be running.
    ///
    /// # Errors
    /// Fails if a replica has not done so within `deadline`.
    pub async fn wait_for_commits(
        &self,
        down: &[Host],
        since: Instant,
        deadline: Duration,
    ) -> Result<Duration, String> {
        let mut slowest = Duration::ZERO;
        for replica in self.replicas.iter().filter(|replica| !down.contains(&replica.node)) {
            slowest = slowest.max(eventually(deadline, || async { self.busy.time_to_commit(replica, since) }).await?);
        }
        Ok(slowest)
    }

    /// Waits until both registers have been read, and both services have served reads under a lease. A [`Load`] must be
    /// running [with registers](Load::with_registers).
    ///
    /// # Errors
    /// Fails if that does not happen within the deadline.
    pub async fn wait_for_leased_reads(&self) -> Result<(), String> {
        let check = || async {
            let stats = self.register_stats();
            let is_leased = stats.iter().all(|stats| stats.reads > 0 && stats.leased_reads > 0);
            if is_leased { Ok(()) } else { Err(format!("a register is not read under a lease: {stats:?}")) }
        };
        eventually(REQUEST_DEADLINE, check).await
    }

    /// Returns the longest time in which no replica committed, since the last check.
    pub fn longest_stall(&self) -> Duration {
        self.busy.longest_stall()
    }

    /// Audits the databases through every replica, checks the history since the last call, and returns the violations. No
    /// [`Load`] may be running.
    pub async fn check(self: &Arc<Self>) -> Vec<String> {
        let databases: [fn(&Self) -> &Database; 2] = [|bank| &bank.busy, |bank| &bank.quiet];
        for database in databases {
            // Each node has a page cache of its own.
            for index in 0..self.replicas.len() {
                let audit = self.retry(REQUEST_DEADLINE, index, move |bank, replica| database(bank).audit(replica));
                let violations = match audit.await {
                    Ok(audit) => database(self).check(&audit, self.cluster.dir()),
                    Err(cause) => vec![cause],
                };
                if !violations.is_empty() {
                    return violations;
                }
            }
        }
        self.registers.iter().filter_map(Register::take_violation).collect()
    }

    /// Returns the counts of all checks so far.
    pub fn stats(&self) -> Stats {
        let mut stats = self.busy.stats();
        stats += self.quiet.stats();
        stats
    }

    /// Returns the counts of the key-value register and of the SQLite register.
    pub fn register_stats(&self) -> [RegisterStats; 2] {
        self.registers.each_ref().map(Register::stats)
    }

    /// Repeats a blocking request to one replica until it succeeds or reports corruption.
    async fn retry<T: Send + 'static>(
        self: &Arc<Self>,
        deadline: Duration,
        index: usize,
        request: impl Fn(&Self, &Replica) -> Result<T, RequestError> + Copy + Send + 'static,
    ) -> Result<T, String> {
        let describe = |error: RequestError| format!("the bank on {}: {error}", self.replicas[index].node);
        let attempt = || async move {
            let bank = self.clone();
            let result = spawn_blocking(move || request(&bank, &bank.replicas[index])).await;
            match result.expect("a request does not panic") {
                Ok(output) => Ok(Ok(output)),
                // The inner error is final, so it ends the wait.
                Err(error @ RequestError::Corrupt(_)) => Ok(Err(describe(error))),
                Err(error) => Err(describe(error)),
            }
        };
        eventually(deadline, attempt).await?
    }
}

fn daemon_set(nodes: &[Host]) -> Value {
    let names: Vec<_> = nodes.iter().map(Host::to_string).collect();
    let on_nodes = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": names}]});
    json!({
        "metadata": {"name": "bank"},
        "spec": {"selector": {"matchLabels": {"app": "bank"}}, "template": {
            "metadata": {"labels": {"app": "bank"}, "annotations": {"coracle.dev/sqlite": "cluster:bank"}},
            "spec": {
                "affinity": {"nodeAffinity": {
                    "requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [on_nodes]},
                }},
                "tolerations": [{"operator": "Exists", "effect": "NoExecute"}],
                "containers": [{
                    "name": "bank",
                    "image": format!("{REGISTRY}/{IMAGE}"),
                    "ports": [{"containerPort": 8080, "hostPort": HOST_PORT}],
                }],
            },
        }},
    })
}
