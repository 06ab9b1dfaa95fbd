//! The kubelet's part: it knows the client, and hands it on to the runtime.
//!
//! Runtimes speak SPDY, and WebSocket as it was before `kubectl` changed to it. These connections are passed on as they are;
//! what `kubectl` speaks since is put into SPDY.

use std::io;

use http::{HeaderMap, Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use net_utils::relay;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, copy};

use crate::{
    command::{self, Client, Far, Streams, V4, V5, Wanted},
    forward,
    pipes::Link,
    spdy::Session,
    upgrade::{self, ask, ask_for_spdy, refusal},
    websocket,
};

/// Connects a client with the streams of a command or container at `url`, which a runtime gave out. The answer is the
/// client's.
pub async fn command<B>(mut request: Request<B>, url: &str, wanted: Wanted) -> Response<String> {
    let offered = upgrade::websocket_protocol(request.headers(), &[V5, V4]);
    if !upgrade::is_websocket(request.headers()) || offered != Some(V5) {
        return as_it_is(request, url).await;
    }
    // Before the client is told that all is well.
    let runtime = match ask(url, Method::POST, ask_for_spdy(V4)).await {
        Ok((_, runtime)) => runtime,
        Err(refused) => return refused,
    };
    let upgrade = hyper::upgrade::on(&mut request);
    let (answer, client) = command::accept(request.headers(), upgrade, wanted);
    tokio::spawn(async move {
        if let Some(client) = client.await {
            let (session, runtime) = Session::new(runtime);
            if let Some(far) = command::open(session, wanted).await {
                translate(client, far, runtime).await;
            }
        }
    });
    answer
}

/// Connects a client with the ports of a pod at `url`, which a runtime gave out. The answer is the client's.
pub async fn port_forward<B>(mut request: Request<B>, url: &str) -> Response<String> {
    if !upgrade::is_websocket(request.headers())
        || upgrade::websocket_protocol(request.headers(), &[forward::TUNNELLED]).is_none()
    {
        return as_it_is(request, url).await;
    }
    let runtime = match ask(url, Method::POST, ask_for_spdy(forward::PROTOCOL)).await {
        Ok((_, runtime)) => runtime,
        Err(refused) => return refused,
    };
    let answer = websocket::handshake(request.headers(), forward::TUNNELLED);
    if answer.status() == StatusCode::SWITCHING_PROTOCOLS {
        let client = hyper::upgrade::on(&mut request);
        tokio::spawn(async move {
            if let Ok(client) = client.await {
                websocket::tunnel(TokioIo::new(client), runtime).await.ended().await;
            }
        });
    }
    answer
}

/// Both ends understand each other.
async fn as_it_is<B>(mut request: Request<B>, url: &str) -> Response<String> {
    if !upgrade::is_websocket(request.headers()) && !upgrade::is_spdy(request.headers()) {
        return refusal(StatusCode::BAD_REQUEST, "Upgrade request required");
    }
    let (headers, runtime) = match ask(url, request.method().clone(), upgrade::asked(request.headers())).await {
        Ok(agreed) => agreed,
        Err(refused) => return refused,
    };
    let client = hyper::upgrade::on(&mut request);
    tokio::spawn(async move {
        let relayed = async { relay(TokioIo::new(client.await.map_err(io::Error::other)?), runtime).await };
        if let Err(error) = relayed.await {
            tracing::debug!(%error, "a stream ended");
        }
    });
    agreed_as(&headers)
}

/// The runtime's agreement, as far as it concerns the client.
fn agreed_as(headers: &HeaderMap) -> Response<String> {
    let mut answer = Response::new(String::new());
    *answer.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    *answer.headers_mut() = upgrade::asked(headers);
    answer
}

/// Carries each stream over, until the runtime has said all or one side is gone.
async fn translate(client: Client, far: Far, runtime: Link) {
    let Client { streams: Streams { stdin, stdout, stderr, sizes }, outcome, link, .. } = client;
    let inwards = async {
        tokio::join!(carry(stdin, far.stdin), carry(sizes.map(|sizes| sizes.0), far.sizes));
        // The command goes on when its client has said all.
        std::future::pending::<()>().await
    };
    let outwards = async {
        tokio::join!(carry(far.stdout, stdout), carry(far.stderr, stderr), carry(Some(far.outcome), Some(outcome)));
    };
    tokio::select! {
        () = inwards => {}
        () = outwards => {}
        () = link.lost() => {}
    }
    drop(far.session);
    // All streams are gone now, and with them both connections.
    tokio::join!(link.ended(), runtime.ended());
}

async fn carry(from: Option<impl AsyncRead + Unpin>, to: Option<impl AsyncWrite + Unpin>) {
    if let (Some(mut from), Some(mut to)) = (from, to) {
        // Whoever does not listen any more misses nothing.
        let _ = copy(&mut from, &mut to).await;
        let _ = to.shutdown().await;
    }
}
