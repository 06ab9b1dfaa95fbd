//! Slow, oversized and too many requests.

use http::Request;
use http_body_util::{BodyExt, Full};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{
    backends::{Backend, read_head},
    clients::{Client, streaming_body},
    *,
};

const SHORT: Duration = Duration::from_millis(200);

fn empty_get() -> Request<clients::RequestBody> {
    Request::new(BodyExt::boxed(Full::default()))
}

#[tokio::test]
async fn oversized_heads_get_414_or_431() {
    let proxy = Proxy::to(&[Backend::echo("a").await.address]).await;
    let head = |path: usize, headers: usize, value: usize| {
        let headers = format!("X: {}\r\n", "v".repeat(value)).repeat(headers);
        format!("GET /{} HTTP/1.1\r\nHost: app.test\r\nConnection: close\r\n{headers}\r\n", "p".repeat(path))
    };

    for (request, status) in [
        (head(8191, 1, 30_000), "200"),
        (head(8192, 0, 0), "414"),
        (head(200_000, 0, 0), "414"),
        (head(0, 1, 200_000), "431"),
        (head(0, 200, 1), "431"),
    ] {
        assert_eq!(proxy.exchange(&request).await.split(' ').nth(1), Some(status), "{} bytes", request.len());
    }

    let mut client = proxy.http2_client().await;
    assert_eq!(client.get(&format!("/{}", "p".repeat(8192))).await.status(), 414);
    assert_eq!(client.get("/").await.status(), 200);
}

#[tokio::test]
async fn trickled_head_gets_408_also_after_a_complete_request() {
    let limits = Limits { header_timeout: SHORT * 2, ..Limits::default() };
    let proxy = Proxy::serving(limits, web_route(), &[Backend::echo("a").await.address]).await;

    for earlier_requests in 0..2 {
        let mut socket = proxy.connect().await;
        for _ in 0..earlier_requests {
            socket.write_all(b"GET / HTTP/1.1\r\nHost: app.test\r\n\r\n").await.expect("write");
            assert!(read_head(&mut socket).await.starts_with("HTTP/1.1 200"));
        }

        let (mut reader, mut writer) = socket.into_split();
        tokio::spawn(async move {
            let mut part: &[u8] = b"GET / HTTP/1.1\r\nX: ";
            while writer.write_all(part).await.is_ok() {
                part = b"x";
                tokio::time::sleep(SHORT / 10).await;
            }
        });
        let mut response = String::new();
        within(reader.read_to_string(&mut response)).await.expect("read");
        assert!(response.starts_with("HTTP/1.1 408 Request Timeout\r\n"), "{response}");
    }
}

#[tokio::test]
async fn idle_connections_are_closed_without_a_response() {
    let limits = Limits { header_timeout: SHORT * 3, idle_timeout: SHORT, ..Limits::default() };
    let proxy = Proxy::serving(limits, web_route(), &[Backend::echo("a").await.address]).await;

    assert_eq!(proxy.exchange("").await, "");
    assert_eq!(proxy.exchange("GET / HTTP/1.1\r\nHost: app.test\r\n\r\n").await.matches("HTTP/1.1 ").count(), 1);

    let mut client = proxy.http2_client().await;
    assert_eq!(client.get("/slow").await.status(), 200);
    until(|| matches!(&client, Client::Http2(sender) if sender.is_closed())).await;
}

#[tokio::test]
async fn stalled_body_gets_408_and_stalled_backend_504() {
    let limits = Limits { stall_timeout: SHORT, ..Limits::default() };
    let proxy = Proxy::serving(limits, web_route(), &[Backend::hanging_after("").await.address]).await;

    let response = proxy.exchange("POST / HTTP/1.1\r\nHost: app.test\r\nContent-Length: 9\r\n\r\npart").await;

    assert!(response.starts_with("HTTP/1.1 408"), "{response}");
    assert_eq!(proxy.client().await.send(Request::post("/"), "whole").await.status(), 504);
}

#[tokio::test]
async fn steady_upload_may_take_longer_than_the_stall_timeout() {
    let limits = Limits { stall_timeout: SHORT * 5, ..Limits::default() };
    let proxy = Proxy::serving(limits, web_route(), &[Backend::echo("a").await.address]).await;
    let (sender, body) = streaming_body();
    tokio::spawn(async move {
        for _ in 0..15 {
            sender.unbounded_send("x".into()).expect("open");
            tokio::time::sleep(SHORT / 2).await;
        }
    });

    assert_eq!(proxy.client().await.start(Request::post("/").body(body).expect("valid")).await.status(), 200);
}

