//! Relays the runtime's image pulls to the cluster registry, with the node's identity and through any healthy server.
//!
//! The runtime sends plain HTTP/1.1 on a Unix socket that only the agent's user can open, and never sees the node's
//! key. Only reads under `/v2/` and uploads to the compile service are relayed, so a compromised runtime gains no other
//! access to the API.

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
use net_utils::{
    http1::read_body,
    unix::{self, SocketError},
};
use rustix::net::SocketType;
use serde_json::json;
use tokio::net::{UnixListener, UnixStream};

use crate::{Config, Identity, claim::Gate};

/// The socket's name in the runtime's directory.
pub const SOCKET: &str = "images.sock";
/// Every pull checks the cluster registry first, so this delays pulls from other registries while no server is
/// reachable.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after a failed `accept`.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The path of the servers' compile service.
const COMPILE_PATH: &str = "/v2/_coracle/code/";
/// The service's limit. An upload is buffered, which takes far less memory than compiling it.
const BINARY_BYTES_MAX: usize = 128 << 20;
/// The reason why a [`RemoteCompilation::DownloadOnly`] node does not upload.
const NO_UPLOADS: &str = "this node runs a server or has a metered link";

/// How this node uses the servers' compile service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RemoteCompilation {
    Disabled,
    /// For a metered link, and for a node that shares its host with a server, which would be no faster and would store a second copy.
    DownloadOnly,
    Enabled,
}

/// Listens on `socket` and serves it until shutdown.
pub fn start(socket: &Path, config: &Config, gate: Gate, tasks: &Tasks) -> Result<(), SocketError> {
    let listener = UnixListener::from_std(unix::listen(socket, SocketType::STREAM)?.into())
        .map_err(|source| SocketError::Io { action: "listen on", path: socket.to_owned(), source })?;
    let compilation = if !config.remote_compilation {
        RemoteCompilation::Disabled
    } else if config.local_server.is_some() || config.kubelet.metered {
        RemoteCompilation::DownloadOnly
    } else {
        RemoteCompilation::Enabled
    };
    tasks.spawn("registry-relay", accept(listener, config.identity.clone(), compilation, gate, tasks.clone()));
    Ok(())
}

async fn accept(
    listener: UnixListener,
    identity: Arc<Identity>,
    compilation: RemoteCompilation,
    gate: Gate,
    tasks: Tasks,
) {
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
        tasks.isolated().spawn("registry-relay-connection", serve(stream, client, compilation, gate.clone()));
    }
}

async fn serve(stream: UnixStream, client: Arc<kube::Client>, compilation: RemoteCompilation, gate: Gate) {
    let service = service_fn(move |request: Request<Incoming>| {
        let client = client.clone();
        let is_offline = gate.is_offline();
        async move { Ok::<_, Infallible>(relay(&client, request, compilation, is_offline).await) }
    });
    if let Err(error) = http1::Builder::new().serve_connection(TokioIo::new(stream), service).await {
        tracing::debug!(%error, "registry relay connection failed");
    }
}

async fn relay(
    client: &kube::Client,
    request: Request<Incoming>,
    compilation: RemoteCompilation,
    is_offline: bool,
) -> Response<Either<Body, Full<Bytes>>> {
    let head = relayed_head(&request, compilation);
    let is_download_only =
        compilation == RemoteCompilation::DownloadOnly && request.uri().path().starts_with(COMPILE_PATH);
    // Reading the body first ensures that a runtime which is still uploading receives a rejection.
    let body = read_body(request.into_body(), BINARY_BYTES_MAX).await;

    let (status, message) = match (head, body) {
        (Err(reason), _) => (StatusCode::FORBIDDEN, reason.to_owned()),
        (_, Err(error)) => (StatusCode::BAD_REQUEST, error.to_string()),
        // Waiting for a server would delay every Pod of a node that starts offline.
        _ if is_offline => (StatusCode::BAD_GATEWAY, "failed to reach any server".to_owned()),
        (Ok(head), Ok(body)) => match client.send(head.map(|()| Body::from(body))).await {
            // The runtime would react to this with an upload.
            Ok(response) if is_download_only && response.status() == StatusCode::NO_CONTENT => {
                (StatusCode::FORBIDDEN, NO_UPLOADS.to_owned())
            }
            Ok(response) => return response.map(Either::Left),
            Err(kube::Error::Service(error)) => (StatusCode::BAD_GATEWAY, error.to_string()),
            Err(error) => (StatusCode::BAD_GATEWAY, error.to_string()),
        },
    };

    let body = json!({"errors": [{"code": "UNSUPPORTED", "message": message}]});
    let mut response = Response::new(Either::Right(Full::from(body.to_string())));
    *response.status_mut() = status;
    response
}

