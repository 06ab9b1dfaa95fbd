//! gRPC, WebSocket and trailers.

use futures::SinkExt;
use http::Request;
use http_body_util::{BodyExt, Full};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_stream::wrappers::TcpListenerStream;
use tokio_tungstenite::tungstenite::Message;
use tonic::transport::{Channel, Server};
use tonic_health::{
    ServingStatus,
    pb::{HealthCheckRequest, health_check_response, health_client::HealthClient},
};

use super::{
    backends::{Backend, read_head},
    *,
};

/// Timeouts that a quiet stream must outlive.
fn short_timeouts() -> (Limits, Duration) {
    let timeout = Duration::from_millis(300);
    (Limits { idle_timeout: timeout, stall_timeout: timeout, ..Limits::default() }, timeout * 2)
}

#[tokio::test]
async fn grpc_calls_and_streams_work_without_an_app_protocol() {
    let (reporter, service) = tonic_health::server::health_reporter();
    reporter.set_service_status("shop", ServingStatus::Serving).await;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("bind");
    let (limits, pause) = short_timeouts();
    let proxy = Proxy::serving(limits, web_route(), &[listener.local_addr().expect("bound")]).await;
    tokio::spawn(Server::builder().add_service(service).serve_with_incoming(TcpListenerStream::new(listener)));

    let endpoint = Channel::from_shared(format!("http://{}", proxy.address(80).await)).expect("valid");
    let channel = endpoint.origin(format!("http://{HOST}").parse().expect("valid")).connect().await.expect("connect");
    let mut client = HealthClient::new(channel);
    let request = |service: &str| HealthCheckRequest { service: service.to_owned() };

    let status = within(client.check(request("shop"))).await.expect("succeeds").into_inner().status();
    assert_eq!(status, health_check_response::ServingStatus::Serving);
    assert_eq!(within(client.check(request("unknown"))).await.expect_err("fails").code(), tonic::Code::NotFound);

    let mut updates = within(client.watch(request("shop"))).await.expect("succeeds").into_inner();
    within(updates.message()).await.expect("no error").expect("the current status");
    tokio::time::sleep(pause).await;
    reporter.set_service_status("shop", ServingStatus::NotServing).await;
    let status = within(updates.message()).await.expect("no error").expect("an update").status();
    assert_eq!(status, health_check_response::ServingStatus::NotServing);
}

#[tokio::test]
async fn websocket_outlives_the_http_timeouts() {
    let backend = Backend::raw(|socket| async move {
        let (sink, messages) = tokio_tungstenite::accept_async(socket).await.expect("handshake").split();
        let _ = messages.forward(sink).await;
    });
    let (limits, pause) = short_timeouts();
    let proxy = Proxy::serving(limits, web_route(), &[backend.await.address]).await;
    let handshake = tokio_tungstenite::client_async(format!("ws://{HOST}/chat"), proxy.connect().await);
    let (mut socket, _) = within(handshake).await.expect("handshake");

    tokio::time::sleep(pause).await;
    for message in [Message::text("hello"), Message::binary(vec![7; 300_000])] {
        socket.send(message.clone()).await.expect("send");
        assert!(within(socket.next()).await.expect("open").expect("no error") == message);
    }
}

#[tokio::test]
async fn data_sent_with_an_upgrade_is_relayed() {
    let backend = Backend::raw(|mut socket| async move {
        read_head(&mut socket).await;
        socket
            .write_all(b"HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\nhello ")
            .await
            .expect("write");
        let mut early = [0; 5];
        socket.read_exact(&mut early).await.expect("read");
        socket.write_all(&early).await.expect("write");
    });
    let proxy = Proxy::to(&[backend.await.address]).await;

    let response =
        proxy.exchange("GET / HTTP/1.1\r\nHost: app.test\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\nworld").await;

    assert!(response.starts_with("HTTP/1.1 101") && response.ends_with("\r\n\r\nhello world"), "{response}");
}

#[tokio::test]
async fn declined_upgrade_stays_http() {
    let proxy = Proxy::to(&[Backend::echo("a").await.address]).await;
    let mut client = proxy.client().await;

    let response =
        client.send(Request::get("/").header("connection", "upgrade").header("upgrade", "websocket"), "").await;

    assert_eq!(response.headers()["got-upgrade"], "websocket");
    assert_eq!(client.send(Request::get("/").header("host", "other.test"), "").await.status(), 404);
}

#[tokio::test]
async fn http1_trailers_reach_the_client() {
    let response =
        "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nTrailer: sum\r\n\r\n2\r\nok\r\n0\r\nSum: 7\r\n\r\n";
    let proxy = Proxy::to(&[Backend::replying(response).await.address]).await;

    for mut client in [proxy.client().await, proxy.http2_client().await] {
        let request = Request::get("/").header("te", "trailers").body(BodyExt::boxed(Full::default())).expect("valid");
        let body = within(client.start(request).await.collect()).await.expect("complete");
        assert_eq!(body.trailers().expect("trailers")["sum"], "7");
    }
}
