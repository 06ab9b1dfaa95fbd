//! `bench idle-site`: the block writes of idle servers, and the traffic of an idle agent with and without `--metered`.
//!
//! The first server's node runs four probed Pods and an app with a replicated SQLite database. The agent runs an MQTT trigger with
//! QoS 1. Snapshots have their default schedule.
//!
//! The traffic is every frame on the agent's link, with its Ethernet header, and includes the keep-alives to the broker. The writes
//! are those of the block device of `--work-dir` between two syncs, so that file system must have no other user. They include the
//! agent's.
//!
//! To count only the site's writes, run it as root on a loop device:
//!
//! ```text
//! truncate -s 8G /var/tmp/flash.img && mkfs.ext4 -q -E lazy_itable_init=0,lazy_journal_init=0 /var/tmp/flash.img
//! mkdir -p /mnt/flash && mount -o loop /var/tmp/flash.img /mnt/flash
//! bench idle-site --coracle PATH --work-dir /mnt/flash --idle-seconds 900
//! ```

use std::{
    fs::{self, File},
    os::unix::fs::MetadataExt,
    path::Path,
    time::Duration,
};

use serde_json::json;
use tokio::time::sleep;

use crate::{
    Arguments,
    agent::Agent,
    cluster::{Cluster, Workload},
    command,
    error::BenchError,
    load,
    mosquitto::Broker,
    report::Report,
    testbed::with_testbed,
};

/// The name, the number of servers and the agent's flags of each cluster.
const CASES: [(&str, u16, &[&str]); 4] = [
    ("one server", 1, &[]),
    ("one server, metered", 1, &["--metered"]),
    ("two servers", 2, &[]),
    ("three servers", 3, &[]),
];
const DATABASE_IMAGE: &str = "probe-state:v1";
const TRIGGER_IMAGE: &str = "probe-events:v1";
const APP: &str = "probed";
const REPLICAS: u8 = 4;
const ROLLOUTS: u8 = 5;
/// Covers the delayed Events, status reports and cache writes that follow a rollout.
const SETTLE_TIME: Duration = Duration::from_secs(15);
const SECONDS_PER_DAY: f64 = 86_400.0;
const SECTOR_BYTES: f64 = 512.0;

pub fn measure(arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    for (case, servers, flags) in CASES.into_iter().filter(|(_, servers, _)| arguments.site_servers.contains(servers)) {
        with_testbed(arguments, async |testbed| {
            if testbed.outside.is_none() {
                return Err(BenchError::Other("run `idle-site` as root, with the kernel datapath".to_owned()));
            }

            let work = async |cluster: &Cluster| {
                let agent = Agent::join(arguments, testbed, cluster, "remote", flags).await?;
                let broker = Broker::start(arguments, cluster).await?;
                deploy_database(arguments, cluster).await?;
                deploy_trigger(arguments, cluster, &agent, &broker).await?;
                measure_cluster(arguments, cluster, case, servers, report).await
            };
            testbed.run_with_servers(servers, work).await
        })?;
    }
    Ok(())
}

async fn deploy_database(arguments: &Arguments, cluster: &Cluster) -> Result<(), BenchError> {
    cluster.import(&arguments.guest_named("probe-state"), DATABASE_IMAGE).await?;
    let workload = Workload::new("database", DATABASE_IMAGE, arguments.port)
        .annotation("coracle.dev/sqlite", "cluster:state")
        .pod("nodeName", json!("node"));
    let address = cluster.deploy_with_cluster_ip(&workload).await?;
    load::until_ok(address, "/create/site").await
}

async fn deploy_trigger(
    arguments: &Arguments,
    cluster: &Cluster,
    agent: &Agent,
    broker: &Broker,
) -> Result<(), BenchError> {
    command::import(&arguments.coracle, &agent.data_dir, &arguments.guest_named("probe-events"), TRIGGER_IMAGE).await?;
    let workload = Workload::new("trigger", TRIGGER_IMAGE, arguments.port)
        .annotation("coracle.dev/triggers", &broker.trigger("readings"))
        .pod("nodeName", json!("remote"))
        .pod("hostNetwork", true.into());
    cluster.deploy(&workload).await?;
    cluster.wait_for_rollout("trigger").await
}

