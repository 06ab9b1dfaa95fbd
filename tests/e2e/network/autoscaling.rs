//! Traffic metrics, and scaling to and from zero, for Wasm and Linux Pods in both datapaths.

use std::{
    io::{Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpStream},
    sync::atomic::{AtomicBool, AtomicU32, Ordering},
    thread,
};

use serde_json::{Value, json};

use super::lab::{Lab, items};
use crate::{
    cluster::Cluster,
    http,
    poll::{TIMEOUT, poll},
    ports::free_node_port,
};

const WASM_IMAGE: &str = "coracle.local/probe-http:v1";
const METRICS: &str = "/apis/custom.metrics.k8s.io/v1beta2/namespaces/default";

/// A Deployment with a Service and an HPA of the same name.
struct Workload<'a> {
    name: &'a str,
    kubectl: &'a (dyn Fn(&[&str]) -> String + Sync),
}

#[test]
fn wasm_deployment_scales_on_traffic_in_the_userspace_datapath() {
    let mut cluster = Cluster::split();
    cluster.import("probe-http.wasm", WASM_IMAGE);
    let node_port = free_node_port();
    cluster.apply(&manifest("web", json!({"image": WASM_IMAGE}), json!({"port": 8080, "nodePort": node_port})));
    cluster.wait_for("condition=Available", "deployment/web");
    let web = Workload { name: "web", kubectl: &|arguments| cluster.kubectl(arguments) };
    let address = SocketAddr::new(cluster.field("service/web", ".spec.clusterIP").parse().expect("an IP"), 8080);

    http::get_until_ok(address, "/");
    for path in ["pods/*/http_requests_per_second?labelSelector=app=web", "services/web/http_requests_per_second"] {
        assert_ne!(web.metric(path), "0", "{path}");
    }
    assert_ne!(web.metric("services/web/tcp_connections_per_second"), "0");
    assert_eq!(web.metric("services/web/ingress_requests_per_second"), "0");
    for (path, error) in [
        ("pods/*/tcp_connections_open", "could not find the metric"),
        ("services/missing/tcp_connections_open", "not found"),
        ("services/web/tcp_connections_open?metricLabelSelector=a=b", "no labels"),
    ] {
        let output = cluster.try_kubectl(&["get", "--raw", &format!("{METRICS}/{path}")]);
        assert!(String::from_utf8_lossy(&output.stderr).contains(error), "{path}: {output:?}");
    }

    // The runtime owns this connection, and no request is in flight on it.
    let mut connection = TcpStream::connect(address).expect("connect");
    cluster.apply(&autoscaler("web", "http_requests_in_flight"));
    web.wait_for_condition("ScalingLimited", "ActiveConnections");
    assert_eq!(get(&mut connection, "web"), Ok(()));
    drop(connection);

    web.scale_to_zero();
    thread::scope(|scope| {
        for address in [address, (Ipv4Addr::LOCALHOST, node_port).into()].repeat(25) {
            scope.spawn(move || assert_eq!(request(address, "web"), Ok(())));
        }
    });
    web.wait_for_condition("ScaledToZero", "NotScaledToZero");

    no_connection_is_lost_to_a_scale_down(&web, &|| request(address, "web"));

    // The server that scaled the workload to zero is not the one that wakes it, and the first signals are lost.
    web.scale_to_zero();
    cluster.poll(|| {
        if cluster.kubectl(&["get", "pods", "-o", "name"]).is_empty() {
            Ok(())
        } else {
            Err("a Pod remains".to_owned())
        }
    });
    cluster.kill();
    let mut connection = TcpStream::connect(address).expect("connect");
    cluster.start();
    assert_eq!(get(&mut connection, "web"), Ok(()), "{}", cluster.last_logs());
    let web = Workload { name: "web", kubectl: &|arguments| cluster.kubectl(arguments) };
    web.wait_for_condition("ScaledToZero", "NotScaledToZero");

    cluster.kubectl(&["scale", "deployment/web", "--replicas=0"]);
    web.reconcile();
    web.wait_for_condition("ScalingActive", "ScalingDisabled");
    cluster.poll(|| request(address, "web").err().ok_or_else(|| "the Pod still responds".to_owned()));
    assert_eq!(web.replicas(), "0");
}

