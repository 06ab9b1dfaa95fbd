//! Ports, watches and configuration changes.

use cluster_network::ProblemKind;
use tokio::net::TcpListener;

use super::{backends::Backend, *};

#[tokio::test]
async fn port_and_watches_are_held_only_while_a_virtual_host_exists() {
    let proxy = Proxy::start(Limits::default(), 0).await;
    proxy.send_secret(Event::Init).await;
    proxy.send_secret(Event::InitDone).await;
    assert!(proxy.watches.services.lock().is_none() && proxy.status.borrow().ports.is_empty());

    proxy.apply(http_host(json!([]))).await;
    let (address, mut client) = (proxy.address(80).await, proxy.client().await);
    assert_eq!(client.get("/").await.status(), 404);

    proxy.send_secret(Event::Delete(http_host(json!([])).into())).await;
    until(|| proxy.watches.services.lock().as_ref().is_some_and(UnboundedSender::is_closed)).await;
    until(|| matches!(&client, clients::Client::Http1(sender) if sender.is_closed())).await;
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

    proxy.apply(http_host(json!([{"match": {"path": {"regex": "("}}}]))).await;
    assert!(proxy.problems()[0].message.ends_with("invalid regular expression \"(\": unclosed group"));
    assert_eq!(proxy.get("/").await.status(), 200);

    proxy.apply(http_host(json!([]))).await;
    assert_eq!((proxy.problems(), proxy.get("/").await.status().as_u16()), (Vec::new(), 404));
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

    send(&proxy.watches.services, [Change::Slice(Event::Apply(moved.into()))]).await;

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
