//! Reads from a cluster registry, and verifies what it reads by digest.

use std::collections::{BTreeMap, HashSet};

use bytes::Bytes;
use component_base::errors::error_chain;
use http::{Request, StatusCode, header};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use kube::{Client, client::Body};
use serde::{Deserialize, Deserializer, de::Error as _};
use sha2::{Digest, Sha256};

/// The media type of an image's manifest, or an artifact's.
pub const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const MANIFEST_BYTES_MAX: usize = 4 << 20;
const ERROR_BYTES_MAX: usize = 4 << 10;

/// The reason that content was not read.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    /// The request failed in a way that a retry may not.
    #[error("failed to read from the registry: {0}")]
    Unavailable(String),
    /// The registry lacks the content.
    #[error("the registry has no {0}")]
    Missing(String),
    /// The request was denied, or its response is unusable.
    #[error("failed to read {path}: {problem}")]
    Unusable {
        /// The path of the request.
        path: String,
        /// The cause.
        problem: String,
    },
}

/// An OCI manifest or index.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
#[expect(missing_docs, reason = "the OCI image specification defines the fields")]
pub struct OciManifest {
    #[serde(skip)]
    pub media_type: String,
    /// The document from which the other fields were parsed.
    #[serde(skip)]
    pub content: Bytes,
    pub config: Option<Descriptor>,
    pub layers: Vec<Descriptor>,
    pub manifests: Vec<Descriptor>,
    pub annotations: BTreeMap<String, String>,
}

/// A reference to content. Its digest is a valid SHA-256, and so is safe in paths.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
#[expect(missing_docs, reason = "the OCI image specification defines the fields")]
pub struct Descriptor {
    #[serde(deserialize_with = "valid_digest")]
    pub digest: String,
    pub size: u64,
    #[serde(default)]
    pub artifact_type: String,
    pub(crate) platform: Option<Platform>,
    #[serde(default)]
    pub(crate) urls: Vec<String>,
}

#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Platform {
    pub architecture: String,
}

/// A client of one registry.
pub struct Reader {
    client: Client,
    /// The path of every request so far.
    pub requested: HashSet<String>,
}

impl OciManifest {
    /// Parses a document.
    ///
    /// # Errors
    /// Fails if it is malformed.
    pub fn parse(media_type: &str, content: Bytes) -> serde_json::Result<Self> {
        let parsed: Self = serde_json::from_slice(&content)?;
        Ok(Self { media_type: media_type.to_owned(), content, ..parsed })
    }

    /// Returns the digest that identifies it.
    pub fn digest(&self) -> String {
        sha256(&self.content)
    }

    /// Returns its config and the layers that registries store.
    pub fn blobs(&self) -> impl Iterator<Item = &Descriptor> {
        self.config.iter().chain(&self.layers).filter(|blob| blob.urls.is_empty())
    }
}

impl Reader {
    /// Creates a reader of the registry that `client` reaches.
    pub fn new(client: Client) -> Self {
        Self { client, requested: HashSet::new() }
    }

    /// Reads the manifest that has a tag or digest.
    pub async fn manifest(&mut self, repository: &str, reference: &str) -> Result<OciManifest, RegistryError> {
        self.document(format!("/v2/{repository}/manifests/{reference}")).await
    }

    /// Like [`Self::manifest`], but returns `None` if there is none.
    pub async fn find(&mut self, repository: &str, reference: &str) -> Result<Option<OciManifest>, RegistryError> {
        match self.manifest(repository, reference).await {
            Err(RegistryError::Missing(_)) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Reads a blob of at most `size_max` bytes.
    pub async fn blob(&mut self, repository: &str, digest: &str, size_max: usize) -> Result<Bytes, RegistryError> {
        Ok(self.get(format!("/v2/{repository}/blobs/{digest}"), size_max).await?.1)
    }

    /// Lists the manifests whose subject is `digest`.
    pub(crate) async fn referrers(&mut self, repository: &str, digest: &str) -> Result<Vec<Descriptor>, RegistryError> {
        let path = format!("/v2/{repository}/referrers/{digest}");
        Ok(self.document(path).await?.manifests)
    }

    async fn document(&mut self, path: String) -> Result<OciManifest, RegistryError> {
        let (media_type, content) = self.get(path.clone(), MANIFEST_BYTES_MAX).await?;
        OciManifest::parse(&media_type, content)
            .map_err(|error| RegistryError::Unusable { path, problem: error.to_string() })
    }

    /// Returns the media type and the content.
    async fn get(&mut self, path: String, size_max: usize) -> Result<(String, Bytes), RegistryError> {
        self.requested.insert(path.clone());
        let unusable = |problem: String| RegistryError::Unusable { path: path.clone(), problem };

        let request = Request::get(&path).body(Body::empty()).map_err(|error| unusable(error.to_string()))?;
        let response =
            self.client.send(request).await.map_err(|error| RegistryError::Unavailable(error_chain(&error)))?;
        let (head, body) = response.into_parts();
        match head.status {
            StatusCode::OK => {}
            StatusCode::NOT_FOUND => return Err(RegistryError::Missing(describe(&path))),
            status if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS => {
                return Err(RegistryError::Unavailable(status.to_string()));
            }
            status => {
                let message = error_message(body).await;
                return Err(unusable(message.unwrap_or_else(|| format!("the registry responded with {status}"))));
            }
        }

        let content = match Limited::new(body, size_max).collect().await {
            Ok(collected) => collected.to_bytes(),
            Err(error) if error.is::<LengthLimitError>() => {
                return Err(unusable(format!("it exceeds {size_max} bytes")));
            }
            Err(error) => return Err(RegistryError::Unavailable(error.to_string())),
        };
        if let Some((rest, reference)) = path.rsplit_once('/')
            && reference.contains(':')
            && !rest.ends_with("/referrers")
            && sha256(&content) != reference
        {
            return Err(unusable("its content does not match its digest".to_owned()));
        }

        let media_type = head.headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
        Ok((media_type.unwrap_or_default().to_owned(), content))
    }
}

/// Returns the digest of `content`, as OCI writes it.
pub fn sha256(content: &[u8]) -> String {
    format!("sha256:{:x}", Sha256::digest(content))
}

async fn error_message(body: Body) -> Option<String> {
    let content = Limited::new(body, ERROR_BYTES_MAX).collect().await.ok()?.to_bytes();
    let document: serde_json::Value = serde_json::from_slice(&content).ok()?;
    Some(document["errors"][0]["message"].as_str()?.to_owned())
}

/// Converts the path of a request to an image reference.
fn describe(path: &str) -> String {
    let mut parts = path.trim_start_matches("/v2/").rsplitn(3, '/');
    let reference = parts.next().unwrap_or_default();
    let separator = if reference.contains(':') { '@' } else { ':' };
    format!("{}{separator}{reference}", parts.last().unwrap_or_default())
}

fn valid_digest<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    let digest = String::deserialize(deserializer)?;
    let is_hex = |hex: &str| hex.len() == 64 && hex.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    if digest.strip_prefix("sha256:").is_some_and(is_hex) {
        Ok(digest)
    } else {
        Err(D::Error::custom("a digest is not a SHA-256"))
    }
}
