//! Checks after the faults end: the cluster recovers within a deadline, and all replicas are identical.
//!
//! All servers must be voters of both Raft groups again, without an alarm, and all Nodes ready, without `DiskPressure`.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use http::Method;
use nix::sys::signal::Signal;
use serde_json::Value;

use crate::{
    cluster::{Cluster, Host},
    liveness::eventually,
    pods::status::has_condition,
};

/// Deadline for recovery, with headroom for slow hosts.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// The same for servers that are also nodes, which wait for their Pods before they report that they are ready.
const NODE_RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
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
    "/apis/apps/v1/daemonsets",
    "/apis/apps/v1/deployments",
    "/apis/apps/v1/replicasets",
    "/apis/coordination.k8s.io/v1/leases",
    "/apis/discovery.k8s.io/v1/endpointslices",
    "/apis/certificates.k8s.io/v1/certificatesigningrequests",
    "/apis/rbac.authorization.k8s.io/v1/clusterroles",
    "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings",
];

/// Heals the first `servers` servers and all agents. Then waits until all servers are ready voters with one leader, also
/// in the guest store, all nodes are Ready without disk pressure, and no alarm is active. Returns the recovery time.
///
/// # Errors
/// Fails if the cluster has not recovered within the deadline.
pub async fn heal(cluster: &Cluster, servers: usize) -> Result<Duration, String> {
    let started = Instant::now();
    for server in 0..servers {
        let host = Host::Server(server);
        let machine = cluster.machine(host);
        let healed = machine.shift_clock(0).and_then(|()| machine.slow_disk(Duration::ZERO));
        healed.map_err(|error| format!("failed to heal {host}: {error}"))?;
        cluster.signal(server, Signal::SIGCONT).await;
    }

    let hosts = cluster.hosts(servers);
    for host in &hosts {
        cluster.start(*host, None).await?;
    }
    for host in &hosts {
        cluster.ready(*host).await?;
    }
    for server in 0..servers {
        cluster.wait_for_voters(server, servers).await?;
    }

    let nodes = cluster.nodes();
    let limit = if nodes.contains(&Host::Server(0)) { NODE_RECOVERY_TIMEOUT } else { RECOVERY_TIMEOUT };
    let check = || async {
        check_nodes(&get(cluster, 0, "/api/v1/nodes").await?, &nodes)?;
        for server in 0..servers {
            check_alarms(&get(cluster, server, "/coracle/v1/alarms").await?)?;
            check_guest_store(&get(cluster, server, "/coracle/v1/members").await?)?;
        }
        Ok(())
    };
    eventually(limit.saturating_sub(started.elapsed()), check).await?;

    let took = started.elapsed();
    if took > limit { Err(format!("recovery took {took:?}; the limit is {limit:?}")) } else { Ok(took) }
}

async fn get(cluster: &Cluster, server: usize, path: &str) -> Result<Value, String> {
    Ok(cluster.request(server, Method::GET, path, None).await?)
}

/// Checks that a `NodeList` has a healthy Node for each of `hosts`.
fn check_nodes(list: &Value, hosts: &[Host]) -> Result<(), String> {
    for host in hosts {
        let name = host.to_string();
        let node = list["items"].as_array().into_iter().flatten().find(|node| node["metadata"]["name"] == name);
        let node = node.ok_or_else(|| format!("Node {name} does not exist"))?;
        if !has_condition(node, "Ready") || has_condition(node, "DiskPressure") {
            return Err(format!("Node {name} has not recovered: {}", node["status"]["conditions"]));
        }
    }
    Ok(())
}

fn check_alarms(response: &Value) -> Result<(), String> {
    if response["alarms"].as_array().is_some_and(Vec::is_empty) {
        Ok(())
    } else {
        Err(format!("alarms remain: {response}"))
    }
}

/// Checks that the guest store, if it exists, is healthy and has the cluster's members as its voters.
fn check_guest_store(list: &Value) -> Result<(), String> {
    let Some(status) = list.get("guestStore") else { return Ok(()) };
    let members = list["members"].as_array().into_iter().flatten();
    let members: BTreeSet<_> = members.map(|member| member["id"].as_u64()).collect();
    let voters: BTreeSet<_> = status["voters"].as_array().into_iter().flatten().map(Value::as_u64).collect();
    if voters == members && !status["leader"].is_null() && status["error"].is_null() {
        Ok(())
    } else {
        Err(format!("the guest store has not recovered: {list}"))
    }
}

/// Compares each collection across servers at one revision. Returns the number of objects and the differences.
///
/// # Errors
/// Fails if a request fails.
pub async fn compare_replicas(cluster: &Cluster, servers: usize) -> Result<(usize, Vec<String>), String> {
    let mut objects = 0;
    let mut violations = Vec::new();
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
    let first = items(first);
    let other = items(other);
    let only = |some: &[Value], others: &[Value]| {
        let missing = some.iter().filter(|item| !others.contains(item));
        missing.take(3).map(|item| item["metadata"].to_string()).collect::<Vec<_>>().join(", ")
    };
    format!("only the first has {}; only the other has {}", only(&first, &other), only(&other, &first))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn nodes(ready: &str, disk_pressure: &str) -> Value {
        let conditions = json!([{"type": "Ready", "status": ready}, {"type": "DiskPressure", "status": disk_pressure}]);
        json!({"items": [{"metadata": {"name": "s1"}, "status": {"conditions": conditions}}]})
    }

    #[test]
    fn missing_and_unhealthy_nodes_are_detected() {
        let hosts = [Host::Server(0)];
        assert_eq!(check_nodes(&nodes("True", "False"), &hosts), Ok(()));
        assert!(check_nodes(&nodes("Unknown", "False"), &hosts).is_err());
        assert!(check_nodes(&nodes("True", "True"), &hosts).is_err());
        assert!(check_nodes(&nodes("True", "False"), &[Host::Server(0), Host::Agent(0)]).is_err());
    }

    #[test]
    fn unhealthy_guest_store_is_detected() {
        let check = |status| check_guest_store(&json!({"members": [{"id": 1}, {"id": 4}], "guestStore": status}));
        assert_eq!(check(json!({"voters": [1, 4], "leader": 4, "error": null})), Ok(()));
        assert!(check(json!({"voters": [1, 2], "leader": 1, "error": null})).is_err());
        assert!(check(json!({"voters": [1, 4], "leader": null, "error": null})).is_err());
        assert!(check(json!({"voters": [1, 4], "leader": 4, "error": "its directory is missing"})).is_err());
    }

    #[test]
    fn remaining_alarm_is_detected() {
        assert_eq!(check_alarms(&json!({"alarms": []})), Ok(()));
        assert!(check_alarms(&json!({"alarms": [{"member": 2, "alarm": "NOSPACE"}]})).is_err());
    }
}
