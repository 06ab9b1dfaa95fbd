//! NetworkPolicy on a dual-stack cluster of two nodes. The checks share one cluster, and each has a namespace of its own.

mod new_pods;
mod random;

use std::{
    fs,
    io::ErrorKind,
    net::{IpAddr, SocketAddr, TcpListener},
    thread,
    time::Duration,
};

use serde_json::{Value, json};

use super::lab::{DUAL_STACK, Kind, Lab, Outcome, PORTS, Pod, PodSpec, Protocol, Source};

/// How long a probe that must be dropped waits for a response.
const DENIED_TIMEOUT: Duration = Duration::from_millis(400);

#[test]
fn network_policies_are_enforced() {
    let Some(mut lab) = Lab::new(2) else { return };
    let manifests = lab.dir().join("manifests");
    fs::create_dir(&manifests).expect("create directory");
    lab.node_flags = vec!["--pod-manifest-path".to_owned(), manifests.display().to_string()];
    lab.start(&DUAL_STACK);

    // Each of these two checks creates the cluster's only policy.
    new_pods::wait_while_their_policies_cannot_be_applied(&lab);
    new_pods::are_isolated_from_their_first_packet(&lab, &manifests);
    thread::scope(|scope| {
        scope.spawn(|| triggers_connect_as_their_pod(&lab));
        scope.spawn(|| dns_is_selected_as_kube_dns(&lab));
        scope.spawn(|| ingress_proxy_is_selected_as_coracle_ingress(&lab));
    });
    random::policies_agree_with_the_model(&lab);
    policies_follow_labels_and_outlast_the_agent_and_the_server(&mut lab);
}

fn triggers_connect_as_their_pod(lab: &Lab) {
    create_namespace(lab, "events");
    let ports = [1883, 1884];
    let [allowed, denied] = ports.map(|port| {
        let listener = lab.client.enter(|| TcpListener::bind((lab.client.ipv4, port))).expect("listen");
        listener.set_nonblocking(true).expect("set option");
        listener
    });
    let wait_for_connection =
        |listener: &TcpListener| lab.poll(|| listener.accept().map_err(|error| error.to_string()));

    lab.import("probe-events.wasm", "events:v1");
    let triggers = ports
        .map(|port| json!({"type": "mqtt", "address": format!("mqtt://{}:{port}", lab.client.ipv4), "topic": "in"}));
    let pod = json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {"namespace": "events", "name": "app", "annotations": {"coracle.dev/triggers": json!(triggers).to_string()}},
        "spec": {"containers": [{"name": "app", "image": "events:v1"}]}});
    let egress = json!({"podSelector": {}, "egress": [{"ports": [{"port": ports[0]}]}]});
    apply(lab, &[policy("events", "one-broker", egress), pod]);

    // The second connection follows a backoff, so the other trigger has had its turn.
    wait_for_connection(&allowed);
    wait_for_connection(&allowed);
    assert_eq!(denied.accept().expect_err("the policy drops it").kind(), ErrorKind::WouldBlock);

    lab.kubectl(&["delete", "--namespace=events", "networkpolicy", "one-broker"]);
    wait_for_connection(&denied);
    lab.kubectl(&["delete", "--namespace=events", "pod", "app"]);
}

fn dns_is_selected_as_kube_dns(lab: &Lab) {
    create_namespace(lab, "dns");
    let kube_dns = json!({"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}},
        "podSelector": {"matchLabels": {"k8s-app": "kube-dns"}}});
    let egress = json!([{"to": [kube_dns], "ports": [{"protocol": "UDP", "port": 53}]}]);
    let mut objects = vec![
        deny_all("dns"),
        policy("dns", "allow-dns", json!({"podSelector": {"matchLabels": {"dns": "allowed"}}, "egress": egress})),
    ];

    let name = "kubernetes.default.svc.cluster.local.";
    let clients = [(Kind::Wasm, "allowed"), (Kind::Wasm, "denied"), (Kind::Linux, "allowed"), (Kind::Linux, "denied")];
    let pod_name = |kind: Kind, access: &str| format!("{kind:?}-{access}").to_lowercase();
    for (kind, access) in clients {
        let spec = PodSpec::new(&pod_name(kind, access), kind, 1).namespace("dns").label("dns", access);
        let mut pod = one_off_pod(lab, &spec, &["resolve", name], &format!("timeout 3 nslookup -type=a {name}"));
        pod["spec"]["dnsConfig"] =
            json!({"options": [{"name": "timeout", "value": "2"}, {"name": "attempts", "value": "1"}]});
        objects.push(pod);
    }
    apply(lab, &objects);

    let api_ip = lab.cluster_ip("kubernetes").to_string();
    for (kind, access) in clients {
        let log = log_at_exit(lab, "dns", &pod_name(kind, access));
        assert_eq!(log.split_whitespace().any(|word| word == api_ip), access == "allowed", "{kind:?}, {access}: {log}");
    }
}

