//! The bytes that one real agent without Pods receives while the rest of the cluster changes.
//!
//! In a cluster of its own, 900 simulated nodes join, and then 3,000 Pods start in Services of 100. Lower values of `--nodes` and
//! `--control-plane-pods` apply too. Each figure counts every frame that is sent to the agent, with its Ethernet header, until
//! the server and the agent have settled.

use std::net::Ipv4Addr;

use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::ListParams;

use super::{nodes::Nodes, workloads};
use crate::{
    Arguments,
    agent::Agent,
    cluster::Cluster,
    deadline::poll,
    error::BenchError,
    idle_site::LinkBytes,
    report::{Report, progress},
    testbed::{NODE_IP, Role, shell, with_testbed},
};

const NODES_MAX: usize = 900;
const PODS_MAX: usize = 3000;
/// The agent would report each node with a loopback IP as unroutable, and receive its own Node again. This range is reserved for
/// benchmarks, and the testbed's namespaces have no link to the host.
const NODE_SUBNET: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 0);

pub fn measure(arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    with_testbed(arguments, async |testbed| {
        let Some(outside) = &testbed.outside else {
            progress("control-plane: skipping the agent's traffic, which needs root and the kernel datapath");
            return Ok(());
        };
        shell(outside, format!("ip route add {NODE_SUBNET}/15 via {NODE_IP}")).await?;

        let work = async |cluster: &Cluster| {
            let flags = ["--node-taint", "bench=observer:NoSchedule"];
            let agent = Agent::join(arguments, testbed, cluster, "observer", &flags).await?;
            measure_on(arguments, cluster, &agent, report).await
        };
        testbed.run(Role::Server, &[], work).await
    })
}

async fn measure_on(
    arguments: &Arguments,
    cluster: &Cluster,
    agent: &Agent,
    report: &mut Report,
) -> Result<(), BenchError> {
    let node_count = arguments.nodes.min(NODES_MAX);
    let pod_count = arguments.control_plane_pods.min(PODS_MAX);
    let received_megabytes = async || {
        tokio::join!(cluster.processes.settled_usage(arguments), agent.processes.settled_usage(arguments));
        LinkBytes::read().map(|link| link.to_agent / 1e6)
    };

    progress(&format!("control-plane: an agent observes {node_count} joins"));
    let at_start = received_megabytes().await?;
    let mut nodes = Nodes::register_in(cluster, NODE_SUBNET, node_count).await?;
    nodes.run_pods().await?;
    let after_joins = nodes.during(received_megabytes()).await?;
    report.record(format!("agent without Pods: received while {node_count} nodes join"), "MB", after_joins - at_start);

    progress(&format!("control-plane: an agent observes the start of {pod_count} Pods"));
    for workload in workloads(arguments, pod_count) {
        cluster.deploy_with_cluster_ip(&workload).await?;
    }
    nodes.during(nodes.ready_pods(pod_count)).await?;
    wait_for_endpoints(cluster, pod_count).await?;
    let after_pods = nodes.during(received_megabytes()).await?;
    let name = format!("agent without Pods: received while {pod_count} Pods start in Services");
    report.record(name, "MB", after_pods - after_joins);
    Ok(())
}

async fn wait_for_endpoints(cluster: &Cluster, count: usize) -> Result<(), BenchError> {
    poll("an endpoint for every Pod", async || {
        let slices = cluster.api::<EndpointSlice>().list(&ListParams::default()).await?;
        let endpoints = slices.iter().flat_map(|slice| slice.endpoints.iter().flatten());
        Ok((endpoints.count() == count).then_some(()))
    })
    .await
}
