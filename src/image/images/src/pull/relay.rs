//! Reaches the cluster registry through the agent's relay.

use std::{io, path::PathBuf, sync::Arc};

use bytes::Bytes;
use http::{HeaderValue, Request, header};
use http_body_util::Full;
use image_reference::Reference;
use net_utils::http1;
use oci::{CONNECT_TIMEOUT, Client, Error};
use tokio::net::UnixStream;
use tower::BoxError;

use crate::cluster::HOST;

/// The error code of content that the cluster registry has a record of, but has lost.
pub const LOST: &str = "BLOB_UNKNOWN";

pub async fn connect(socket: PathBuf) -> io::Result<Client> {
    // The agent keeps its server connection open while any relay connection is, which saves a handshake per request.
    let keep_alive = UnixStream::connect(&socket).await.map(Arc::new).map_err(|error| {
        io::Error::new(error.kind(), format!("failed to connect to the agent at {}: {error}", socket.display()))
    })?;

    Ok(Client::new(tower::service_fn(move |mut request: Request<Bytes>| {
        let _keep_alive = &keep_alive;
        let socket = socket.clone();
        request.headers_mut().insert(header::HOST, HeaderValue::from_static(HOST));
        async move { Ok::<_, BoxError>(http1::send(UnixStream::connect(socket).await?, request.map(Full::new)).await?) }
    })))
}

/// Returns a client if the cluster registry has a record of `image`. It does not retry, so that an offline node starts at once.
pub async fn look_up(socket: PathBuf, image: &Reference) -> Result<Option<Client>, Error> {
    let client = connect(socket).await.map_err(Error::transport)?;
    let repository = client.repository(&image.cluster_repository());
    let manifest = tokio::time::timeout(CONNECT_TIMEOUT, repository.manifest(image.digest_or_tag()));
    let Err(error) = manifest.await.map_err(|_| Error::Timeout)? else { return Ok(Some(client)) };

    match error.response().map(|response| response.code.as_str()) {
        // Some hosts, such as an IPv6 address, make an invalid name for a mirror.
        Some("MANIFEST_UNKNOWN" | "NAME_INVALID") => Ok(None),
        // The pull reports that.
        Some(LOST) => Ok(Some(client)),
        _ => Err(error),
    }
}
