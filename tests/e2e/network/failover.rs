//! Traffic and stateless Pods leave a node that has failed.
//!
//! Kubernetes' own detection is set to an hour, so that no test passes because of it.

use std::{io::ErrorKind, net::SocketAddr, thread, time::Duration};

use serde_json::{Value, json};

use super::lab::{Connection, Kind, Lab, Outcome, PORTS, PodSpec, Protocol, Source, has_condition, items};
use crate::poll::TIMEOUT;

const SLOW_MONITOR: &str = "--node-monitor-grace-period=1h";
const REPLACED: &str = "coracle.dev/Replaced";
/// Twice the time in which a failed node is detected.
const OUTAGE: Duration = Duration::from_secs(7);

#[test]
fn traffic_avoids_a_dead_node_in_the_kernel_datapath() {
    traffic_avoids_a_dead_node("--datapath=kernel");
}

#[test]
fn traffic_avoids_a_dead_node_in_the_userspace_datapath() {
    traffic_avoids_a_dead_node("--datapath=userspace");
}

#[test]
fn traffic_avoids_a_dead_node_behind_the_tls_backend() {
    traffic_avoids_a_dead_node("--network-backend=tls");
}

fn traffic_avoids_a_dead_node(flag: &str) {
    let Some(lab) = Lab::up(2, &[SLOW_MONITOR, "--fast-failover=false", flag]) else { return };
    for (node, name) in ["near", "far"].into_iter().enumerate() {
        lab.apply(&lab.pod_manifest(&PodSpec::new(name, Kind::Wasm, node).label("app", "web")).to_string());
    }
    let service = expose(&lab, "web");
    lab.kubectl(&["create", "ingress", "web", "--rule=web.test/*=web:8080"]);
    let paths = [(Protocol::Tcp, service), (Protocol::Http("web.test"), (lab.node(0).ipv4, 80).into())];
    let reach_both = || {
        for ((protocol, target), pod) in paths.into_iter().flat_map(|path| [(path, "near"), (path, "far")]) {
            lab.poll(|| {
                (lab.reach(lab.node(0), protocol, target).name == pod).then_some(()).ok_or(format!("{pod} is unused"))
            });
        }
    };
    reach_both();
    let mut established = lab.poll(|| {
        let mut connection = lab.node(0).enter(|| Connection::open(service)).expect("connect");
        (connection.hello().expect("a reply").name == "far").then_some(connection).ok_or("far is unused".to_owned())
    });

    set_link(&lab, 1, false);
    for (protocol, target) in paths.into_iter().cycle().take(40) {
        let outcome = lab.node(0).probe(protocol, target, TIMEOUT);
        assert!(
            matches!(&outcome, Outcome::Reached(reply) if reply.name == "near"),
            "{protocol:?}: {outcome:?}{}",
            lab.last_logs()
        );
    }
    assert_eq!(established.hello().map_err(|error| error.kind()), Err(ErrorKind::ConnectionReset));
    assert!(has_condition(&lab.get(&["pod/far"]), "Ready"));

    set_link(&lab, 1, true);
    reach_both();
}

#[test]
fn only_stateless_pods_of_a_dead_node_are_replaced() {
    let Some(lab) = Lab::up(3, &[SLOW_MONITOR]) else { return };
    lab.kubectl(&["cordon", "n1", "n3"]);
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}});
    lab.apply(
        &json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"}, "spec": claim})
            .to_string(),
    );
    deploy(&lab, "Deployment", "web", |_| {});
    deploy(&lab, "Deployment", "recreate", |spec| spec["strategy"] = json!({"type": "Recreate"}));
    deploy(&lab, "Deployment", "volume", |spec| {
        spec["template"]["spec"]["volumes"] = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
    });
    deploy(&lab, "StatefulSet", "stateful", |_| {});
    deploy(&lab, "Job", "job", |spec| {
        spec["manualSelector"] = json!(true);
        spec["template"]["spec"]["restartPolicy"] = json!("Never");
    });
    let service = expose(&lab, "web");
    wait_for_pods(&lab, 5, 5);
    lab.kubectl(&["uncordon", "n1", "n3"]);
    lab.reach(lab.node(0), Protocol::Tcp, service);

    set_link(&lab, 1, false);
    lab.reach(lab.node(0), Protocol::Tcp, service);
    let pods = wait_for_pods(&lab, 6, 1);
    let replaced: Vec<_> = items(&pods).iter().filter(|pod| has_condition(pod, REPLACED)).collect();
    assert!(matches!(replaced[..], [pod] if pod["metadata"]["labels"]["app"] == "web"), "{pods}");
    assert!(items(&pods).iter().all(|pod| pod["metadata"]["deletionTimestamp"].is_null()), "{pods}");
    assert_eq!(lab.field("node/n2", ".spec.taints[*].effect"), "NoSchedule");
    lab.poll(|| {
        let events = lab.kubectl(&["get", "events"]);
        if events.contains("Starting a replacement, because node n2 is unreachable") { Ok(()) } else { Err(events) }
    });

    // A single replica does not move back.
    set_link(&lab, 1, true);
    wait_for_pods(&lab, 5, 5);
    assert_ne!(lab.get(&["pods", "-l", "app=web"])["items"][0]["spec"]["nodeName"], "n2");
}

