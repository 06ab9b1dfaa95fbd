//! Relays the runtime's image pulls to the cluster registry, with the node's identity and through any healthy server.
//!
//! The runtime sends plain HTTP/1.1 on a Unix socket that only the agent's user can open, and never sees the node's key.
//! Only reads under `/v2/` are relayed, so a compromised runtime gains no other access to the API.

use std::{
    convert::Infallible,
    path::Path,
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use component_base::Tasks;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::{Either, Full};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use kube::client::Body;
use net_utils::unix::{self, SocketError};
use rustix::net::SocketType;
use serde_json::json;
use tokio::net::{UnixListener, UnixStream};

use crate::{Identity, claim::Gate};

/// The socket's name in the runtime's directory.
pub const SOCKET: &str = "images.sock";
/// Every pull checks the cluster registry first, so this delays pulls from other registries while no server is reachable.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after a failed `accept`.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Listens on `socket` and serves it until shutdown.
pub fn start(socket: &Path, identity: Arc<Identity>, gate: Gate, tasks: &Tasks) -> Result<(), SocketError> {
    let listener = UnixListener::from_std(unix::listen(socket, SocketType::STREAM)?.into())
        .map_err(|source| SocketError::Io { action: "listen on", path: socket.to_owned(), source })?;
    tasks.spawn("registry-relay", accept(listener, identity, gate, tasks.clone()));
    Ok(())
}

async fn accept(listener: UnixListener, identity: Arc<Identity>, gate: Gate, tasks: Tasks) {
    // Pulls have a server connection of their own, so that they cannot starve heartbeats. It closes with the last one.
    let mut shared: Weak<kube::Client> = Weak::new();
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection from the runtime");
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
        };

        let client = shared.upgrade().unwrap_or_else(|| Arc::new(identity.new_pool(CONNECT_TIMEOUT).client()));
        shared = Arc::downgrade(&client);
        tasks.spawn("registry-relay-connection", serve(stream, client, gate.clone()));
    }
}

async fn serve(stream: UnixStream, client: Arc<kube::Client>, gate: Gate) {
    let service = service_fn(move |request: Request<Incoming>| {
        let (client, request) = (client.clone(), relayed_request(&request));
        let is_offline = gate.is_offline();
        async move { Ok::<_, Infallible>(relay(&client, request, is_offline).await) }
    });
    if let Err(error) = http1::Builder::new().serve_connection(TokioIo::new(stream), service).await {
        tracing::debug!(%error, "registry relay connection failed");
    }
}

async fn relay(
    client: &kube::Client,
    request: Option<Request<Body>>,
    is_offline: bool,
) -> Response<Either<Body, Full<Bytes>>> {
    let (status, message) = match request {
        // Waiting for a server would delay every Pod of a node that starts offline.
        Some(_) if is_offline => (StatusCode::BAD_GATEWAY, "failed to reach any server".to_owned()),
        Some(request) => match client.send(request).await {
            Ok(response) => return response.map(Either::Left),
            Err(kube::Error::Service(error)) => (StatusCode::BAD_GATEWAY, error.to_string()),
            Err(error) => (StatusCode::BAD_GATEWAY, error.to_string()),
        },
        None => (StatusCode::FORBIDDEN, "only GET requests under /v2/ are relayed".to_owned()),
    };

    let body = json!({"errors": [{"code": "UNSUPPORTED", "message": message}]});
    let mut response = Response::new(Either::Right(Full::from(body.to_string())));
    *response.status_mut() = status;
    response
}

/// Builds the request for the server from an allowed request's path and range. Nothing else is passed on.
fn relayed_request<B>(request: &Request<B>) -> Option<Request<Body>> {
    let path = request.uri().path();
    if request.method() != Method::GET || !path.starts_with("/v2/") || path.split('/').any(|part| part == "..") {
        return None;
    }

    let mut relayed = Request::get(path);
    if let Some(range) = request.headers().get(header::RANGE) {
        relayed = relayed.header(header::RANGE, range);
    }
    relayed.body(Body::empty()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_registry_reads_are_relayed() {
        let relayed = |method: &str, path: &str| {
            let request = Request::builder().method(method).uri(path).header(header::RANGE, "bytes=1-");
            relayed_request(&request.header("Impersonate-User", "admin").body(()).unwrap())
        };

        let allowed = relayed("GET", "/v2/app/manifests/v1").unwrap();
        assert_eq!(allowed.uri(), "/v2/app/manifests/v1");
        assert_eq!(allowed.headers().keys().collect::<Vec<_>>(), [header::RANGE]);

        for (method, path) in [("PUT", "/v2/app/manifests/v1"), ("GET", "/api/v1/secrets"), ("GET", "/v2/../api/v1")] {
            assert!(relayed(method, path).is_none(), "{method} {path}");
        }
    }
}