async fn measure_cluster(
    arguments: &Arguments,
    cluster: &Cluster,
    case: &str,
    servers: u16,
    report: &mut Report,
) -> Result<(), BenchError> {
    cluster.import(&arguments.guest, &arguments.image).await?;
    let probe = json!({"httpGet": {"path": "/", "port": arguments.port}, "periodSeconds": 2});
    let workload = Workload::new(APP, &arguments.image, arguments.port).replicas(REPLICAS.into()).grace_period(1);
    cluster.deploy_with_cluster_ip(&workload.pod("nodeName", json!("node")).container("readinessProbe", probe)).await?;
    cluster.wait_for_rollout(APP).await?;
    sleep(SETTLE_TIME).await;

    let written_before = written_bytes(&arguments.work_dir)?;
    let link_before = LinkBytes::read()?.total();
    sleep(Duration::from_secs(arguments.idle_seconds)).await;
    let link_idle = LinkBytes::read()?.total();
    let written = (written_bytes(&arguments.work_dir)? - written_before) / f64::from(servers);

    for round in 0..ROLLOUTS {
        cluster.roll_out(APP, round.into()).await?;
    }
    sleep(SETTLE_TIME).await;
    let per_rollout = (LinkBytes::read()?.total() - link_idle) / f64::from(ROLLOUTS);

    let daily = |bytes: f64| bytes / 1e6 * SECONDS_PER_DAY / arguments.idle_seconds as f64;
    report.record(format!("idle site, {case}: block writes per server"), "MB/day", daily(written));
    report.record(format!("idle site, {case}: agent's traffic"), "MB/day", daily(link_idle - link_before));
    report.record(format!("idle site, {case}: agent's traffic per rollout elsewhere"), "kB", per_rollout / 1e3);
    Ok(())
}

/// The counters of the testbed's link, which only the agent uses.
pub struct LinkBytes {
    from_agent: f64,
    pub to_agent: f64,
}

impl LinkBytes {
    pub fn read() -> Result<Self, BenchError> {
        Self::of("eth0")
    }

    /// Returns the counters of another link.
    pub fn of(device: &str) -> Result<Self, BenchError> {
        let path = "/proc/thread-self/net/dev";
        let devices = fs::read_to_string(path).map_err(BenchError::file(path))?;
        let counters = devices
            .lines()
            .find_map(|line| line.trim_start().strip_prefix(device)?.strip_prefix(':'))
            .unwrap_or_default();
        Ok(Self { from_agent: column(path, counters, 0)?, to_agent: column(path, counters, 8)? })
    }

    pub fn total(&self) -> f64 {
        self.from_agent + self.to_agent
    }
}

/// Syncs the file system of `dir`, and returns the bytes written to its block device.
fn written_bytes(dir: &Path) -> Result<f64, BenchError> {
    let device = File::open(dir).and_then(|file| {
        rustix::fs::syncfs(&file)?;
        Ok(file.metadata()?.dev())
    });
    let device = device.map_err(BenchError::file(dir))?;

    let path = format!("/sys/dev/block/{}:{}/stat", rustix::fs::major(device), rustix::fs::minor(device));
    let counters = fs::read_to_string(&path).map_err(BenchError::file(&path))?;
    Ok(column(&path, &counters, 6)? * SECTOR_BYTES)
}

fn column(path: &str, counters: &str, index: usize) -> Result<f64, BenchError> {
    let value = counters.split_whitespace().nth(index).and_then(|value| value.parse().ok());
    value.ok_or_else(|| BenchError::Other(format!("failed to parse the counters in {path}")))
}