#[test]
fn workloads_wake_from_any_node_in_the_kernel_datapath() {
    let Some(lab) = Lab::up(2, &[]) else { return };
    lab.import("probe-http.wasm", WASM_IMAGE);
    // The server has no readiness probe, and listens only after its Pod is ready.
    let script = "echo linux > /tmp/index.html; sleep 0.3; exec httpd -f -p 8080 -h /tmp";
    let linux = json!({"image": lab.linux_image(), "command": ["sh", "-c", script]});
    lab.apply(&manifest("wasm", json!({"image": WASM_IMAGE}), json!({"port": 8001, "nodePort": 30001})));
    lab.apply(&manifest("linux", linux, json!({"port": 8002, "nodePort": 30002})));
    lab.kubectl(&["patch", "service/wasm", "-p", r#"{"spec": {"type": "LoadBalancer"}}"#]);
    lab.kubectl(&["create", "ingress", "web", "--rule=wasm/*=wasm:8001", "--rule=linux/*=linux:8002"]);
    lab.wait_for("condition=Available", "deployment/wasm");
    lab.wait_for("condition=Available", "deployment/linux");

    let kubectl = |arguments: &[&str]| lab.kubectl(arguments);
    let [wasm, linux] = ["wasm", "linux"].map(|name| Workload { name, kubectl: &kubectl });
    let from_outside =
        |node: usize, port: u16, host: &str| lab.client.enter(|| request((lab.node(node).ipv4, port).into(), host));
    for node in 0..2 {
        lab.poll(|| from_outside(node, 8001, "wasm").and(from_outside(node, 80, "linux")));
    }
    assert_ne!(linux.metric("services/linux/ingress_requests_per_second"), "0");
    assert_ne!(wasm.metric("services/wasm/tcp_connections_per_second"), "0");
    let output =
        lab.try_kubectl_with(&["get", "--raw", &format!("{METRICS}/services/linux/http_requests_per_second")], "");
    assert!(String::from_utf8_lossy(&output.stderr).contains("no Wasm HTTP component"), "{output:?}");

    let connection = lab.client.enter(|| TcpStream::connect((lab.node(1).ipv4, 30002))).expect("connect");
    lab.apply(&autoscaler("linux", "ingress_requests_in_flight"));
    lab.apply(&autoscaler("wasm", "http_requests_in_flight"));
    linux.wait_for_condition("ScalingLimited", "ActiveConnections");
    drop(connection);

    for (workload, node, port) in [(&linux, 1, 30002), (&linux, 0, 80), (&wasm, 1, 8001), (&wasm, 1, 80)] {
        workload.scale_to_zero();
        assert_eq!(from_outside(node, port, workload.name), Ok(()), "port {port}: {}", lab.last_logs());
    }
    let cluster_ip = SocketAddr::new(lab.cluster_ip("wasm"), 8001);
    no_connection_is_lost_to_a_scale_down(&wasm, &|| lab.node(1).enter(|| request(cluster_ip, "wasm")));

    let allow_client = json!([{"from": [{"ipBlock": {"cidr": format!("{}/32", lab.client.ipv4)}}]}]);
    let spec = json!({"podSelector": {"matchLabels": {"app": "wasm"}}, "ingress": allow_client});
    lab.apply(&json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "p"}, "spec": spec}).to_string());
    // A policy sees the client's IP only on the Pod's node.
    lab.kubectl(&["patch", "deployment/wasm", "-p", r#"{"spec": {"template": {"spec": {"nodeName": "n2"}}}}"#]);
    lab.poll(|| lab.node(1).try_sh("nft list chain inet coracle-proxy activator | grep 'goto demand'"));
    wasm.scale_to_zero();
    assert_eq!(from_outside(1, 30001, "wasm"), Ok(()), "{}", lab.last_logs());
}

/// Triggers scale-downs while a client sends requests with varying pauses, so that they arrive at different stages.
fn no_connection_is_lost_to_a_scale_down(workload: &Workload<'_>, request: &(dyn Fn() -> Result<(), String> + Sync)) {
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let client = scope.spawn(|| {
            let pauses = (0..60).step_by(7).cycle().take_while(|_| !is_done.load(Ordering::Relaxed));
            pauses.map(std::time::Duration::from_millis).try_for_each(|pause| {
                thread::sleep(pause);
                request()
            })
        });
        // The client also stops if this panics.
        let reconciled = scope.spawn(|| (0..12).for_each(|_| workload.reconcile())).join();
        is_done.store(true, Ordering::Relaxed);
        reconciled.expect("the HPA is updated");
        assert_eq!(client.join().expect("no panic"), Ok(()));
    });

    // The last reconcile may still be running, and scale the workload to zero after any single request.
    let woken = poll(TIMEOUT, || {
        assert_eq!(request(), Ok(()));
        Some(workload.condition_reason("ScaledToZero")).filter(|reason| reason != "NotScaledToZero").map_or(Ok(()), Err)
    });
    assert_eq!(woken, Ok(()));
}

