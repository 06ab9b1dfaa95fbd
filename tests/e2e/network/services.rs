//! Services as the API server, the controllers and the proxies implement them together. The tests of `kube-proxy` cover the rules
//! themselves.

use std::{
    io::{Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket},
    thread,
    time::Duration,
};

use serde_json::{Value, json};

use super::lab::{Connection, Kind, Lab, Outcome, PORTS, PodSpec, Protocol, Source, has_condition, items};
use crate::poll::TIMEOUT;

/// The checks share one cluster, and run concurrently with a Service each.
#[test]
fn services_follow_their_specs_on_two_nodes() {
    let Some(lab) = Lab::up(2, &[]) else { return };
    let web = |name, kind, node| PodSpec::new(name, kind, node).label("tier", "web");
    let _pods = lab.start_pods(&[web("first", Kind::Wasm, 0), web("second", Kind::Linux, 1)]);

    let checks: [fn(&Lab); 7] = [
        added_service_cidr_is_routed_and_proxied,
        node_with_a_terminating_endpoint_stays_a_load_balancer,
        traffic_stays_in_the_zone,
        virtual_ip_has_a_health_check,
        host_processes_keep_their_ports,
        connection_waits_for_a_starting_pod,
        udp_flow_follows_the_selector,
    ];
    let lab = &lab;
    thread::scope(|scope| checks.into_iter().for_each(|check| drop(scope.spawn(move || check(lab)))));
}

/// Creates a Service, by default with the TCP port 80, and returns that port's cluster IP address.
fn create_service(lab: &Lab, name: &str, mut spec: Value) -> SocketAddr {
    if spec["ports"].is_null() {
        spec["ports"] = json!([{"port": 80, "targetPort": PORTS[0]}]);
    }
    lab.apply(&json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec}).to_string());
    (lab.cluster_ip(name), 80).into()
}

fn port_field(lab: &Lab, service: &str, path: &str) -> u16 {
    lab.field(&format!("service/{service}"), path).parse().expect("a port")
}

fn wait_for_event(lab: &Lab, service: &str, reason: &str) {
    let selector = format!("involvedObject.kind=Service,involvedObject.name={service},reason={reason}");
    lab.poll(|| {
        let events = lab.get(&["events", "--field-selector", &selector]);
        items(&events).first().map(drop).ok_or(format!("{service} has no {reason} event"))
    });
}

fn added_service_cidr_is_routed_and_proxied(lab: &Lab) {
    lab.apply("{apiVersion: networking.k8s.io/v1, kind: ServiceCIDR, metadata: {name: more}, spec: {cidrs: [203.0.113.0/24]}}");
    lab.wait_for("condition=Ready", "servicecidr/more");
    let address = create_service(lab, "added", json!({"clusterIP": "203.0.113.10", "selector": {"app": "second"}}));

    for node in [lab.node(0), lab.node(1)] {
        lab.poll(|| node.try_sh("ip route get 203.0.113.10 | grep coracle-host"));
        assert_eq!(lab.reach(node, Protocol::Tcp, address).name, "second");
    }
}

fn node_with_a_terminating_endpoint_stays_a_load_balancer(lab: &Lab) {
    let spec = json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local", "ports": [{"port": 8081}]});
    create_service(lab, "rolling", spec);
    let endpoint = json!({
        "addresses": [lab.field("pod/second", ".status.podIP")],
        "nodeName": "n2",
        "conditions": {"ready": false, "serving": true, "terminating": true},
    });
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {"name": "rolling", "labels": {"kubernetes.io/service-name": "rolling"}},
        "addressType": "IPv4", "ports": [{"name": "", "port": PORTS[0]}], "endpoints": [endpoint],
    });
    lab.apply(&slice.to_string());

    assert_eq!(lab.reach(&lab.client, Protocol::Tcp, (lab.node(1).ipv4, 8081).into()).name, "second");
}

fn traffic_stays_in_the_zone(lab: &Lab) {
    let spec = json!({"selector": {"tier": "web"}, "trafficDistribution": "PreferSameZone"});
    let address = create_service(lab, "zonal", spec);
    lab.kubectl(&["label", "node", "n1", "topology.kubernetes.io/zone=east"]);
    lab.kubectl(&["label", "node", "n2", "topology.kubernetes.io/zone=west"]);

    for (node, expected) in [(0, "first"), (1, "second")] {
        lab.poll(|| {
            let mut names = (0..20).map(|_| lab.reach(lab.node(node), Protocol::Tcp, address).name);
            names.find(|name| name != expected).map_or(Ok(()), |name| Err(format!("node {node} reached {name}")))
        });
    }
}