fn ingress_proxy_is_selected_as_coracle_ingress(lab: &Lab) {
    create_namespace(lab, "web");
    let proxy = json!({"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "coracle-system"}},
        "podSelector": {"matchLabels": {"app.kubernetes.io/name": "coracle-ingress"}}});
    let allow = json!({"podSelector": {"matchLabels": {"app": "public"}}, "ingress": [{"from": [proxy]}]});
    apply(lab, &[deny_all("web"), policy("web", "allow-ingress", allow)]);
    let specs = ["private", "public"].map(|name| PodSpec::new(name, Kind::Wasm, 0).namespace("web"));
    let pods = lab.start_pods(&specs);

    let rules = ["private", "public"].map(|name| {
        let backend = json!({"service": {"name": name, "port": {"number": SERVICE_PORTS[0]}}});
        json!({"host": name, "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]}})
    });
    let ingress = json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
        "metadata": {"namespace": "web", "name": "web"}, "spec": {"rules": rules}});
    apply(lab, &[service(&specs[0], "app"), service(&specs[1], "app"), ingress]);

    for node in [lab.node(0), lab.node(1)] {
        let proxy = (node.ipv4, 80).into();
        assert_eq!(lab.reach(&lab.client, Protocol::Http("public"), proxy).name, "public");
        assert_denied(&lab.client, Protocol::Http("private"), proxy);
    }
    // The proxy's IP is not that of its node.
    assert_denied(lab.node(1), Protocol::Tcp, pods[1].address());
}

fn policies_follow_labels_and_outlast_the_agent_and_the_server(lab: &mut Lab) {
    create_namespace(lab, "db");
    let from_friends = json!([{"from": [{"podSelector": {"matchLabels": {"role": "friend"}}}]}]);
    let protect = json!({"podSelector": {"matchLabels": {"role": "db"}}, "ingress": from_friends});
    apply(lab, &[policy("db", "protect", protect)]);
    let specs = [("db", 1), ("friend", 0), ("stranger", 1)];
    let pods = lab.start_pods(&specs.map(|(name, node)| PodSpec::new(name, Kind::Wasm, node).namespace("db")));
    let [db, friend, stranger] = &pods[..] else { unreachable!("three Pods were started") };
    let wait_until_protected = |lab: &Lab| {
        lab.poll(|| match stranger.probe(Protocol::Tcp, db.address(), DENIED_TIMEOUT) {
            Outcome::TimedOut => Ok(()),
            outcome => Err(format!("the stranger's probe: {outcome:?}")),
        });
        lab.reach(friend, Protocol::Tcp, db.address());
    };

    lab.reach(stranger, Protocol::Tcp, db.address());
    for name in ["db", "friend"] {
        lab.kubectl(&["label", "--namespace=db", "pod", name, &format!("role={name}")]);
    }
    wait_until_protected(lab);

    // Stopping the agent writes its offline cache.
    lab.stop_node(1);
    assert_denied(stranger, Protocol::Tcp, db.address());
    lab.reach(friend, Protocol::Tcp, db.address());

    lab.kill_node(0);
    lab.node(1).sh("nft delete table inet coracle-policy");
    lab.reach(stranger, Protocol::Tcp, db.address());
    lab.start_node(1);
    wait_until_protected(lab);
}

/// The ports of a [`service`]. They differ from their targets, which are what policies must match.
const SERVICE_PORTS: [u16; 2] = [80, 81];

/// A NodePort Service for the Pod whose label `key` has its name.
fn service(pod: &PodSpec, key: &str) -> Value {
    let ports = SERVICE_PORTS.into_iter().zip(PORTS).flat_map(|(port, target)| {
        ["TCP", "UDP"].map(|protocol| {
            let name = format!("{}-{port}", protocol.to_lowercase());
            json!({"name": name, "protocol": protocol, "port": port, "targetPort": target})
        })
    });
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"namespace": pod.namespace, "name": pod.name},
        "spec": {"type": "NodePort", "selector": {key: pod.name}, "ports": ports.collect::<Vec<_>>()}})
}

fn policy(namespace: &str, name: &str, spec: Value) -> Value {
    json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"namespace": namespace, "name": name}, "spec": spec})
}

fn deny_all(namespace: &str) -> Value {
    policy(namespace, "deny-all", json!({"podSelector": {}, "policyTypes": ["Ingress", "Egress"]}))
}

/// A Pod that runs `probe-sockets` with `arguments`, or a shell script, once.
fn one_off_pod(lab: &Lab, spec: &PodSpec, arguments: &[&str], script: &str) -> Value {
    let mut pod = lab.pod_manifest(spec);
    pod["spec"]["restartPolicy"] = json!("Never");
    match spec.kind {
        Kind::Wasm => pod["spec"]["containers"][0]["args"] = json!(arguments),
        Kind::Linux => pod["spec"]["containers"][0]["command"] = json!(["sh", "-c", format!("{script}; true")]),
    }
    pod
}

fn log_at_exit(lab: &Lab, namespace: &str, name: &str) -> String {
    let namespace = format!("--namespace={namespace}");
    lab.kubectl(&["wait", &namespace, "--for=jsonpath={.status.phase}=Succeeded", "--timeout=60s", "pod", name]);
    lab.kubectl(&["logs", &namespace, name])
}

fn create_namespace(lab: &Lab, name: &str) {
    lab.kubectl(&["create", "namespace", name]);
    lab.kubectl(&["wait", "--namespace", name, "--for=create", "--timeout=60s", "serviceaccount/default"]);
}

/// Creates the objects in order, each as soon as the previous one is stored.
fn apply(lab: &Lab, objects: &[Value]) {
    lab.apply(&json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string());
}

#[track_caller]
fn assert_denied(source: &dyn Source, protocol: Protocol, target: SocketAddr) {
    let outcome = source.probe(protocol, target, DENIED_TIMEOUT);
    assert_eq!(outcome, Outcome::TimedOut, "{} to {target} over {protocol:?}", source.name());
}

fn ips(pod: &Pod) -> [IpAddr; 2] {
    [pod.ip, pod.ipv6.expect("the cluster is dual-stack")]
}
