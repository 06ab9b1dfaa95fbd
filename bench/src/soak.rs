//! `bench soak`: whether memory, file descriptors and disk usage stay level over six hours' worth of rollouts and Jobs, at one of each a minute.
//!
//! Each of 360 rounds (`--soak-rounds`) replaces the two probed Pods of a Deployment, sends a request through its Service, runs
//! a Job, and runs `kubectl exec`. The rounds run back to back. Objects that accumulate by design are bounded as they would be over six hours:
//!
//! - The Deployment keeps ten old ReplicaSets, its default.
//! - A Job is deleted with its Pod when it has completed.
//! - Events are deleted after a sixth of the run, which stands for their TTL of one hour.
//! - The store's history, of which a server keeps up to ten minutes, is compacted to a quarter of an hour through the etcd API.
//!
//! The idle processes are sampled 24 times. The benchmark fails if the median of the last quarter exceeds that of the second by
//! more than a figure's [`Tolerance`]. The first quarter is the warm-up. File-backed memory is reported, but not judged.
//! So is the data directory, whose size rises and falls with RocksDB's compactions.

use std::collections::HashSet;

use k8s_openapi::api::{batch::v1::Job, core::v1::Event};
use kube::api::{DeleteParams, ListParams};
use serde_json::json;
use tokio::process::Command;

use crate::{
    Arguments,
    cluster::{Cluster, NAMESPACE, Workload, core_path, group_path},
    command,
    deadline::poll,
    disk::DiskUsage,
    error::BenchError,
    load, probe,
    processes::Usage,
    report::{Report, median, progress},
    store,
    testbed::{Role, free_address, with_testbed},
};

const APP: &str = "soak";
const REPLICAS: usize = 2;
const SAMPLES: usize = 24;
const EVENT_TTL_SAMPLES: usize = SAMPLES / 6;

/// The growth that still counts as level: the larger of an amount and a fraction of the earlier value.
#[derive(Clone, Copy)]
struct Tolerance {
    amount: f64,
    fraction: f64,
}

/// A sampled quantity.
struct Figure {
    name: &'static str,
    unit: &'static str,
    read: fn(&Usage) -> f64,
    tolerance: Option<Tolerance>,
}

const FIGURES: [Figure; 3] = [
    Figure { name: "memory (PSS)", unit: "MB", read: |usage| usage.memory / 1e6, tolerance: None },
    Figure {
        name: "anonymous memory",
        unit: "MB",
        read: |usage| usage.anonymous_memory / 1e6,
        tolerance: Some(Tolerance { amount: 1.0, fraction: 0.1 }),
    },
    Figure {
        name: "file descriptors",
        unit: "",
        read: |usage| usage.descriptors,
        // Connection pools and the store's files vary by a few.
        tolerance: Some(Tolerance { amount: 4.0, fraction: 0.0 }),
    },
];

