//! The kubelet's side: proxying an authorized client to the runtime's streaming URL.
//!
//! Runtimes support SPDY and the WebSocket subprotocols up to v4, so those connections are relayed unchanged. The newer
//! WebSocket subprotocols of `kubectl` are translated to SPDY.

use std::{io, time::Duration};

use http::{HeaderMap, Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use net_utils::relay;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, copy};
use tokio_util::sync::CancellationToken;

use crate::{
    command::{self, Client, Output, RemoteStreams, StreamOptions, Streams, V4, V5},
    mux::{CHUNK_BYTES_MAX, ConnectionTask, ReadHalf},
    port_forward,
    spdy::Session,
    upgrade::{self, error_response, request_upgrade, spdy_request_headers},
    websocket,
};

/// How long an output may stay open and idle after the exit status. Runtimes normally close it at once.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Proxies an exec or attach request to `url`, which the runtime issued. Returns the response for the client.
pub async fn proxy_command<B>(mut request: Request<B>, url: &str, options: StreamOptions) -> Response<String> {
    let offered = upgrade::websocket_protocol(request.headers(), &[V5, V4]);
    if !upgrade::is_websocket(request.headers()) || offered != Some(V5) {
        return pass_through(request, url).await;
    }

    // Connect to the runtime before accepting the client's upgrade, so that a failure can still be reported.
    let runtime = match request_upgrade(url, Method::POST, spdy_request_headers(V4)).await {
        Ok((_, runtime)) => runtime,
        Err(response) => return response,
    };

    let upgrade = hyper::upgrade::on(&mut request);
    let (response, client) = command::accept(request.headers(), upgrade, options);
    tokio::spawn(async move {
        if let Some(client) = client.await {
            let (session, runtime) = Session::new(runtime);
            if let Some(remote) = command::open(session, options).await {
                translate(client, remote, runtime).await;
            }
        }
    });
    response
}

/// Proxies a port-forward request to `url`, which the runtime issued. Returns the response for the client.
pub async fn proxy_port_forward<B>(mut request: Request<B>, url: &str) -> Response<String> {
    if !upgrade::is_websocket(request.headers())
        || upgrade::websocket_protocol(request.headers(), &[port_forward::TUNNELLED]).is_none()
    {
        return pass_through(request, url).await;
    }

    let runtime = match request_upgrade(url, Method::POST, spdy_request_headers(port_forward::PROTOCOL)).await {
        Ok((_, runtime)) => runtime,
        Err(response) => return response,
    };

    let response = websocket::handshake(request.headers(), port_forward::TUNNELLED);
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let client = hyper::upgrade::on(&mut request);
        tokio::spawn(async move {
            if let Ok(client) = client.await {
                websocket::tunnel(TokioIo::new(client), runtime).await.closed().await;
            }
        });
    }

    response
}

/// Relays the connection unchanged, for protocols that the runtime supports itself.
async fn pass_through<B>(mut request: Request<B>, url: &str) -> Response<String> {
    if !upgrade::is_websocket(request.headers()) && !upgrade::is_spdy(request.headers()) {
        return error_response(StatusCode::BAD_REQUEST, "Upgrade request required");
    }

    let (headers, runtime) =
        match request_upgrade(url, request.method().clone(), upgrade::upgrade_headers(request.headers())).await {
            Ok(upgraded) => upgraded,
            Err(response) => return response,
        };

    let client = hyper::upgrade::on(&mut request);
    tokio::spawn(async move {
        let relayed = async { relay(TokioIo::new(client.await.map_err(io::Error::other)?), runtime).await };
        if let Err(error) = relayed.await {
            tracing::debug!(%error, "stream relay failed");
        }
    });
    client_response(&headers)
}

/// Builds the client's 101 response from the upgrade headers of the runtime's response.
fn client_response(headers: &HeaderMap) -> Response<String> {
    let mut response = Response::new(String::new());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    *response.headers_mut() = upgrade::upgrade_headers(headers);
    response
}

/// Copies each stream until the runtime's output ends or either side disconnects. The exit status is sent last, because
/// some clients stop reading at it.
async fn translate(client: Client, remote: RemoteStreams, runtime: ConnectionTask) {
    let Client { streams: Streams { stdin, stdout, stderr, sizes }, error_stream, connection_task, .. } = client;
    let upstream = async {
        tokio::join!(copy_stream(stdin, remote.stdin), copy_stream(sizes.map(|sizes| sizes.0), remote.sizes));
        // The command keeps running after the client closes stdin.
        std::future::pending::<()>().await
    };

    let downstream = async {
        let exited = CancellationToken::new();
        let mut status = Vec::new();
        let mut remote_status = remote.error_stream;
        let read_status = async {
            // An error only means that the runtime has disconnected.
            let _ = remote_status.read_to_end(&mut status).await;
            exited.cancel();
        };

        tokio::join!(
            read_status,
            copy_output(remote.stdout, stdout, &exited),
            copy_output(remote.stderr, stderr, &exited)
        );
        copy_stream(Some(status.as_slice()), Some(error_stream)).await;
    };

    tokio::select! {
        () = upstream => {}
        () = downstream => {}
        () = connection_task.disconnected() => {}
    }

    drop(remote.session);
    // All streams are dropped now, so both connections close.
    tokio::join!(connection_task.closed(), runtime.closed());
}

/// Copies an output until EOF, or until the command has `exited` and the output is idle.
async fn copy_output(from: Option<ReadHalf>, to: Option<Output>, exited: &CancellationToken) {
    let (Some(mut from), Some(mut to)) = (from, to) else { return };
    let mut buffer = vec![0; CHUNK_BYTES_MAX];
    loop {
        // The timer runs per read, so a slow client loses nothing.
        let idle = async {
            exited.cancelled().await;
            tokio::time::sleep(DRAIN_TIMEOUT).await;
        };
        let read = tokio::select! {
            biased;
            read = from.read(&mut buffer) => read,
            () = idle => return,
        };

        let Ok(length @ 1..) = read else { return };
        if to.write_all(&buffer[..length]).await.is_err() {
            return;
        }
    }
}

async fn copy_stream(from: Option<impl AsyncRead + Unpin>, to: Option<impl AsyncWrite + Unpin>) {
    if let (Some(mut from), Some(mut to)) = (from, to) {
        // Errors only mean that one side has closed.
        let _ = copy(&mut from, &mut to).await;
        let _ = to.shutdown().await;
    }
}
