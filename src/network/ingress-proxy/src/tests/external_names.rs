//! ExternalName backends.

use std::{
    net::IpAddr,
    sync::atomic::{AtomicUsize, Ordering},
};

use service_traffic::{Activation, ServiceName};
use tokio::net::UdpSocket;

use super::{backends::Backend, *};

const EXTERNAL_IP: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);

/// A network in which `db.example` is [`EXTERNAL_IP`], whose ports are those of loopback.
#[derive(Default)]
struct Internet {
    lookups: AtomicUsize,
}

impl Connector for Internet {
    fn connect(&self, endpoint: SocketAddr) -> BoxFuture<'_, io::Result<Stream>> {
        if endpoint.ip().is_loopback() {
            return Loopback.connect(endpoint);
        }
        async { Err(io::ErrorKind::HostUnreachable.into()) }.boxed()
    }

    fn connect_udp(&self, _: SocketAddr, _: &CancellationToken) -> io::Result<UdpSocket> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn resolve(&self, name: String) -> BoxFuture<'static, io::Result<Vec<IpAddr>>> {
        self.lookups.fetch_add(1, Ordering::SeqCst);
        let result = match name.as_str() {
            "db.example" => Ok(vec![EXTERNAL_IP.into()]),
            "local.example" => Ok(vec![Ipv4Addr::LOCALHOST.into()]),
            _ => Err(io::ErrorKind::NotFound.into()),
        };
        async { result }.boxed()
    }

    fn connect_external(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Stream>> {
        Loopback.connect((Ipv4Addr::LOCALHOST, address.port()).into())
    }
}

async fn proxy_to(name: &str, port: u16) -> (Proxy, Arc<Internet>) {
    let internet = Arc::new(Internet::default());
    let proxy = Proxy::start_with(|config| config.connector = internet.clone()).await;
    let service = json!({"namespace": "other", "name": "alias", "port": port, "externalName": name});
    proxy.apply(http_host(json!([{"backends": [{"weight": 1, "service": service}]}]))).await;
    proxy.address(80).await;
    (proxy, internet)
}

#[tokio::test]
async fn name_is_resolved_on_demand_and_shared_by_concurrent_requests() {
    let backend = Backend::echo("external").await;
    let (proxy, internet) = proxy_to("db.example", backend.address.port()).await;
    assert_eq!(internet.lookups.load(Ordering::SeqCst), 0);

    let responses = futures::future::join_all((0..8).map(|_| proxy.get("/"))).await;

    assert!(responses.iter().all(|response| response.headers()["name"] == "external"));
    assert_eq!(internet.lookups.load(Ordering::SeqCst), 1);

    // A relist of the Services must not replace the result.
    proxy.set_endpoints(&[]).await;
    assert_eq!(proxy.get("/").await.status(), 200);
}

#[tokio::test]
async fn unknown_name_and_name_of_loopback_get_503() {
    let backend = Backend::echo("local").await;

    for name in ["unknown.example", "local.example"] {
        let (proxy, _) = proxy_to(name, backend.address.port()).await;

        assert_eq!(proxy.get("/").await.status(), 503, "{name}");
    }
    assert_eq!(backend.connections(), 0);
}

#[tokio::test]
async fn name_of_a_cluster_service_wakes_it_and_uses_its_endpoints() {
    let backend = Backend::echo("pod").await;
    let (proxy, internet) = proxy_to("web.ns.svc.cluster.local.", 80).await;
    let web = ServiceName { namespace: "ns".to_owned(), name: "web".to_owned() };
    proxy.set_endpoints(&[]).await;
    proxy.traffic.service(&web).set_activation(Activation::Enabled);

    let wake = async {
        until(|| proxy.demand.lock().try_recv().is_ok_and(|service| service == web)).await;
        proxy.set_endpoints(&[(backend.address, json!({}))]).await;
    };
    let (response, ()) = tokio::join!(proxy.get("/"), wake);

    assert_eq!(response.headers()["name"], "pod");
    assert_eq!(internet.lookups.load(Ordering::SeqCst), 0);
}