/// The usage of each role's processes.
type Sample = [(&'static str, Usage); 3];

pub fn measure(arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    with_testbed(arguments, async |testbed| {
        let etcd = free_address()?;
        let flags = ["--etcd-listen", &etcd.to_string()];
        testbed.run(Role::Up, &flags, async |cluster| run(arguments, cluster, etcd.port(), report).await).await
    })
}

async fn run(arguments: &Arguments, cluster: &Cluster, etcd_port: u16, report: &mut Report) -> Result<(), BenchError> {
    let installation = cluster.installation.as_ref().expect("the cluster is new");
    let credentials = store::etcd_credentials(&installation.data_dir)?;
    cluster.import(&arguments.guest, &arguments.image).await?;
    probe::import(arguments, cluster).await?;
    // A readiness probe could add its period to every rollout.
    let liveness = json!({"httpGet": {"path": "/healthz", "port": arguments.port}, "periodSeconds": 1});
    let workload = Workload::new(APP, &arguments.image, arguments.port).replicas(REPLICAS).grace_period(30);
    let service = cluster.deploy_with_cluster_ip(&workload.container("livenessProbe", liveness)).await?;
    cluster.wait_for_rollout(APP).await?;
    let runtime = cluster.processes.runtime();

    let interval = arguments.soak_rounds.div_ceil(SAMPLES);
    let mut samples: Vec<Sample> = Vec::new();
    let mut disk_mb = Vec::new();
    let mut events = Vec::new();
    let mut revision = cluster.revision().await?;
    for round in 1..=interval * SAMPLES {
        cluster.roll_out(APP, round).await?;
        load::until_ok(service, "/").await?;
        run_job(cluster, &format!("job-{round}")).await?;
        exec(arguments, cluster).await?;
        if !round.is_multiple_of(interval) {
            continue;
        }

        let only_replicas = async || Ok((cluster.count(&core_path("pods")).await? == REPLICAS).then_some(()));
        poll("old Pods to be deleted", only_replicas).await?;
        expire_events(cluster, &mut events).await?;
        store::compact(&credentials, etcd_port, revision).await?;
        revision = cluster.revision().await?;

        let total = cluster.processes.settled_usage(arguments).await;
        progress(&format!("soak: round {round}: {:.1} MB, {} file descriptors", total.memory / 1e6, total.descriptors));
        samples.push(cluster.processes.by_role().map(|(role, processes)| (role, processes.usage())));
        disk_mb.push(DiskUsage::of(&installation.data_dir).bytes / 1e6);
    }

    // A restart would hide a leak.
    if cluster.processes.runtime() != runtime {
        return Err(BenchError::Other("the runtime restarted".to_owned()));
    }
    report.record_series("soak: data directory", "MB", &disk_mb);
    judge(&samples, report)
}

async fn exec(arguments: &Arguments, cluster: &Cluster) -> Result<(), BenchError> {
    let mut kubectl = Command::new(&arguments.kubectl);
    kubectl.arg("--kubeconfig").arg(cluster.kubeconfig.clone().unwrap_or_default()).args(["--namespace", NAMESPACE]);
    command::output(kubectl.args(["exec", &format!("deployment/{APP}"), "--", "ls", "/"])).await.map(drop)
}

async fn run_job(cluster: &Cluster, name: &str) -> Result<(), BenchError> {
    let job =
        json!({"metadata": {"name": name}, "spec": {"backoffLimit": 0, "template": {"spec": probe::pod_spec(true)}}});
    cluster.create(&group_path("batch/v1", "jobs"), &job).await?;

    let jobs = cluster.api::<Job>();
    let completed = async || Ok(jobs.get(name).await?.status.and_then(|status| status.completion_time));
    poll(&format!("Job {name} to complete"), completed).await?;
    jobs.delete(name, &DeleteParams::background()).await?;
    Ok(())
}

/// Deletes the Events that already existed [`EVENT_TTL_SAMPLES`] calls ago. `history` has the names that each call has found.
async fn expire_events(cluster: &Cluster, history: &mut Vec<HashSet<String>>) -> Result<(), BenchError> {
    let events = cluster.api::<Event>();
    let list = events.list(&ListParams::default()).await?;
    let names: HashSet<String> = list.items.into_iter().filter_map(|event| event.metadata.name).collect();

    if let Some(index) = history.len().checked_sub(EVENT_TTL_SAMPLES) {
        for name in names.intersection(&history[index]) {
            events.delete(name, &DeleteParams::default()).await?;
        }
    }
    history.push(names);
    Ok(())
}

/// Records the samples, and fails if a figure has grown.
fn judge(samples: &[Sample], report: &mut Report) -> Result<(), BenchError> {
    let mut grown = Vec::new();
    for (index, (role, _)) in samples[0].iter().enumerate() {
        for Figure { name, unit, read, tolerance } in FIGURES {
            let name = format!("soak, {role}: {name}");
            let values: Vec<f64> = samples.iter().map(|sample| read(&sample[index].1)).collect();
            let quarters: Vec<f64> = values.chunks(SAMPLES / 4).map(|values| median(values.iter().copied())).collect();
            let second = quarters[1];
            let last = quarters[3];

            report.record_series(name.as_str(), unit, &values);
            report.record(format!("{name}, second quarter"), unit, second);
            report.record(format!("{name}, last quarter"), unit, last);
            if tolerance.is_some_and(|Tolerance { amount, fraction }| last - second > amount.max(fraction * second)) {
                grown.push(format!("{name}: from {second:.1} to {last:.1}"));
            }
        }
    }

    report.record("soak: figures that grew", "", grown.len() as f64);
    if grown.is_empty() {
        return Ok(());
    }
    Err(BenchError::Other("resource usage is not level".to_owned()).with_details("growth", &grown))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use serde_json::Value;

    use super::*;

    /// Judges a run in which the workers have `usage` at each sample.
    fn is_level(usage: impl Fn(f64) -> Usage) -> bool {
        let sample =
            |index: usize| [("a", Usage::default()), ("b", Usage::default()), ("workers", usage(index as f64))];
        let samples: Vec<Sample> = (0..SAMPLES).map(sample).collect();
        judge(&samples, &mut Report::new(Value::Null, Path::new("unused"))).is_ok()
    }

    fn anonymous(megabytes: f64) -> Usage {
        Usage { anonymous_memory: megabytes * 1e6, ..Usage::default() }
    }

    #[test]
    fn warm_up_and_a_single_peak_are_level() {
        assert!(is_level(|index| anonymous(30.0 + 5.0 * index.min(5.0))));
        assert!(is_level(|index| anonymous(if index > 22.0 { 90.0 } else { 30.0 })));
    }

    #[test]
    fn steady_growth_of_memory_or_descriptors_fails() {
        assert!(!is_level(|index| anonymous(30.0 + index / 2.0)));
        assert!(!is_level(|index| Usage { descriptors: 100.0 + index, ..Usage::default() }));
    }
}