/// The test acts as MetalLB, which writes the status and attracts the IP to a node with endpoints.
fn virtual_ip_has_a_health_check(lab: &Lab) {
    let spec = json!({
        "type": "LoadBalancer", "loadBalancerClass": "example.com/metal", "externalTrafficPolicy": "Local",
        "selector": {"app": "second"},
    });
    create_service(lab, "virtual", spec);
    let status = json!({"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}}}).to_string();
    lab.kubectl(&["patch", "service", "virtual", "--subresource=status", "-p", &status]);
    lab.client.sh(&format!("ip route add 192.0.2.1 via {}", lab.node(1).ipv4));

    let reply = lab.reach(&lab.client, Protocol::Tcp, ([192, 0, 2, 1], 80).into());
    assert_eq!((reply.name.as_str(), reply.source), ("second", lab.client.ipv4.into()));

    let port = port_field(lab, "virtual", ".spec.healthCheckNodePort");
    for (node, expected) in [(0, "HTTP/1.1 503"), (1, "HTTP/1.1 200")] {
        let get = || {
            let mut stream = TcpStream::connect((lab.node(node).ipv4, port))?;
            let mut response = String::new();
            stream.write_all(b"GET /healthz HTTP/1.1\r\nhost: node\r\n\r\n")?;
            stream.read_to_string(&mut response).map(|_| response)
        };
        let response = lab.poll(|| lab.client.enter(get).map_err(|error| error.to_string()));
        assert!(response.starts_with(expected), "{response}");
    }

    let node_port = port_field(lab, "virtual", ".spec.ports[0].nodePort");
    let reply = lab.reach(lab.node(0), Protocol::Tcp, (Ipv4Addr::LOCALHOST, node_port).into());
    assert!(reply.name == "second" && !reply.source.is_loopback(), "{reply:?}");
}

fn host_processes_keep_their_ports(lab: &Lab) {
    let sshd = lab.node(0).serve(22);
    let spec =
        json!({"type": "LoadBalancer", "selector": {"app": "second"}, "ports": [{"port": 22, "targetPort": PORTS[0]}]});
    create_service(lab, "git", spec);
    let server_on = |node: usize| lab.reach(&lab.client, Protocol::Tcp, (lab.node(node).ipv4, 22).into()).name;

    wait_for_event(lab, "git", "HostPortConflict");
    lab.wait_for("condition=HostPortConflict", "node/n1");
    lab.poll(|| {
        let ips = lab.field("service/git", ".status.loadBalancer.ingress[*].ip");
        if ips == lab.node(1).ipv4.to_string() { Ok(()) } else { Err(format!("the load balancer is on {ips:?}")) }
    });
    assert_eq!([server_on(0), server_on(1)], ["n1", "second"]);

    drop(sshd);
    assert_eq!(server_on(0), "second");
    lab.poll(|| {
        let node = lab.get(&["node", "n1"]);
        if has_condition(&node, "HostPortConflict") { Err(node["status"].to_string()) } else { Ok(()) }
    });
}

fn connection_waits_for_a_starting_pod(lab: &Lab) {
    let address = create_service(lab, "gated", json!({"selector": {"app": "gated"}}));
    lab.poll(|| match lab.node(1).probe(Protocol::Tcp, address, TIMEOUT) {
        Outcome::Rejected(_) => Ok(()),
        outcome => Err(format!("a Service without endpoints was not rejected: {outcome:?}")),
    });

    let mut pod = lab.pod_manifest(&PodSpec::new("gated", Kind::Wasm, 0));
    pod["spec"]["readinessGates"] = json!([{"conditionType": "example.com/gate"}]);
    lab.apply(&pod.to_string());
    let mut held = lab.poll(|| lab.node(1).enter(|| Connection::open(address)).map_err(|error| error.to_string()));

    let ip = lab.field("pod/gated", ".status.podIP").parse().expect("an IP");
    lab.reach(lab.node(0), Protocol::Tcp, SocketAddr::new(ip, PORTS[0]));
    let status = json!({"status": {"conditions": [{"type": "example.com/gate", "status": "True"}]}}).to_string();
    lab.kubectl(&["patch", "pod", "gated", "--subresource=status", "-p", &status]);
    assert_eq!(held.hello().expect("a response").name, "gated");
}

fn udp_flow_follows_the_selector(lab: &Lab) {
    let socket = lab.node(0).enter(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))).expect("bind");
    socket.set_read_timeout(Some(Duration::from_millis(200))).expect("set the timeout");

    for pod in ["first", "second"] {
        let ports = json!([{"protocol": "UDP", "port": 80, "targetPort": PORTS[0]}]);
        let address = create_service(lab, "statsd", json!({"selector": {"app": pod}, "ports": ports}));
        lab.poll(|| {
            let mut reply = [0; 64];
            let length = socket.send_to(b"hello", address).and_then(|_| socket.recv(&mut reply));
            let reply = String::from_utf8_lossy(&reply[..length.map_err(|error| error.to_string())?]);
            if reply.starts_with(pod) { Ok(()) } else { Err(format!("expected {pod}, got {reply}")) }
        });
    }
}