impl Workload<'_> {
    fn metric(&self, path: &str) -> String {
        let list: Value =
            serde_json::from_str(&(self.kubectl)(&["get", "--raw", &format!("{METRICS}/{path}")])).expect("JSON");
        assert_eq!(items(&list).len(), 1, "{list}");
        list["items"][0]["value"].as_str().expect("a quantity").to_owned()
    }

    fn replicas(&self) -> String {
        (self.kubectl)(&["get", "deployment", self.name, "-o", "jsonpath={.spec.replicas}"])
    }

    /// Changes the HPA's spec, so that the test need not wait for its period.
    fn reconcile(&self) {
        static MAX_REPLICAS: AtomicU32 = AtomicU32::new(10);
        let patch = json!({"spec": {"maxReplicas": MAX_REPLICAS.fetch_add(1, Ordering::Relaxed)}});
        (self.kubectl)(&["patch", "hpa", self.name, "-p", &patch.to_string()]);
    }

    fn scale_to_zero(&self) {
        let scaled = poll(TIMEOUT, || {
            self.reconcile();
            if self.replicas() == "0" { Ok(()) } else { Err(()) }
        });
        assert!(scaled.is_ok(), "{}", (self.kubectl)(&["describe", "hpa", self.name]));
        self.wait_for_condition("ScaledToZero", "ScaledToZero");
    }

    fn condition_reason(&self, kind: &str) -> String {
        let path = format!("jsonpath={{.status.conditions[?(@.type=='{kind}')].reason}}");
        (self.kubectl)(&["get", "hpa", self.name, "-o", &path])
    }

    fn wait_for_condition(&self, kind: &str, reason: &str) {
        let found = poll(TIMEOUT, || if self.condition_reason(kind) == reason { Ok(()) } else { Err(()) });
        assert!(found.is_ok(), "{kind} is not {reason}: {}", (self.kubectl)(&["describe", "hpa", self.name]));
    }
}

fn manifest(name: &str, mut container: Value, mut port: Value) -> String {
    (container["name"], port["targetPort"]) = (json!("app"), json!(8080));
    let metadata = json!({"name": name});
    let labels = json!({"app": name});
    let pod = json!({"terminationGracePeriodSeconds": 1, "containers": [container]});
    let deployment =
        json!({"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}});
    let service = json!({"type": "NodePort", "selector": labels, "ports": [port]});

    let objects = json!([
        {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata, "spec": deployment},
        {"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": service},
    ]);
    json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string()
}

pub fn autoscaler(name: &str, metric: &str) -> String {
    let source = json!({
        "describedObject": {"apiVersion": "v1", "kind": "Service", "name": name},
        "metric": {"name": metric},
        "target": {"type": "AverageValue", "averageValue": "100"},
    });
    let spec = json!({
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": name},
        "minReplicas": 0, "maxReplicas": 3, "metrics": [{"type": "Object", "object": source}],
        "behavior": {"scaleDown": {"stabilizationWindowSeconds": 0}},
    });
    json!({"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": {"name": name}, "spec": spec})
        .to_string()
}

/// Sends one request on a new connection, without retries.
fn request(address: SocketAddr, host: &str) -> Result<(), String> {
    get(&mut TcpStream::connect_timeout(&address, TIMEOUT).map_err(|error| error.to_string())?, host)
}

fn get(stream: &mut TcpStream, host: &str) -> Result<(), String> {
    let mut response = String::new();
    stream
        .set_read_timeout(Some(TIMEOUT))
        .and_then(|()| {
            stream.write_all(format!("GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n").as_bytes())
        })
        .and_then(|()| stream.read_to_string(&mut response))
        .map_err(|error| error.to_string())?;
    if response.split(' ').nth(1) == Some("200") { Ok(()) } else { Err(format!("unexpected response {response:?}")) }
}
