//! Scaling from zero, and the request counts of Services.

use futures::future::BoxFuture;
use service_traffic::{Activation, ConnectionCounter, Connections, ServiceName};

use super::{backends::Backend, *};

struct NoConnections;

impl ConnectionCounter for NoConnections {
    fn count<'a>(&'a self, _: &'a ServiceName, _: bool) -> BoxFuture<'a, io::Result<Connections>> {
        async { Ok(Connections::default()) }.boxed()
    }
}

fn web() -> ServiceName {
    ServiceName { namespace: "ns".to_owned(), name: "web".to_owned() }
}

async fn in_flight(proxy: &Proxy) -> u64 {
    proxy.traffic.set_counter(Arc::new(NoConnections));
    proxy.traffic.measure(&web(), false).await.expect("a measurement").ingress.active
}

#[tokio::test]
async fn request_signals_demand_and_waits_for_a_ready_endpoint() {
    let (old, new) = (Backend::echo("old").await, Backend::echo("new").await);
    let proxy = Proxy::to(&[]).await;
    proxy.set_endpoints(&[(old.address, json!({"ready": false, "serving": true, "terminating": true}))]).await;
    proxy.traffic.service(&web()).set_activation(Activation::Enabled);

    let wake = async {
        until(|| proxy.demand.lock().try_recv().ok() == Some(web())).await;
        proxy.set_endpoints(&[(new.address, json!({}))]).await;
    };
    let (response, ()) = tokio::join!(proxy.get("/"), wake);

    assert_eq!(response.headers()["name"], "new");
}

#[tokio::test]
async fn request_is_held_and_counted_during_a_drain() {
    let backend = Backend::echo("a").await;
    let proxy = Proxy::to(&[backend.address]).await;
    let traffic = proxy.traffic.service(&web());
    traffic.set_activation(Activation::Draining);

    let abort_drain = async {
        until(|| proxy.demand.lock().try_recv().is_ok()).await;
        assert_eq!((in_flight(&proxy).await, backend.connections()), (1, 0));
        traffic.set_activation(Activation::Enabled);
    };
    let (response, ()) = tokio::join!(proxy.get("/"), abort_drain);

    assert_eq!(response.status(), 200);
    within(async {
        while in_flight(&proxy).await > 0 {
            tokio::task::yield_now().await;
        }
    })
    .await;
}
