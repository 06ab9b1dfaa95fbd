//! Endpoint selection, connection pooling and retries.

use std::collections::BTreeSet;

use futures::future::join_all;
use http::{Request, Response};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{
    backends::{Backend, read_head, refusing, serve_echo},
    *,
};

fn name(response: &Response<String>) -> String {
    assert_eq!(response.status(), 200, "{}", response.body());
    response.headers()["name"].to_str().expect("ASCII").to_owned()
}

/// Reads a whole request whose body ends with a dot, and closes without a response.
async fn crashing() -> Backend {
    Backend::raw(|mut socket| async move {
        read_head(&mut socket).await;
        while socket.read_u8().await.is_ok_and(|byte| byte != b'.') {}
    })
    .await
}

#[tokio::test]
async fn requests_of_one_connection_are_balanced_over_pooled_connections() {
    for protocol in ["http", "h2c"] {
        let backends = [Backend::echo("a").await, Backend::echo("b").await];
        let addresses = backends.each_ref().map(|backend| backend.address);
        let proxy = Proxy::serving(Limits::default(), route_with_protocol(protocol), &addresses).await;
        let mut client = proxy.client().await;

        let mut names = Vec::new();
        for _ in 0..10 {
            names.push(name(&client.send(Request::post("/"), "body").await));
            proxy.apply(http_host(json!([route_with_protocol(protocol)]))).await;
        }

        assert_eq!(names.iter().filter(|name| *name == "a").count(), 5);
        assert_eq!(backends.each_ref().map(Backend::connections), [1, 1]);
    }
}

#[tokio::test]
async fn idle_backend_connections_are_closed() {
    let closed = Arc::new(tokio::sync::Semaphore::new(0));
    let counter = closed.clone();
    let backend = Backend::raw(move |socket| {
        let counter = counter.clone();
        serve_echo("a", socket, CancellationToken::new()).map(move |()| counter.add_permits(1))
    });
    let endpoints = [backend.await.address];
    let mut proxies = Vec::new();
    for protocol in ["http", "h2c"] {
        let proxy = Proxy::serving(Limits::default(), route_with_protocol(protocol), &endpoints).await;
        assert_eq!(name(&proxy.get("/").await), "a");
        proxies.push(proxy);
    }

    drop(within(closed.acquire_many(2)).await);
}

#[tokio::test]
async fn connection_with_surplus_data_is_not_reused() {
    let two = "HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nfirstHTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\nsecond";
    let proxy = Proxy::to(&[Backend::hanging_after(two).await.address]).await;
    let mut client = proxy.client().await;

    assert_eq!([client.get("/").await.body(), client.get("/").await.body()], ["first", "first"]);
}

#[tokio::test]
async fn post_avoids_a_pooled_connection_that_the_backend_closed() {
    let (closed, mut closes) = tokio::sync::mpsc::unbounded_channel();
    let backend = Backend::raw(move |mut socket| {
        let closed = closed.clone();
        async move {
            read_head(&mut socket).await;
            socket.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.expect("write");
            drop(socket);
            closed.send(()).expect("open");
        }
    });
    let proxy = Proxy::to(&[backend.await.address]).await;
    let mut client = proxy.client().await;

    for _ in 0..20 {
        assert_eq!(client.send(Request::post("/"), "").await.status(), 204);
        closes.recv().await;
    }
}

#[tokio::test]
async fn failed_connect_is_retried_and_ejects_the_endpoint() {
    let (_reserved, dead) = refusing();
    let proxy = Proxy::to(&[dead, Backend::echo("live").await.address]).await;

    for _ in 0..6 {
        assert_eq!(proxy.client().await.send(Request::post("/"), "body").await.body(), "body");
    }

    assert!(proxy.metrics.render().contains("ingress_retries_total 1\n"), "{}", proxy.metrics.render());
}

#[tokio::test]
async fn only_idempotent_requests_with_a_replayable_body_are_sent_twice() {
    let proxy = Proxy::to(&[crashing().await.address, Backend::echo("live").await.address]).await;
    let large = "x".repeat(100_000) + ".";

    for (method, body, expected) in
        [("PUT", "small.", &[200][..]), ("POST", "small.", &[200, 502]), ("PUT", &large, &[200, 502])]
    {
        let mut statuses = BTreeSet::new();
        for _ in 0..4 {
            let response = proxy.client().await.send(Request::builder().method(method), body.to_owned()).await;
            assert!(response.status() != 200 || response.body() == body);
            statuses.insert(response.status().as_u16());
        }
        assert_eq!(Vec::from_iter(statuses), expected, "{method} of {} bytes", body.len());
    }
}

#[tokio::test]
async fn request_that_crashes_backends_is_sent_at_most_twice() {
    let backends = join_all((0..5).map(|_| crashing())).await;
    let proxy = Proxy::to(&backends.iter().map(|backend| backend.address).collect::<Vec<_>>()).await;

    assert_eq!(proxy.client().await.send(Request::put("/"), ".").await.status(), 502);

    assert_eq!(backends.iter().map(Backend::connections).sum::<usize>(), 2);
}

