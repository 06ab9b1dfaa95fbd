//! Ports, watches and configuration changes.

use cluster_network::ProblemKind;
use tokio::net::TcpListener;

use super::{backends::Backend, clients::Client, *};

fn invalid_route() -> Value {
    json!({"match": {"path": {"regex": "("}}, "backends": web_route()["backends"]})
}

impl Proxy {
    /// Waits until a port of a Gateway with an address of its own is served.
    async fn gateway_address(&self, gateway: &str, port: u16) -> SocketAddr {
        let host_port = || self.status.borrow().gateways.get(gateway)?.host_port(port);
        until(|| host_port().is_some()).await;
        (Ipv4Addr::LOCALHOST, host_port().expect("served")).into()
    }
}

#[tokio::test]
async fn port_and_watches_are_held_only_while_a_virtual_host_exists() {
    let proxy = Proxy::start(Limits::default(), 0).await;
    proxy.send_secret(Event::Init).await;
    proxy.send_secret(Event::InitDone).await;
    assert!(proxy.watches.services.lock().is_none() && proxy.status.borrow().ports.is_empty());

    proxy.apply(http_host(json!([]))).await;
    let address = proxy.address(80).await;
    let mut client = proxy.client().await;
    assert_eq!(client.get("/").await.status(), 404);

    proxy.send_secret(Event::Delete(http_host(json!([])).into())).await;
    until(|| proxy.watches.services.lock().as_ref().is_some_and(UnboundedSender::is_closed)).await;
    until(|| matches!(&client, Client::Http1(sender) if sender.is_closed())).await;
    assert!(proxy.status.borrow().ports.is_empty());
    TcpListener::bind(address).await.expect("the port is free");
}

#[tokio::test]
async fn failed_bind_is_reported_and_retried() {
    let holder = TcpListener::bind("127.0.0.1:0").await.expect("bind");
    let port = holder.local_addr().expect("bound").port();
    let proxy = Proxy::start(Limits::default(), port).await;

    proxy.apply(http_host(json!([]))).await;
    until(|| !proxy.problems().is_empty()).await;
    let problem = proxy.problems().remove(0);
    assert_eq!(problem.kind, ProblemKind::HostPortConflict);
    assert!(
        problem.message.contains(&format!("port {port}")) && problem.message.ends_with("--ingress-http-port"),
        "{problem:?}"
    );
    assert_eq!(proxy.status.borrow().ports[&80].error, Some(problem.message));

    drop(holder);
    assert_eq!(proxy.address(80).await.port(), port);
    assert_eq!(proxy.problems(), []);
}

#[tokio::test]
async fn invalid_secret_is_reported_and_the_last_valid_version_is_kept() {
    let proxy = Proxy::to(&[Backend::echo("a").await.address]).await;

    proxy.apply(http_host(json!([invalid_route()]))).await;
    assert!(proxy.problems()[0].message.ends_with("invalid regular expression \"(\": unclosed group"));
    assert_eq!(proxy.get("/").await.status(), 200);

    proxy.apply(http_host(json!([]))).await;
    assert_eq!((proxy.problems(), proxy.get("/").await.status().as_u16()), (Vec::new(), 404));
}

#[tokio::test]
async fn invalid_version_that_adds_a_restriction_closes_the_host() {
    let proxy = Proxy::to(&[Backend::echo("a").await.address]).await;
    proxy.apply(encode(json!({"port": 80, "protocol": "HTTP", "host": "any", "routes": [web_route()]}))).await;
    let restricted = json!({"sourceFilters": [{"deny": ["192.0.2.1"]}], "backends": web_route()["backends"]});
    let mut undecodable = http_host(json!([]));
    undecodable.data = Some([("v99.json".to_owned(), Default::default())].into());

    for (valid, invalid, status) in [
        (web_route(), http_host(json!([invalid_route(), restricted])), 500),
        (web_route(), undecodable, 500),
        (restricted.clone(), http_host(json!([invalid_route(), restricted])), 200),
    ] {
        proxy.apply(http_host(json!([valid]))).await;
        assert_eq!(proxy.get("/").await.status(), 200);

        proxy.apply(invalid).await;
        assert_eq!((proxy.problems().len(), proxy.get("/").await.status().as_u16()), (1, status));
    }
}