/// Builds the request for the server from an allowed request's method, path and range, and the query of a referrers
/// list. No other header is passed on.
fn relayed_head<B>(request: &Request<B>, compilation: RemoteCompilation) -> Result<Request<()>, &'static str> {
    const NOT_A_READ: &str = "only GET requests under /v2/ are relayed";

    let path = request.uri().path();
    if !path.starts_with("/v2/") || path.split('/').any(|part| part == "..") {
        return Err(NOT_A_READ);
    }
    match (request.method(), path.starts_with(COMPILE_PATH).then_some(compilation)) {
        (_, Some(RemoteCompilation::Disabled)) => return Err("remote compilation is disabled"),
        (&Method::POST, Some(RemoteCompilation::DownloadOnly)) => return Err(NO_UPLOADS),
        (&Method::GET, _) | (&Method::POST, Some(RemoteCompilation::Enabled)) => {}
        _ => return Err(NOT_A_READ),
    }

    let is_referrers = path.rsplit('/').nth(1) == Some("referrers");
    let target = request.uri().path_and_query().filter(|_| is_referrers).map_or(path, |target| target.as_str());
    let mut relayed = Request::builder().method(request.method()).uri(target);
    if let Some(range) = request.headers().get(header::RANGE) {
        relayed = relayed.header(header::RANGE, range);
    }
    relayed.body(()).map_err(|_| NOT_A_READ)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn relayed(method: &str, path: &str, compilation: RemoteCompilation) -> Option<Request<()>> {
        let request = Request::builder().method(method).uri(path).header(header::RANGE, "bytes=1-");
        relayed_head(&request.header("Impersonate-User", "admin").body(()).unwrap(), compilation).ok()
    }

    #[test]
    fn only_registry_reads_are_relayed() {
        let allowed = relayed("GET", "/v2/app/manifests/v1", RemoteCompilation::Disabled).unwrap();
        assert_eq!(allowed.uri(), "/v2/app/manifests/v1");
        assert_eq!(allowed.headers().keys().collect::<Vec<_>>(), [header::RANGE]);

        for (method, path) in [
            ("PUT", "/v2/app/manifests/v1"),
            ("POST", "/v2/app/blobs/uploads/"),
            ("POST", "/v2/_coracle/code/../../app/blobs/uploads/"),
            ("GET", "/api/v1/secrets"),
            ("GET", "/v2/../api/v1"),
        ] {
            assert!(relayed(method, path, RemoteCompilation::Enabled).is_none(), "{method} {path}");
        }
    }

    #[test]
    fn query_is_relayed_only_for_referrers() {
        let target = |path| relayed("GET", path, RemoteCompilation::Enabled).unwrap().uri().to_string();

        assert_eq!(target("/v2/app/referrers/sha256:0?last=1"), "/v2/app/referrers/sha256:0?last=1");
        assert_eq!(target("/v2/app/manifests/v1?last=1"), "/v2/app/manifests/v1");
    }

    #[test]
    fn compile_requests_are_relayed_as_configured() {
        let allowed = |compilation| {
            ["GET", "POST", "PUT"].map(|method| relayed(method, "/v2/_coracle/code/x", compilation).is_some())
        };

        assert_eq!(allowed(RemoteCompilation::Disabled), [false, false, false]);
        assert_eq!(allowed(RemoteCompilation::DownloadOnly), [true, false, false]);
        assert_eq!(allowed(RemoteCompilation::Enabled), [true, true, false]);
    }
}
