//! `bench state`: replicated and local SQLite compared with plain SQLite, and the cluster's key-value store compared with Valkey.
//!
//! Two Pods run the `probe-state` guest on one node. One uses the cluster's backends with their default limits. The other, the
//! baseline, has its databases on a `hostPath` volume with `synchronous=FULL`, and its keys in Valkey with `appendfsync always`.
//! All data is under `--work-dir`.
//!
//! Each count in `--servers` gets a new cluster: one `coracle up`, which the further servers join. They share the host's CPUs and
//! disk, and have no network latency between them. The baseline is never replicated.
//!
//! [`rates`], [`postgres`], [`api`] and [`large`] describe the parts, and [`target`] how their results are verified.

mod api;
mod large;
mod plain_sqlite;
mod postgres;
mod rates;
mod target;

use std::{
    fs,
    path::{Path, PathBuf},
};

use clap::ValueEnum;
use serde::Deserialize;
use serde_json::json;

use self::target::Target;
use crate::{
    Arguments,
    cluster::{Cluster, Workload},
    deadline::poll,
    error::{BenchError, try_all},
    peers::Valkey,
    report::{Report, progress},
    testbed::{address_for_pods, with_testbed},
};

pub const IMAGE: &str = "coracle.local/probe-state:v1";
/// The size of the database in all parts but `large`. It fits in the node's page cache.
const SMALL_MIB: u32 = 4;
/// The value of `PRAGMA synchronous` for `FULL`.
const SYNCHRONOUS_FULL: &str = "2";

/// A part of `state`. The variant names are the command-line values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Part {
    /// Point reads and commits per second, compared with plain SQLite, and the CPU time of a request with one read
    Sqlite,
    /// Commits per second, compared with the same guest on PostgreSQL with a synchronous standby
    Postgres,
    /// Key-value writes and reads per second, compared with Valkey
    Keyvalue,
    /// API latency with and without guest writes
    Api,
    /// A database of --database-mib, compared with a small one. Runs only for the first count in --servers
    Large,
}

/// A cluster with both Pods, each with a small database.
struct Setup<'a> {
    arguments: &'a Arguments,
    cluster: &'a Cluster,
    /// The prefix of all figures, such as `3 servers`.
    name: String,
    replicated: Target,
    baseline: Target,
    /// The host path of the baseline's database.
    baseline_file: PathBuf,
    valkey: Valkey,
}

/// The `guestStore` field of `/coracle/v1/members`.
#[derive(Deserialize)]
struct GuestStore {
    voters: Vec<u64>,
    leader: Option<u64>,
    error: Option<String>,
}

pub fn measure(arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    try_all(arguments.servers.iter().copied().enumerate(), |(index, servers)| {
        let parts = arguments.parts.iter().copied().filter(|&part| part != Part::Large || index == 0);
        let parts: Vec<Part> = parts.collect();
        if parts.is_empty() {
            return Ok(());
        }

        // The volume outlives the cluster that mounts it.
        let volume = arguments.temp_dir()?;
        let work = async |cluster: &Cluster| {
            let setup = Setup::deploy(arguments, cluster, servers, volume.path()).await?;
            let is_leader = is_guest_store_leader(cluster, servers).await?;
            report.record(
                format!("{}: the node's server is the guest store's leader", setup.name),
                "",
                is_leader.into(),
            );
            setup.measure(&parts, report).await
        };
        with_testbed(arguments, async |testbed| testbed.run_with_servers(servers, work).await)
    })
}

impl<'a> Setup<'a> {
    async fn deploy(
        arguments: &'a Arguments,
        cluster: &'a Cluster,
        servers: u16,
        volume: &Path,
    ) -> Result<Self, BenchError> {
        cluster.import(&arguments.guest_named("probe-state"), IMAGE).await?;
        let valkey = Valkey::start(arguments, address_for_pods(cluster).await?).await?;
        let volume = fs::canonicalize(volume).map_err(BenchError::file(volume))?;

        // A scan of the large database can exceed the default timeout.
        let workload =
            |name| Workload::new(name, IMAGE, arguments.port).annotation("coracle.dev/request-timeout-seconds", "0");
        let replicated = workload("replicated").annotation("coracle.dev/sqlite", "cluster:state");
        let baseline = workload("baseline")
            .annotation("coracle.dev/sqlite", "/data")
            .annotation("coracle.dev/key-value", &format!("redis://{}", valkey.address))
            .pod("volumes", json!([{"name": "data", "hostPath": {"path": volume}}]))
            .container("volumeMounts", json!([{"name": "data", "mountPath": "/data"}]));

        let replicated = Target::create(cluster.serve(&replicated).await?, "small", SMALL_MIB).await?;
        let baseline = Target::create(cluster.serve(&baseline).await?, "small", SMALL_MIB).await?;
        baseline.expect_pragma("synchronous", SYNCHRONOUS_FULL).await?;

        let name = if servers == 1 { "1 server".to_owned() } else { format!("{servers} servers") };
        Ok(Self { arguments, cluster, name, replicated, baseline, baseline_file: volume.join("small.db"), valkey })
    }

    async fn measure(&self, parts: &[Part], report: &mut Report) -> Result<(), BenchError> {
        for part in parts {
            progress(&format!("state: {}: {part:?}", self.name));
            self.cluster.processes.until_idle().await;
            match part {
                Part::Sqlite => rates::measure_sqlite(self, report).await?,
                Part::Postgres => postgres::measure(self, report).await?,
                Part::Keyvalue => rates::measure_keyvalue(self, report).await?,
                Part::Api => api::measure(self, report).await?,
                Part::Large => large::measure(self, report).await?,
            }

            for target in [&self.replicated, &self.baseline] {
                target.verify_writes().await?;
                target.expect_pragma("quick_check", "ok").await?;
            }
        }
        Ok(())
    }
}

/// Waits until all `servers` are voters of the guest store, and returns whether the first one is its leader.
async fn is_guest_store_leader(cluster: &Cluster, servers: u16) -> Result<bool, BenchError> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Members {
        guest_store: GuestStore,
    }

    poll(&format!("{servers} voters in the guest store"), async || {
        let members: Members = serde_json::from_str(&cluster.get("/coracle/v1/members").await?)?;
        let GuestStore { voters, leader, error } = members.guest_store;
        if let Some(error) = error {
            return Err(BenchError::Other(error));
        }

        // Member IDs increase in the order of joining.
        let first = voters.iter().copied().min();
        Ok((voters.len() == usize::from(servers) && leader.is_some()).then_some(leader == first))
    })
    .await
}
