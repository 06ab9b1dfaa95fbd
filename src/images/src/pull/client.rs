//! Selects the registry that serves an image, and reads from it.

use std::{io, path::PathBuf};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream::BoxStream};
use http::{Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::{body::Incoming, client::conn::http1};
use hyper_util::rt::TokioIo;
use oci_client::{Reference, errors::OciDistributionError};
use tokio::net::UnixStream;

use super::{CONNECT_TIMEOUT, MANIFEST_BYTES_MAX, causes, remote::RemoteClient};
use crate::{
    Credentials, ImageError, ImageRecord, Registries, Store,
    cluster::{HOST, Location},
};

pub type RequestError = Box<dyn std::error::Error + Send + Sync>;
pub type BlobStream = BoxStream<'static, io::Result<Bytes>>;

/// The outcome of [`Store::select_source`].
pub enum Source {
    Registry(Client),
    /// The image on this node must not be replaced.
    Local(Box<ImageRecord>),
}

pub enum Client {
    Remote(Box<RemoteClient>),
    Cluster(ClusterClient),
}

impl Store {
    /// Selects the cluster registry for its own host name and for the images that it mirrors, and otherwise the registry
    /// that `image` names.
    pub(super) async fn select_source(
        &self,
        image: &Reference,
        credentials: Option<Credentials>,
        registries: &Registries,
    ) -> Result<Source, ImageError> {
        let failed = |message| ImageError::Registry { image: image.whole(), message };
        if image.registry().eq_ignore_ascii_case(HOST) {
            let socket = registries.cluster_socket.clone();
            let socket = socket.ok_or_else(|| failed("this runtime was not started by an agent".to_owned()))?;
            let client = ClusterClient::connect(socket, image).await.map_err(|error| failed(error.to_string()))?;
            return Ok(Source::Registry(Client::Cluster(client)));
        }

        if let Some(socket) = registries.cluster_socket.clone() {
            let lookup = tokio::time::timeout(CONNECT_TIMEOUT, ClusterClient::find_mirror(socket, image)).await;
            match lookup.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                Ok(Some(client)) => return Ok(Source::Registry(Client::Cluster(client))),
                Ok(None) => {}
                Err(error) => {
                    tracing::warn!(%image, %error, "failed to look the image up in the cluster registry");
                    // The name may belong to a stranger in the public registry.
                    let prefix = format!("{HOST}/{}@", Location::of_parsed(image).repository);
                    let was_mirrored =
                        |record: &ImageRecord| record.digests.iter().any(|name| name.starts_with(&prefix));
                    if let Some(record) = self.status(&image.whole()).filter(was_mirrored) {
                        return Ok(Source::Local(Box::new(record)));
                    }
                }
            }
        }

        // For `latest`, the pull policy defaults to `Always`, but no registry may have an imported image.
        let name = image.whole();
        let is_imported = |record: &ImageRecord| name.ends_with(":latest") && record.imported_tags.contains(&name);
        if let Some(record) = self.status(&name).filter(is_imported) {
            return Ok(Source::Local(Box::new(record)));
        }

        let settings = registries.for_host(image.registry());
        let trust = registries.trust_bundle(&settings)?;
        let credentials = credentials.or(settings.credentials);
        let client = RemoteClient::new(image, settings.plain_http, trust, credentials, self.config.idle_timeout)
            .map_err(|error| failed(format!("failed to create the registry client: {}", causes(&*error))))?;
        Ok(Source::Registry(Client::Remote(Box::new(client))))
    }
}

impl Client {
    pub async fn manifest(&self, image: &Reference) -> Result<Bytes, RequestError> {
        match self {
            Self::Remote(client) => client.manifest(image).await,
            Self::Cluster(client) => read_body(check(client.get_manifest(image).await?).await?).await,
        }
    }

    /// Requests a blob from `offset` on. Returns the offset at which the stream starts, which is 0 if the registry
    /// ignores the range.
    pub async fn blob(&self, digest: &str, offset: u64) -> Result<(u64, BlobStream), RequestError> {
        match self {
            Self::Remote(client) => {
                let response = client.blob(digest, offset).await?;
                let start = if response.status() == StatusCode::PARTIAL_CONTENT { offset } else { 0 };
                Ok((start, response.bytes_stream().map_err(io::Error::other).boxed()))
            }
            Self::Cluster(client) => {
                let response = check(client.get(&format!("blobs/{digest}"), offset).await?).await?;
                let start = if response.status() == StatusCode::PARTIAL_CONTENT { offset } else { 0 };
                Ok((start, response.into_body().into_data_stream().map_err(io::Error::other).boxed()))
            }
        }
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
    async fn connect(socket: PathBuf, image: &Reference) -> io::Result<Self> {
        let keep_alive = UnixStream::connect(&socket).await.map_err(|error| {
            io::Error::new(error.kind(), format!("failed to connect to the agent at {}: {error}", socket.display()))
        })?;
        Ok(Self { socket, repository: Location::of_parsed(image).repository, _keep_alive: keep_alive })
    }

    /// Returns a client for the mirror of `image`, if the cluster registry has a record of it.
    async fn find_mirror(socket: PathBuf, image: &Reference) -> Result<Option<Self>, RequestError> {
        let client = Self::connect(socket, image).await?;
        let response = client.get_manifest(image).await?;
        if response.status().is_success() {
            return Ok(Some(client));
        }

        match read_error(response).await {
            (code, _) if code == "MANIFEST_UNKNOWN" => Ok(None),
            // Its content was lost. The pull reports that.
            (code, _) if code == "BLOB_UNKNOWN" => Ok(Some(client)),
            (_, message) => Err(message.into()),
        }
    }

    async fn get_manifest(&self, image: &Reference) -> Result<Response<Incoming>, RequestError> {
        self.get(&format!("manifests/{}", Location::of_parsed(image).reference), 0).await
    }

    async fn get(&self, path: &str, offset: u64) -> Result<Response<Incoming>, RequestError> {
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
        (code, message) if code == "MANIFEST_UNKNOWN" => {
            Err(OciDistributionError::ImageManifestNotFoundError(message).into())
        }
        (_, message) => Err(message.into()),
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
    Ok(Limited::new(response.into_body(), MANIFEST_BYTES_MAX).collect().await?.to_bytes())
}