#[tokio::test]
async fn route_timeouts_cover_the_head_and_the_body() {
    for field in ["requestMillis", "backendRequestMillis"] {
        let mut route = web_route();
        route["timeouts"] = json!({field: 500});
        let proxy = Proxy::serving(Limits::default(), route, &[Backend::hanging_after("").await.address]).await;
        assert_eq!(proxy.get("/").await.body(), "504 Gateway Timeout: timed out waiting for the backend\n");

        let unfinished = Backend::hanging_after("HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\npart").await;
        proxy.set_endpoints(&[(unfinished.address, json!({}))]).await;
        let mut client = proxy.client().await;
        assert!(within(client.start(empty_get()).await.collect()).await.is_err());
    }
}

#[tokio::test]
async fn zero_timeout_disables_the_default() {
    let mut route = web_route();
    route["timeouts"] = json!({"requestMillis": 0});
    let limits = Limits { stall_timeout: SHORT / 4, ..Limits::default() };
    let proxy = Proxy::serving(limits, route, &[Backend::echo("a").await.address]).await;

    assert_eq!(proxy.get("/slow").await.status(), 200);
}

#[tokio::test]
async fn client_that_does_not_read_releases_the_backend() {
    let (closed, mut closes) = tokio::sync::mpsc::unbounded_channel();
    let backend = Backend::raw(move |mut socket| {
        let closed = closed.clone();
        async move {
            read_head(&mut socket).await;
            socket.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.expect("write");
            while socket.write_all(&[0; 65_536]).await.is_ok() {}
            closed.send(()).expect("open");
        }
    });
    let proxy =
        Proxy::serving(Limits { stall_timeout: SHORT * 3, ..Limits::default() }, web_route(), &[backend.await.address])
            .await;

    for mut client in [proxy.client().await, proxy.http2_client().await] {
        let unread = client.start(empty_get()).await;
        assert_eq!(unread.status(), 200);
        within(closes.recv()).await;
    }
}

#[tokio::test]
async fn slow_clients_are_evicted_at_the_connection_limit() {
    let limits = Limits { max_connections: 4, header_timeout: TIMEOUT * 2, ..Limits::default() };
    let proxy = Proxy::serving(limits, web_route(), &[Backend::echo("a").await.address]).await;
    let ((sender, body), mut busy) = (streaming_body(), proxy.client().await);
    let mut stream = busy.start(Request::post("/stream").body(body).expect("valid")).await;

    let mut slow = Vec::new();
    for _ in 0..10 {
        slow.push(proxy.connect().await);
    }

    assert_eq!(proxy.get("/").await.status(), 200);
    assert_eq!(within(slow[0].read(&mut [0])).await.expect("a clean close"), 0);
    sender.unbounded_send("alive".into()).expect("open");
    assert_eq!(within(stream.frame()).await.expect("a frame").expect("no error").into_data().expect("data"), "alive");
}

#[tokio::test]
async fn hanging_service_is_limited_to_half_of_the_connections() {
    let hanging = Backend::hanging_after("").await;
    let proxy =
        Proxy::serving(Limits { max_connections: 4, ..Limits::default() }, web_route(), &[hanging.address]).await;
    for _ in 0..2 {
        let mut client = proxy.client().await;
        tokio::spawn(async move { client.get("/").await });
    }
    until(|| hanging.connections() == 2).await;

    assert_eq!(proxy.get("/").await.body(), "503 Service Unavailable: the backend has too many pending requests\n");
}

#[tokio::test]
async fn failed_requests_do_not_use_up_an_http2_backends_connections() {
    let limits = Limits { max_connections: 8, ..Limits::default() };
    let proxy = Proxy::serving(limits, route_with_protocol("h2c"), &[Backend::echo("a").await.address]).await;

    for _ in 0..10 {
        let response =
            proxy.exchange("POST / HTTP/1.1\r\nHost: app.test\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n").await;
        assert!(response.starts_with("HTTP/1.1 400"), "{response}");
    }

    assert_eq!(proxy.get("/").await.status(), 200);
}