#[test]
fn node_that_reaches_the_api_refutes_its_peers() {
    let Some(lab) = Lab::up(2, &[SLOW_MONITOR, "--fast-failover-grace-period=8s"]) else { return };
    let pods = lab.start_pods(&[PodSpec::new("far", Kind::Wasm, 1)]);
    lab.reach(lab.node(0), Protocol::Tcp, pods[0].address());
    let lease = |node| lab.get(&["lease", node, "--namespace=kube-node-lease"]);

    lab.node(1).sh("nft 'table ip cut { chain in { type filter hook prerouting priority -400
        tcp dport { 10250, 8080 } drop; }; }'");
    lab.poll(|| {
        lab.node(0).probe(Protocol::Tcp, pods[0].address(), Duration::from_millis(300));
        let report = lease("n1")["metadata"]["annotations"]["coracle.dev/unreachable-peers"].take();
        if report == "n2=lost" { Ok(()) } else { Err(report.to_string()) }
    });

    let waited = lab.try_kubectl_with(&["wait", "--for=condition=Ready=Unknown", "node/n2", "--timeout=10s"], "");
    assert!(String::from_utf8_lossy(&waited.stderr).contains("timed out"), "{waited:?}");
}

#[test]
fn losing_most_nodes_at_once_replaces_nothing() {
    let Some(lab) = Lab::up(3, &[SLOW_MONITOR]) else { return };
    lab.kubectl(&["cordon", "n1"]);
    deploy(&lab, "Deployment", "web", |spec| spec["replicas"] = json!(2));
    let before = wait_for_pods(&lab, 2, 2);
    lab.kubectl(&["uncordon", "n1"]);

    set_link(&lab, 1, false);
    set_link(&lab, 2, false);
    lab.poll(|| {
        let mut lease = lab.get(&["lease", "n1", "--namespace=kube-node-lease"]);
        let report = lease["metadata"]["annotations"]["coracle.dev/unreachable-peers"].take();
        if report == "n2=lost,n3=lost" { Ok(()) } else { Err(report.to_string()) }
    });

    let waited = lab.try_kubectl_with(&["wait", "--for=condition=Ready=Unknown", "node/n2", "--timeout=3s"], "");
    assert!(!waited.status.success());
    assert_eq!(items(&lab.get(&["pods"])), items(&before));
}

#[test]
fn losing_the_control_plane_replaces_nothing() {
    let Some(mut lab) = Lab::up(3, &[SLOW_MONITOR]) else { return };
    lab.kubectl(&["cordon", "n1"]);
    deploy(&lab, "Deployment", "web", |spec| spec["replicas"] = json!(2));
    let service = expose(&lab, "web");
    let before = wait_for_pods(&lab, 2, 2);
    lab.kubectl(&["uncordon", "n1"]);
    let reach_from_agents = |lab: &Lab| [1, 2].map(|node| lab.reach(lab.node(node), Protocol::Tcp, service));
    reach_from_agents(&lab);

    // The server first sees every agent fail, and then restarts with stale Leases.
    set_link(&lab, 0, false);
    thread::sleep(OUTAGE);
    lab.power_off(0);
    reach_from_agents(&lab);
    set_link(&lab, 0, true);
    lab.start_node(0);
    lab.reach(lab.node(0), Protocol::Tcp, service);

    let condition = format!("--for=condition={REPLACED}");
    assert!(!lab.try_kubectl_with(&["wait", &condition, "pods", "--all", "--timeout=3s"], "").status.success());
    assert_eq!(items(&lab.get(&["pods"])), items(&before));
}

#[test]
fn flapping_link_replaces_a_pod_once() {
    let Some(lab) = Lab::up(3, &[SLOW_MONITOR]) else { return };
    lab.kubectl(&["cordon", "n1", "n3"]);
    deploy(&lab, "Deployment", "web", |_| {});
    wait_for_pods(&lab, 1, 1);
    lab.kubectl(&["uncordon", "n1", "n3"]);
    set_link(&lab, 1, false);
    wait_for_pods(&lab, 2, 1);

    for is_up in [true, false, true, false, true] {
        set_link(&lab, 1, is_up);
        thread::sleep(OUTAGE / 2);
    }
    wait_for_pods(&lab, 1, 1);
    let created = lab.get(&["events", "--field-selector=reason=SuccessfulCreate"]);
    assert_eq!(items(&created).len(), 2, "{created}");
}

