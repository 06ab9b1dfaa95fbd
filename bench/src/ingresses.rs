//! `bench ingresses`: the cluster's CPU time for one more Service with its Ingress, as their number grows.
//!
//! This benchmark needs root. Each Ingress has a host of its own, and all are in one namespace. A round creates a Service and its
//! Ingress, and lasts until the Ingress has an address and the cluster is idle. The figure is the mean of `--rounds` rounds, because
//! one is too short for the kernel's CPU accounting.

use futures::{StreamExt, TryStreamExt, stream};
use k8s_openapi::api::networking::v1::Ingress;
use kube::runtime::wait::await_condition;
use serde_json::json;

use crate::{
    Arguments,
    cluster::{Cluster, core_path, group_path},
    deadline::with_deadline,
    error::BenchError,
    report::{Better, Report, progress},
    testbed::with_new_cluster,
};

const ROUNDS: usize = 30;
const CONCURRENT_CREATES: usize = 16;

pub fn measure(arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    // On the userspace datapath, the proxy would listen on the host's own ports.
    if !arguments.has_kernel_datapath() {
        return Err(BenchError::Other("this benchmark needs root and the kernel datapath".to_owned()));
    }
    with_new_cluster(arguments, async |cluster| measure_sizes(arguments, cluster, report).await)
}

async fn measure_sizes(arguments: &Arguments, cluster: &Cluster, report: &mut Report) -> Result<(), BenchError> {
    let rounds = arguments.rounds_or(ROUNDS);
    let mut created = 0;
    let mut smallest = None;
    for &count in &arguments.ingresses {
        progress(&format!("ingresses: creating {count}"));
        let creates = stream::iter(created..count).map(|number| create(cluster, number));
        creates.buffer_unordered(CONCURRENT_CREATES).try_collect::<()>().await?;
        created = created.max(count);
        wait_for_address(cluster, created - 1).await?;
        cluster.processes.until_idle().await;

        progress(&format!("ingresses: adding to {count}"));
        let cpu_before = cluster.processes.cpu();
        for number in created..created + rounds {
            create(cluster, number).await?;
            wait_for_address(cluster, number).await?;
            cluster.processes.until_idle().await;
        }
        created += rounds;
        let cpu = (cluster.processes.cpu() - cpu_before) / rounds as f64;

        let name = format!("CPU for one more Service and Ingress, beside {count}");
        report.record(&name, "ms", cpu * 1e3);
        let (fewest, baseline) = *smallest.get_or_insert((count, cpu));
        if count != fewest {
            report.record_ratio(format!("{name} / beside {fewest}"), Better::Lower, cpu / baseline);
        }
    }
    Ok(())
}

fn name(number: usize) -> String {
    format!("app-{number}")
}

async fn create(cluster: &Cluster, number: usize) -> Result<(), BenchError> {
    let name = name(number);
    let service = json!({"metadata": {"name": name}, "spec": {"selector": {"app": name}, "ports": [{"port": 80}]}});
    cluster.create(&core_path("services"), &service).await?;

    let path =
        json!({"path": "/", "pathType": "Prefix", "backend": {"service": {"name": name, "port": {"number": 80}}}});
    let rule = json!({"host": format!("{name}.example.com"), "http": {"paths": [path]}});
    let ingress = json!({"metadata": {"name": name}, "spec": {"rules": [rule]}});
    cluster.create(&group_path("networking.k8s.io/v1", "ingresses"), &ingress).await.map(drop)
}

async fn wait_for_address(cluster: &Cluster, number: usize) -> Result<(), BenchError> {
    let has_address = |ingress: Option<&Ingress>| {
        ingress.and_then(|ingress| ingress.status.as_ref()?.load_balancer.as_ref()?.ingress.as_ref()?.first()).is_some()
    };
    let name = name(number);
    let published = async {
        let result = await_condition(cluster.api::<Ingress>(), &name, has_address).await;
        result.map(drop).map_err(|error| BenchError::Other(format!("failed to watch Ingress {name}: {error}")))
    };
    with_deadline(&format!("the address of Ingress {name}"), published).await
}
