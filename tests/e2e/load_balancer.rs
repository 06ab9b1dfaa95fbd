//! LoadBalancer Services, which are served on the node's IP.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket},
};

use crate::{cluster::Cluster, http, ports::free_port};

/// Starts a cluster with the given node IP and a Deployment that responds with `probe`.
fn cluster(node: IpAddr, arguments: &[&str]) -> Cluster {
    let cluster = Cluster::up_with(&[&["--node-ip", &node.to_string()], arguments].concat());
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

/// Waits until the Service's ingress IP is that of `address`, and checks that it serves requests there.
fn assert_serves(cluster: &Cluster, name: &str, address: SocketAddr) {
    cluster.wait_for(
        &format!("jsonpath={{.status.loadBalancer.ingress[0].ip}}={}", address.ip()),
        &format!("service/{name}"),
    );
    assert_eq!(http::get_until_ok(address, "/").0.body, "probe\n");
}

/// Returns the source IP of the host's default route. Connecting a UDP socket sends no packets.
fn host_ip() -> io::Result<IpAddr> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.connect((Ipv4Addr::new(192, 0, 2, 1), 9))?;
    Ok(socket.local_addr()?.ip())
}

#[test]
fn service_is_reachable_on_node_ip_from_host_and_pods() {
    let node = host_ip().unwrap_or(Ipv4Addr::LOCALHOST.into());
    let cluster = cluster(node, &[]);
    let address = SocketAddr::new(node, free_port());
    expose(&cluster, "web", address.port());
    assert_serves(&cluster, "web", address);
    cluster.wait_for_events(&["web EnsuringLoadBalancer: ", "web EnsuredLoadBalancer: Ensured load balancer"]);

    // From inside a Pod, a loopback address refers to the Pod itself.
    if !node.is_loopback() {
        let pod = cluster.kubectl(&["get", "pod", "-l", "app=web", "-o", "jsonpath={.items[0].status.podIP}"]);
        let pod: SocketAddr = format!("{pod}:8080").parse().expect("valid address");
        assert_eq!(http::get(pod, &format!("/fetch/http/{address}/")).expect("get response").body, "probe\n");
    }

    cluster.kubectl(&["patch", "service", "web", "-p", r#"{"spec": {"type": "ClusterIP"}}"#]);
    cluster.wait_for_events(&["web DeletedLoadBalancer: "]);
    assert_eq!(cluster.field("service/web", ".status"), r#"{"loadBalancer":{}}"#);
    cluster.poll(|| TcpListener::bind(address).map_err(|error| format!("failed to bind {address}: {error}")));
}

#[test]
fn service_stays_pending_until_its_port_is_free() {
    let cluster = cluster(Ipv4Addr::LOCALHOST.into(), &[]);
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, free_port()));
    expose(&cluster, "first", address.port());
    assert_serves(&cluster, "first", address);

    expose(&cluster, "second", address.port());
    let message = format!("port {}/TCP of the nodes belongs to the Service default/first", address.port());
    cluster.wait_for_events(&[&format!("second SyncLoadBalancerFailed: Error syncing load balancer: {message}")]);
    assert_eq!(cluster.field("service/second", ".status.loadBalancer"), "{}");
    cluster.kubectl(&["delete", "service", "first"]);
    assert_serves(&cluster, "second", address);

    // The port is held by an unrelated process.
    let other = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a free port");
    let address = other.local_addr().expect("get local address");
    expose(&cluster, "third", address.port());
    let message = format!("node node cannot listen on {}/TCP: address in use", address.port());
    cluster.wait_for_events(&[&format!("third SyncLoadBalancerFailed: Error syncing load balancer: {message}")]);
    assert_eq!(cluster.field("service/third", ".status.loadBalancer"), "{}");

    drop(other);
    assert_serves(&cluster, "third", address);
}

#[test]
fn external_ip_is_listed_until_another_controller_takes_the_service() {
    let cluster = cluster(Ipv4Addr::LOCALHOST.into(), &["--node-external-ip", "203.0.113.7"]);
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, free_port()));
    expose(&cluster, "web", address.port());
    cluster.wait_for("jsonpath={.status.loadBalancer.ingress[0].ip}=203.0.113.7", "service/web");
    assert_eq!(http::get_until_ok(address, "/").0.body, "probe\n");
    assert_eq!(cluster.field("node/node", ".status.addresses[*].type"), "InternalIP ExternalIP Hostname");

    // MetalLB replaces the IPs, and keeps the conditions.
    let status = r#"{"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.80"}]}}}"#;
    cluster.kubectl(&["patch", "service", "web", "--subresource=status", "-p", status]);
    cluster.wait_for_events(&["web DeletedLoadBalancer: "]);
    let expected = r#"{"loadBalancer":{"ingress":[{"ip":"192.0.2.80","ipMode":"VIP"}]}}"#;
    assert_eq!(cluster.field("service/web", ".status"), expected);
    cluster.poll(|| TcpListener::bind(address).map_err(|error| format!("failed to bind {address}: {error}")));
}