#[tokio::test]
async fn gateways_on_one_listener_port_have_separate_and_stable_host_ports() {
    let proxy = Proxy::to(&[Backend::echo("a").await.address]).await;
    // Concurrent runs of this test must not prefer the same ports.
    let gateways = ["one", "two"].map(|name| format!("ns-{}/{name}", std::process::id()));
    let secret = |gateway: &str| {
        let route = json!({"redirect": {"statusCode": 302, "hostname": gateway.replace('/', ".")}});
        encode(json!({"gateway": gateway, "port": 8080, "protocol": "HTTP", "host": "any", "routes": [route]}))
    };
    for gateway in &gateways {
        proxy.apply(secret(gateway)).await;
    }

    for gateway in &gateways {
        let address = proxy.gateway_address(gateway, 8080).await;
        let mut client = Client::http1(TcpStream::connect(address).await.expect("connect")).await;
        let response = client.send(http::Request::get("/").header("host", address.to_string()), "").await;
        assert_eq!(response.headers()["location"], format!("http://{}:8080/", gateway.replace('/', ".")));
    }
    assert_eq!(proxy.status.borrow().host_port(8080), None);

    let address = proxy.gateway_address(&gateways[0], 8080).await;
    proxy.send_secret(Event::Delete(secret(&gateways[0]).into())).await;
    until(|| proxy.status.borrow().gateways.len() == 1).await;
    proxy.apply(secret(&gateways[0])).await;
    assert_eq!(proxy.gateway_address(&gateways[0], 8080).await, address);
}

#[tokio::test]
async fn deselected_node_drops_its_watches_hosts_and_ports() {
    let (select, is_selected) = watch::channel(true);
    let proxy = Proxy::start_with(|config| config.is_selected = is_selected).await;
    let is_watching = || proxy.watches.secrets.lock().as_ref().is_some_and(|watch| !watch.is_closed());
    proxy.apply(http_host(json!([web_route()]))).await;
    let address = proxy.address(80).await;

    select.send_replace(false);
    until(|| proxy.watches.services.lock().as_ref().is_some_and(UnboundedSender::is_closed)).await;
    assert!(!is_watching());
    assert_eq!(*proxy.status.borrow(), ProxyStatus::default());
    TcpListener::bind(address).await.expect("the port is free");

    select.send_replace(true);
    until(is_watching).await;
    proxy.apply(encode(json!({"port": 80, "protocol": "HTTP", "host": "any"}))).await;
    assert_eq!(proxy.get("/").await.status(), 404);
}

#[tokio::test]
async fn relist_takes_effect_when_it_is_complete() {
    let proxy = Proxy::to(&[Backend::echo("a").await.address]).await;

    proxy.send_secret(Event::Init).await;
    proxy.send_secret(Event::InitApply(encode(json!({"port": 80, "protocol": "HTTP", "host": "any"})).into())).await;
    assert_eq!(proxy.get("/").await.status(), 200);

    proxy.send_secret(Event::InitDone).await;
    assert_eq!(proxy.get("/").await.status(), 404);
}

#[tokio::test]
async fn slice_that_moves_to_another_service_is_removed() {
    let backend = Backend::echo("a").await;
    let proxy = Proxy::to(&[backend.address]).await;
    let mut moved = slice(backend.address, &json!({}));
    moved.metadata.labels = Some([("kubernetes.io/service-name".to_owned(), "other".to_owned())].into());

    proxy.apply_slice(&moved).await;

    assert_eq!(proxy.get("/").await.status(), 503);
}

#[tokio::test]
async fn shutdown_completes_requests_in_flight() {
    let backend = Backend::echo("a").await;
    let proxy = Proxy::to(&[backend.address]).await;
    let stop = async {
        until(|| backend.connections() == 1).await;
        proxy.stop.cancel();
    };

    let (response, ()) = tokio::join!(proxy.get("/slow"), stop);

    assert_eq!(response.status(), 200);
    within(proxy.task).await.expect("no panic");
}
