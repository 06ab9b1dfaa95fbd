//! Services of type LoadBalancer, for which the node itself answers.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket},
    thread,
    time::Instant,
};

use crate::{
    cluster::{Cluster, DEADLINE},
    http,
    pods::until_told,
    sharing::free_port,
};

/// A cluster whose node has this address, with a Deployment that answers `probe`.
fn cluster(node: IpAddr) -> Cluster {
    let cluster = Cluster::up_with(&["--node-ip", &node.to_string()]);
    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");
    cluster.apply(
        "apiVersion: apps/v1\nkind: Deployment\nmetadata: {name: web}\nspec:\n  selector: {matchLabels: {app: web}}\n  \
         template:\n    metadata: {labels: {app: web}}\n    spec:\n      containers:\n      \
         - {name: web, image: 'coracle.local/probe-http:v1', ports: [{containerPort: 8080}]}\n",
    );
    cluster
}

fn expose(cluster: &Cluster, name: &str, port: u16) {
    cluster.apply(&format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: {name}}}\nspec:\n  type: LoadBalancer\n  selector: {{app: web}}\n  \
         ports: [{{port: {port}, targetPort: 8080}}]\n"
    ));
}

/// Waits until a Service has the node's address, and asks there.
fn ask(cluster: &Cluster, name: &str, at: SocketAddr) {
    cluster
        .wait_for(&format!("jsonpath={{.status.loadBalancer.ingress[0].ip}}={}", at.ip()), &format!("service/{name}"));
    assert_eq!(http::get_until_ok(at, "/").0.body, "probe\n");
}

/// The address by which this machine speaks to others, if it can.
fn own_address() -> io::Result<IpAddr> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.connect((Ipv4Addr::new(192, 0, 2, 1), 9))?;
    Ok(socket.local_addr()?.ip())
}

#[test]
fn it_answers_at_the_nodes_address_and_its_own_port_for_pods_too() {
    let node = own_address().unwrap_or(Ipv4Addr::LOCALHOST.into());
    let cluster = cluster(node);
    let at = SocketAddr::new(node, free_port());
    expose(&cluster, "web", at.port());
    ask(&cluster, "web", at);
    until_told(&cluster, &["web EnsuringLoadBalancer: ", "web EnsuredLoadBalancer: Ensured load balancer"]);
    // What a pod finds at a loopback address is its own.
    if !node.is_loopback() {
        let pod = cluster.kubectl(&["get", "pod", "-l", "app=web", "-o", "jsonpath={.items[0].status.podIP}"]);
        let pod: SocketAddr = format!("{pod}:8080").parse().expect("an address");
        assert_eq!(http::get(pod, &format!("/fetch/http/{at}/")).expect("an answer").body, "probe\n");
    }

    cluster.kubectl(&["patch", "service", "web", "-p", r#"{"spec": {"type": "ClusterIP"}}"#]);
    until_told(&cluster, &["web DeletedLoadBalancer: "]);
    assert_eq!(cluster.field("service/web", ".status"), r#"{"loadBalancer":{}}"#);
    let started = Instant::now();
    while let Err(error) = TcpListener::bind(at) {
        assert!(started.elapsed() < DEADLINE, "{at} is never free: {error}");
        thread::yield_now();
    }
}

#[test]
fn a_port_that_another_has_is_waited_for() {
    let cluster = cluster(Ipv4Addr::LOCALHOST.into());
    let at = SocketAddr::from((Ipv4Addr::LOCALHOST, free_port()));
    expose(&cluster, "first", at.port());
    ask(&cluster, "first", at);
    expose(&cluster, "second", at.port());
    let why = format!("port {}/TCP of the nodes belongs to the Service default/first", at.port());
    until_told(&cluster, &[&format!("second SyncLoadBalancerFailed: Error syncing load balancer: {why}")]);
    assert_eq!(cluster.field("service/second", ".status.loadBalancer"), "{}");
    cluster.kubectl(&["delete", "service", "first"]);
    ask(&cluster, "second", at);

    // Another program of the machine.
    let other = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a free port");
    let at = other.local_addr().expect("bound");
    expose(&cluster, "third", at.port());
    let why = format!("node node cannot listen on {}/TCP: address in use", at.port());
    until_told(&cluster, &[&format!("third SyncLoadBalancerFailed: Error syncing load balancer: {why}")]);
    assert_eq!(cluster.field("service/third", ".status.loadBalancer"), "{}");
    drop(other);
    ask(&cluster, "third", at);
}
