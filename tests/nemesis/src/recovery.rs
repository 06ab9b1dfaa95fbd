//! Checks after the faults end: the cluster recovers within a deadline, and all replicas are identical.

use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use serde_json::Value;

use crate::cluster::{Cluster, server_port};

/// Deadline for recovery, with headroom for slow hosts.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// The collections that are compared between servers.
const COMPARED: &[&str] = &[
    "/api/v1/namespaces",
    "/api/v1/nodes",
    "/api/v1/pods",
    "/api/v1/configmaps",
    "/api/v1/secrets",
    "/api/v1/services",
    "/api/v1/serviceaccounts",
    "/api/v1/events",
    "/apis/apps/v1/deployments",
    "/apis/apps/v1/replicasets",
    "/apis/coordination.k8s.io/v1/leases",
    "/apis/discovery.k8s.io/v1/endpointslices",
    "/apis/certificates.k8s.io/v1/certificatesigningrequests",
    "/apis/rbac.authorization.k8s.io/v1/clusterroles",
    "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings",
];

/// Heals the first `servers` servers, then waits until all are ready voters with one leader and all nodes are Ready.
/// Returns the recovery time.
///
/// # Errors
/// Fails if the cluster has not recovered after a minute.
pub async fn heal(cluster: &Cluster, servers: usize) -> Result<Duration, String> {
    let started = Instant::now();
    for server in 0..servers {
        let machine = cluster.machines().at(server_port(server));
        let healed = machine.shift_clock(0).and_then(|()| machine.slow_disk(Duration::ZERO)).and(machine.free_disk());
        healed.map_err(|error| format!("failed to heal s{}: {error}", server + 1))?;
        cluster.signal(server, Signal::SIGCONT).await;
        cluster.start(server, None).await?;
    }

    for agent in 0..cluster.nodes() {
        cluster.start_agent(agent, None).await?;
    }
    for server in 0..servers {
        cluster.ready(server).await?;
        cluster.wait_for_voters(server, servers).await?;
    }

    loop {
        let unready = unready_nodes(cluster).await;
        if unready.as_ref().is_ok_and(Vec::is_empty) {
            break;
        }
        if started.elapsed() > RECOVERY_TIMEOUT {
            return Err(format!("nodes are not ready after {RECOVERY_TIMEOUT:?}: {unready:?}"));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    let took = started.elapsed();
    if took > RECOVERY_TIMEOUT {
        Err(format!("recovery took {took:?}; the limit is {RECOVERY_TIMEOUT:?}"))
    } else {
        Ok(took)
    }
}

async fn get(cluster: &Cluster, server: usize, path: &str) -> Result<Value, String> {
    let request = http::Request::get(path).body(Vec::new()).expect("a request");
    let client = cluster.client(server);
    let response = tokio::time::timeout(Duration::from_secs(15), client.request::<Value>(request)).await;
    response
        .map_err(|_| format!("s{}: GET {path} timed out", server + 1))?
        .map_err(|error| format!("s{}: {path}: {error}", server + 1))
}

async fn unready_nodes(cluster: &Cluster) -> Result<Vec<String>, String> {
    let list = get(cluster, 0, "/api/v1/nodes").await?;
    let ready = |node: &Value| {
        let conditions = node["status"]["conditions"].as_array();
        conditions.into_iter().flatten().any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
    };
    let nodes = list["items"].as_array().into_iter().flatten();
    Ok(nodes.filter(|node| !ready(node)).map(|node| node["metadata"]["name"].to_string()).collect())
}

/// Compares each collection across servers at one revision. Returns the number of objects and the differences.
///
/// # Errors
/// Fails if a request fails.
pub async fn compare_replicas(cluster: &Cluster, servers: usize) -> Result<(usize, Vec<String>), String> {
    let (mut objects, mut violations) = (0, Vec::new());
    for path in COMPARED {
        let newest = get(cluster, 0, &format!("{path}?limit=1")).await?;
        let revision = newest["metadata"]["resourceVersion"].as_str().unwrap_or_default();
        let exactly = format!("{path}?resourceVersion={revision}&resourceVersionMatch=Exact");
        let first = get(cluster, 0, &exactly).await?;
        objects += first["items"].as_array().map_or(0, Vec::len);
        for server in 1..servers {
            let other = get(cluster, server, &exactly).await?;
            if other != first {
                violations.push(format!("s1 and s{} differ on {exactly}: {}", server + 1, difference(&first, &other)));
            }
        }
    }

    Ok((objects, violations))
}

/// Describes the first few objects that are missing from or differ in either list.
fn difference(first: &Value, other: &Value) -> String {
    let items = |list: &Value| list["items"].as_array().cloned().unwrap_or_default();
    let (first, other) = (items(first), items(other));
    let only = |some: &[Value], others: &[Value]| {
        let missing = some.iter().filter(|item| !others.contains(item));
        missing.take(3).map(|item| item["metadata"].to_string()).collect::<Vec<_>>().join(", ")
    };
    format!("only the first has {}; only the other has {}", only(&first, &other), only(&other, &first))
}