#[tokio::test]
async fn refused_http2_stream_is_retried_with_its_body() {
    let refusing = Backend::raw(|socket| async move {
        let mut connection = h2::server::handshake(socket).await.expect("handshake");
        while let Some(Ok((request, mut respond))) = connection.accept().await {
            tokio::spawn(async move {
                let mut body = request.into_body();
                body.data().await;
                respond.send_reset(h2::Reason::REFUSED_STREAM);
            });
        }
    })
    .await;
    let endpoints = [refusing.address, Backend::echo("live").await.address];
    let proxy = Proxy::serving(Limits::default(), route_with_protocol("h2c"), &endpoints).await;

    for _ in 0..4 {
        assert_eq!(proxy.client().await.send(Request::post("/"), "body").await.body(), "body");
    }
    assert!(refusing.connections() > 0);
}

#[tokio::test]
async fn terminating_endpoint_is_the_last_resort() {
    let old = Backend::echo("old").await;
    let new = Backend::echo("new").await;
    let terminating = |serving| (old.address, json!({"ready": false, "serving": serving, "terminating": true}));
    let proxy = Proxy::to(&[]).await;

    proxy.set_endpoints(&[terminating(true), (new.address, json!({"ready": true}))]).await;
    assert_eq!([name(&proxy.get("/").await), name(&proxy.get("/").await)], ["new", "new"]);

    proxy.set_endpoints(&[terminating(true), (new.address, json!({"ready": false}))]).await;
    assert_eq!(name(&proxy.get("/").await), "old");

    proxy.set_endpoints(&[terminating(false)]).await;
    assert_eq!(proxy.get("/").await.status(), 503);
}

#[tokio::test]
async fn request_is_held_while_the_first_endpoint_starts() {
    let backend = Backend::echo("a").await;
    let proxy = Proxy::to(&[]).await;
    proxy.set_endpoints(&[(backend.address, json!({"ready": false}))]).await;
    let mut response = Box::pin(proxy.get("/"));

    assert!(timeout(Duration::from_millis(100), &mut response).await.is_err());
    proxy.apply_slice(&slice(backend.address, &json!({"ready": true}))).await;

    assert_eq!(name(&response.await), "a");
}

#[tokio::test]
async fn held_request_gets_503_if_no_endpoint_becomes_ready() {
    let proxy =
        Proxy::serving(Limits { hold_timeout: Duration::from_millis(50), ..Limits::default() }, web_route(), &[]).await;
    proxy.set_endpoints(&[(refusing().1, json!({"ready": false}))]).await;

    assert_eq!(proxy.get("/").await.status(), 503);
}

#[tokio::test]
async fn request_waits_for_a_ready_endpoint_that_does_not_listen_yet() {
    let (socket, address) = refusing();
    let proxy = Proxy::serving(Limits { retry_timeout: TIMEOUT, ..Limits::default() }, web_route(), &[address]).await;
    let listen_late = async {
        until(|| !proxy.metrics.render().contains("ingress_retries_total 0")).await;
        let (stream, _) = socket.listen(1).expect("listen").accept().await.expect("accept");
        tokio::spawn(serve_echo("late", stream, CancellationToken::new()));
    };

    assert_eq!(name(&tokio::join!(proxy.get("/"), listen_late).0), "late");
}

/// A backend that closes its listener resets the connections in its accept queue.
#[tokio::test]
async fn post_is_retried_if_an_http2_backend_closes_before_its_preface() {
    let closing = Backend::raw(|mut socket| async move {
        let _ = tokio::time::timeout(Duration::from_millis(100), socket.read_to_end(&mut Vec::new())).await;
    });
    let backends = [closing.await, Backend::echo("a").await];
    let addresses = backends.each_ref().map(|backend| backend.address);
    let proxy = Proxy::serving(Limits::default(), route_with_protocol("h2c"), &addresses).await;
    let mut client = proxy.client().await;

    for _ in &backends {
        assert_eq!(name(&client.send(Request::post("/"), "body").await), "a");
    }
    assert!(backends[0].connections() > 0);
}

/// Each backend shuts down before its endpoint is removed. With HTTP/2, GOAWAY makes that safe for POST too.
#[tokio::test]
async fn rolling_update_fails_no_request() {
    for (protocol, method) in [("http", "PUT"), ("h2c", "POST")] {
        let start = async || {
            let stop = CancellationToken::new();
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("bind");
            let address = listener.local_addr().expect("bound");
            let stopping = stop.clone();
            tokio::spawn(stop.clone().run_until_cancelled_owned(net_utils::accept(listener, move |socket, _| {
                socket.set_nodelay(true).expect("set option");
                tokio::spawn(serve_echo("pod", socket, stopping.clone()));
            })));
            (address, stop)
        };
        let mut old = start().await;
        let limits = Limits { retry_timeout: TIMEOUT, ..Limits::default() };
        let proxy = Proxy::serving(limits, route_with_protocol(protocol), &[old.0]).await;
        let done = CancellationToken::new();
        let responses = std::cell::Cell::new(0);

        let load = join_all((0..8).map(|_| async {
            let mut client = proxy.client().await;
            while !done.is_cancelled() {
                assert_eq!(client.send(Request::builder().method(method), "body").await.body(), "body", "{protocol}");
                responses.set(responses.get() + 1);
            }
        }));
        let update = async {
            for _ in 0..5 {
                let target = responses.get() + 100;
                until(|| responses.get() > target).await;
                let new = start().await;
                old.1.cancel();
                tokio::time::sleep(Duration::from_millis(10)).await;
                proxy.set_endpoints(&[(new.0, json!({}))]).await;
                old = new;
            }
            done.cancel();
        };
        tokio::join!(load, update);
    }
}
