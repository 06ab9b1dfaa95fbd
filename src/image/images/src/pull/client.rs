//! Reads manifests and blobs from a remote registry or from the cluster registry.

use std::{io, path::PathBuf};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream::BoxStream};
use http::{HeaderMap, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use image_reference::Reference;
use net_utils::http1;
use tokio::net::UnixStream;

use crate::{
    blobs::Digest,
    cluster::{HOST, Location},
    registry_client::{
        MANIFEST_BYTES_MAX,
        failure::{BoxError, ErrorResponse, RequestError},
        remote::{RemoteClient, read_limited},
    },
};

pub type BlobStream = BoxStream<'static, Result<Bytes, RequestError>>;

/// A response of the referrers API.
pub struct ReferrersPage {
    pub index: Bytes,
    /// The query of the next page, with its `?`.
    pub next_query: Option<String>,
}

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

    /// Fetches a page of the referrers of `subject`. `query` is empty for the first page.
    pub async fn referrers(&self, subject: &Digest, query: &str) -> Result<ReferrersPage, RequestError> {
        let resource = format!("referrers/{subject}{query}");
        match self {
            Self::Remote(client) => {
                let response = client.get(&resource).await?;
                let next_query = next_query(response.headers());
                Ok(ReferrersPage { index: read_limited(response, MANIFEST_BYTES_MAX).await?, next_query })
            }
            Self::Cluster(client) => {
                let response = check(client.get(&resource, 0).await.map_err(RequestError::Transport)?).await?;
                let next_query = next_query(response.headers());
                Ok(ReferrersPage { index: read_body(response).await?, next_query })
            }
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
            // Some hosts, such as an IPv6 address, make an invalid name for a mirror.
            (code, _) if code == "MANIFEST_UNKNOWN" || code == "NAME_INVALID" => Ok(None),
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

        let stream = UnixStream::connect(&self.socket).await?;
        Ok(http1::send(stream, request.body(Empty::<Bytes>::new())?).await?)
    }
}

/// Returns the query of the `Link` to the next page. The rest of its URL is ignored, so it cannot lead to another server.
fn next_query(headers: &HeaderMap) -> Option<String> {
    let links = headers.get_all(header::LINK).iter().flat_map(|value| value.to_str());
    let mut links = links.flat_map(|value| value.split('<')).filter_map(|link| link.split_once('>'));
    let (url, _) = links.find(|(_, parameters)| parameters.contains("next"))?;
    url.find('?').map(|start| url[start..].to_owned())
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
    http1::read_body(response.into_body(), MANIFEST_BYTES_MAX).await.map_err(RequestError::transport)
}
