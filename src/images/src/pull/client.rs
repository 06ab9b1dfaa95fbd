//! Reads manifests and blobs from a remote registry or from the cluster registry.

use std::{io, path::PathBuf};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream::BoxStream};
use http::{HeaderMap, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::{body::Incoming, client::conn::http1};
use hyper_util::rt::TokioIo;
use image_reference::Reference;
use tokio::net::UnixStream;

use super::{
    MANIFEST_BYTES_MAX,
    failure::{BoxError, ErrorResponse, RequestError},
    remote::RemoteClient,
};
use crate::cluster::{HOST, Location};

pub type BlobStream = BoxStream<'static, Result<Bytes, RequestError>>;

pub enum Client {
    Remote(Box<RemoteClient>),
    Cluster(ClusterClient),
}

impl Client {
    pub fn host(&self) -> &str {
        match self {
            Self::Remote(client) => &client.endpoint.host,
            Self::Cluster(_) => HOST,
        }
    }

    /// Fetches the manifest that has the tag or digest `reference`.
    pub async fn manifest(&self, reference: &str) -> Result<Bytes, RequestError> {
        match self {
            Self::Remote(client) => client.manifest(reference).await,
            Self::Cluster(client) => read_body(check(client.get_manifest(reference).await?).await?).await,
        }
    }

    /// Requests a blob from `offset` on. Returns the offset at which the stream starts, which is 0 if the registry
    /// ignores the range.
    pub async fn blob(&self, digest: &str, offset: u64) -> Result<(u64, BlobStream), RequestError> {
        let (status, stream) = match self {
            Self::Remote(client) => {
                let response = client.blob(digest, offset).await?;
                (response.status(), response.bytes_stream().map_err(RequestError::from).boxed())
            }
            Self::Cluster(client) => {
                let response = client.get(&format!("blobs/{digest}"), offset).await.map_err(RequestError::Transport)?;
                let response = check(response).await?;
                (response.status(), response.into_body().into_data_stream().map_err(RequestError::transport).boxed())
            }
        };
        Ok((if status == StatusCode::PARTIAL_CONTENT { offset } else { 0 }, stream))
    }
}

/// Reads one repository of the cluster registry through the agent's relay.
pub struct ClusterClient {
    socket: PathBuf,
    pub repository: String,
    /// The agent keeps its server connection open while any relay connection is, which saves a handshake per request.
    _keep_alive: UnixStream,
}

impl ClusterClient {
    pub async fn connect(socket: PathBuf, image: &Reference) -> io::Result<Self> {
        let keep_alive = UnixStream::connect(&socket).await.map_err(|error| {
            io::Error::new(error.kind(), format!("failed to connect to the agent at {}: {error}", socket.display()))
        })?;
        Ok(Self { socket, repository: Location::of_parsed(image).repository, _keep_alive: keep_alive })
    }

    /// Returns a client for the mirror of `image`, if the cluster registry has a record of it.
    pub async fn find_mirror(socket: PathBuf, image: &Reference) -> Result<Option<Self>, RequestError> {
        let client = Self::connect(socket, image).await.map_err(RequestError::transport)?;
        let response = client.get_manifest(image.digest_or_tag()).await?;
        if response.status().is_success() {
            return Ok(Some(client));
        }

        match read_error(response).await {
            (code, _) if code == "MANIFEST_UNKNOWN" => Ok(None),
            // Its content was lost. The pull reports that.
            (code, _) if code == "BLOB_UNKNOWN" => Ok(Some(client)),
            (_, message) => Err(RequestError::Other(message)),
        }
    }

    async fn get_manifest(&self, reference: &str) -> Result<Response<Incoming>, RequestError> {
        self.get(&format!("manifests/{reference}"), 0).await.map_err(RequestError::Transport)
    }

    async fn get(&self, path: &str, offset: u64) -> Result<Response<Incoming>, BoxError> {
        let mut request = Request::get(format!("/v2/{}/{path}", self.repository)).header(header::HOST, HOST);
        if offset > 0 {
            request = request.header(header::RANGE, format!("bytes={offset}-"));
        }

        let (mut sender, connection) = http1::handshake(TokioIo::new(UnixStream::connect(&self.socket).await?)).await?;
        // The connection ends with the response. Its errors surface there.
        tokio::spawn(connection);
        Ok(sender.send_request(request.body(Empty::<Bytes>::new())?).await?)
    }
}

/// Converts an error response to an error.
async fn check(response: Response<Incoming>) -> Result<Response<Incoming>, RequestError> {
    if response.status().is_success() {
        return Ok(response);
    }
    match read_error(response).await {
        (code, _) if code == "MANIFEST_UNKNOWN" => {
            Err(RequestError::Status(ErrorResponse::new(StatusCode::NOT_FOUND, &HeaderMap::new(), b"")))
        }
        (_, message) => Err(RequestError::Other(message)),
    }
}

/// Returns the code and message of an error response.
async fn read_error(response: Response<Incoming>) -> (String, String) {
    let status = response.status();
    let body: serde_json::Value =
        serde_json::from_slice(&read_body(response).await.unwrap_or_default()).unwrap_or_default();
    let field = |name: &str| body["errors"][0][name].as_str().map(str::to_owned);
    (
        field("code").unwrap_or_default(),
        field("message").unwrap_or_else(|| format!("the server responded with {status}")),
    )
}

async fn read_body(response: Response<Incoming>) -> Result<Bytes, RequestError> {
    let body = Limited::new(response.into_body(), MANIFEST_BYTES_MAX).collect().await;
    Ok(body.map_err(RequestError::Transport)?.to_bytes())
}