#[test]
fn spread_returns_with_the_node_and_flapping_then_moves_nothing() {
    let Some(lab) = Lab::up(2, &[SLOW_MONITOR]) else { return };
    deploy_spread(&lab);
    let before = placement(&lab, &["n1", "n2"]);

    // The hold-down times are 2 s, 8 s and 32 s.
    for _ in 0..2 {
        fail_node(&lab, 1);
        wait_for_pods(&lab, 3, 2);
        set_link(&lab, 1, true);
        assert_eq!(placement(&lab, &["n1", "n2"]), before);
    }
    for _ in 0..2 {
        fail_node(&lab, 1);
        wait_for_pods(&lab, 3, 2);
        set_link(&lab, 1, true);
        wait_for_pods(&lab, 3, 3);
    }

    let created = lab.get(&["events", "--field-selector=reason=SuccessfulCreate"]);
    assert_eq!(items(&created).len(), 5, "{created}");
}

#[test]
fn spread_returns_after_a_rollout_during_the_outage() {
    let Some(lab) = Lab::up(2, &[SLOW_MONITOR]) else { return };
    deploy_spread(&lab);
    placement(&lab, &["n1", "n2"]);

    fail_node(&lab, 1);
    lab.kubectl(&["rollout", "restart", "deployment/web"]);
    lab.kubectl(&["rollout", "status", "deployment/web"]);
    placement(&lab, &["n1", "n1"]);

    set_link(&lab, 1, true);
    placement(&lab, &["n1", "n2"]);
}

fn deploy_spread(lab: &Lab) {
    deploy(lab, "Deployment", "web", |spec| spec["replicas"] = json!(2));
    expose(lab, "web");
}

/// Cuts a node's link, and waits until the control plane has noticed.
fn fail_node(lab: &Lab, node: usize) {
    let name = format!("node/{}", lab.node(node).name);
    let service = SocketAddr::new(lab.cluster_ip("web"), PORTS[0]);
    set_link(lab, node, false);
    lab.poll(|| {
        // Only a node that has traffic for its peer probes it.
        lab.node(0).probe(Protocol::Tcp, service, Duration::from_millis(300));
        if has_condition(&lab.get(&[&name]), "Ready") { Err(format!("{name} is ready")) } else { Ok(()) }
    });
}

/// Waits until the Pods that are not terminating are ready and run on `nodes`, and returns their names.
fn placement(lab: &Lab, nodes: &[&str]) -> Vec<Value> {
    lab.poll(|| {
        let list = lab.get(&["pods", "--sort-by=.spec.nodeName"]);
        let pods = items(&list).iter().filter(|pod| pod["metadata"]["deletionTimestamp"].is_null());
        let is_settled = pods.clone().all(|pod| has_condition(pod, "Ready"))
            && pods.clone().map(|pod| pod["spec"]["nodeName"].as_str().unwrap_or_default()).eq(nodes.iter().copied());
        if is_settled { Ok(pods.map(|pod| pod["metadata"]["name"].clone()).collect()) } else { Err(list.to_string()) }
    })
}

/// Cuts or restores a node's link at the switch.
fn set_link(lab: &Lab, node: usize, is_up: bool) {
    lab.router.sh(&format!("ip link set {} {}", lab.node(node).name, if is_up { "up" } else { "down" }));
}

fn expose(lab: &Lab, app: &str) -> SocketAddr {
    lab.kubectl(&["create", "service", "clusterip", app, &format!("--tcp={}", PORTS[0])]);
    SocketAddr::new(lab.cluster_ip(app), PORTS[0])
}

/// Applies a workload of one Wasm Pod with the label `app=NAME`, after `change` has edited its spec.
fn deploy(lab: &Lab, kind: &str, name: &str, change: impl FnOnce(&mut Value)) {
    let mut pod = lab.pod_manifest(&PodSpec::new(name, Kind::Wasm, 0))["spec"].take();
    pod["nodeName"] = Value::Null;
    let labels = json!({"app": name});
    let mut spec =
        json!({"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}});
    change(&mut spec);

    let version = if kind == "Job" { "batch/v1" } else { "apps/v1" };
    lab.apply(&json!({"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec}).to_string());
}

fn wait_for_pods(lab: &Lab, total: usize, ready: usize) -> Value {
    lab.poll(|| {
        let pods = lab.get(&["pods"]);
        let counts = (items(&pods).len(), items(&pods).iter().filter(|pod| has_condition(pod, "Ready")).count());
        if counts == (total, ready) { Ok(pods) } else { Err(format!("(total, ready) is {counts:?}: {pods}")) }
    })
}
