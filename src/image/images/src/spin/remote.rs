//! Downloads the components that a manifest names by URL or as registry packages.
//!
//! The cache has each download under its digest. For a package it also has the digest to which the version last resolved, which
//! is used without a request for an exact version, and for a range if the registry fails.

use std::{fs, io, path::PathBuf, time::Duration};

use http::StatusCode;
use image_reference::Reference;
use semver::{Version, VersionReq};
use serde_json::Value;
use url::Url;

use super::{ContentError, on_own_thread};
use crate::{
    ImageError, Registries,
    blobs::Digest,
    files::PROGRAM_BYTES_MAX,
    manifest::Manifest,
    registries::Scheme,
    registry_client::{
        failure::RequestError,
        remote::{RemoteClient, check, client_builder, read_limited, read_message},
    },
};

const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// A slow server must not occupy a blocking thread without end.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(600);
/// The registries of the namespaces that need no `registry` key.
const DEFAULT_REGISTRIES: [(&str, &str); 2] = [("wasi", "wasi.dev"), ("ba", "bytecodealliance.org")];

/// The settings for downloads of components. Its methods block.
#[derive(Debug, Clone, Default)]
pub struct RemoteSources {
    /// The directory of the cache, created on demand.
    pub cache: Option<PathBuf>,
    /// A directory that may have the content already, named by its hexadecimal digest. It is not written.
    pub blobs: Option<PathBuf>,
    /// CAs for all hosts, and credentials and mirrors for registries.
    pub registries: Registries,
    /// Whether a URL and its redirects need HTTPS, unless `registries` allows plain HTTP for its host. A node sets this for the URLs in
    /// an image, since metadata services and other unauthenticated endpoints of its network use plain HTTP.
    pub requires_https: bool,
}

/// The reason why a component cannot be downloaded.
#[derive(Debug, thiserror::Error)]
pub enum DownloadError {
    #[error("expected an http or https URL")]
    InvalidUrl,
    #[error("a URL in an image needs HTTPS, unless the node's --insecure-registry lists {0}")]
    PlainHttp(String),
    #[error("a package name is NAMESPACE:NAME")]
    InvalidPackage,
    #[error("invalid version: {0}")]
    InvalidVersion(#[from] semver::Error),
    #[error("its namespace has no default registry; set `registry`")]
    NoRegistry,
    #[error("no version matches {0}")]
    NoVersion(VersionReq),
    #[error("the package does not consist of one layer")]
    NotAPackage,
    #[error("the content has the digest {actual}, and not {expected}")]
    WrongDigest { expected: Digest, actual: Digest },
    #[error("invalid response: {0}")]
    InvalidResponse(#[from] serde_json::Error),
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error(transparent)]
    Config(#[from] ImageError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Returns `coracle` in the user's `$XDG_CACHE_HOME`, which defaults to `~/.cache`, and on Windows to `%LOCALAPPDATA%`.
pub fn user_cache_dir() -> Option<PathBuf> {
    let variable = |name| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let default = || if cfg!(windows) { variable("LOCALAPPDATA") } else { Some(variable("HOME")?.join(".cache")) };
    Some(variable("XDG_CACHE_HOME").or_else(default)?.join("coracle"))
}

impl RemoteSources {
    /// Uses the cache in [`user_cache_dir`].
    pub fn of_user() -> Self {
        Self { cache: user_cache_dir().map(|dir| dir.join("components")), ..Self::default() }
    }

    pub(super) fn url(&self, url: &str, digest: &str) -> Result<Vec<u8>, ContentError> {
        run(url, async {
            let digest = Digest::parse(&digest.to_ascii_lowercase())?;
            let url = Url::parse(url).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
            let url = url.ok_or(DownloadError::InvalidUrl)?;
            if let Some(content) = self.cached(&digest) {
                return Ok(content);
            }

            let endpoint = self.registries.host_endpoint(&url[url::Position::BeforeHost..url::Position::AfterPort])?;
            let is_https_only = self.requires_https && endpoint.scheme != Scheme::Http;
            if is_https_only && url.scheme() != "https" {
                return Err(DownloadError::PlainHttp(endpoint.host));
            }

            let tls = endpoint.tls.client_config()?;
            let client = client_builder(&endpoint, tls, IDLE_TIMEOUT).https_only(is_https_only).build();
            let response = client.map_err(RequestError::from)?.get(url).send().await.map_err(RequestError::from)?;
            self.receive(check(response).await?, digest).await
        })
    }

    pub(super) fn package(
        &self,
        registry: Option<&str>,
        package: &str,
        version: &str,
    ) -> Result<Vec<u8>, ContentError> {
        run(package, async {
            let (namespace, name) = package.split_once(':').ok_or(DownloadError::InvalidPackage)?;
            let default = DEFAULT_REGISTRIES.into_iter().find(|(known, _)| *known == namespace).map(|(_, host)| host);
            let registry = registry.or(default).ok_or(DownloadError::NoRegistry)?;
            let requirement = VersionReq::parse(version)?;
            let exact = version.strip_prefix('=').and_then(|version| Version::parse(version).ok());

            let key = format!("{}.digest", Digest::of(format!("{registry}/{package}@{version}").as_bytes()).hex());
            let previous =
                || self.cached(&Digest::parse(&fs::read_to_string(self.cache.as_ref()?.join(&key)).ok()?).ok()?);
            if let Some(content) = exact.as_ref().and_then(|_| previous()) {
                return Ok(content);
            }

            match self.pull(registry, &format!("{namespace}/{name}"), exact, &requirement).await {
                Ok(content) => {
                    self.store(&key, Digest::of(&content).as_str().as_bytes());
                    Ok(content)
                }
                Err(error @ DownloadError::Request(_)) => previous().ok_or(error),
                Err(error) => Err(error),
            }
        })
    }

    async fn pull(
        &self,
        registry: &str,
        path: &str,
        exact: Option<Version>,
        requirement: &VersionReq,
    ) -> Result<Vec<u8>, DownloadError> {
        let repository: Reference =
            format!("{}{path}", self.oci_prefix(registry).await?).parse().map_err(ImageError::from)?;

        let mut result = Err(DownloadError::NoRegistry);
        for endpoint in self.registries.endpoints(&repository, None)? {
            let tls = endpoint.tls.client_config()?;
            let client = RemoteClient::new(endpoint, tls, IDLE_TIMEOUT)?;
            result = self.pull_from(&client, exact.clone(), requirement).await;
            if result.is_ok() {
                break;
            }
        }
        result
    }

    async fn pull_from(
        &self,
        client: &RemoteClient,
        exact: Option<Version>,
        requirement: &VersionReq,
    ) -> Result<Vec<u8>, DownloadError> {
        // A tag cannot contain `+`.
        let version = match exact {
            Some(version) => version,
            None => {
                let list: Value = serde_json::from_slice(&client.tags().await?)?;
                let tags = list["tags"].as_array().into_iter().flatten().filter_map(Value::as_str);
                let versions = tags.filter_map(|tag| Version::parse(&tag.replace('_', "+")).ok());
                let newest = versions.filter(|version| requirement.matches(version)).max();
                newest.ok_or_else(|| DownloadError::NoVersion(requirement.clone()))?
            }
        };

        let manifest: Manifest =
            serde_json::from_slice(&client.manifest(&version.to_string().replace('+', "_")).await?)?;
        let [layer] = manifest.layers.as_slice() else { return Err(DownloadError::NotAPackage) };
        let digest = Digest::parse(&layer.digest)?;
        match self.cached(&digest) {
            Some(content) => Ok(content),
            None => self.receive(client.blob(digest.as_str(), 0).await?, digest).await,
        }
    }

    /// Returns the start of the OCI references of a registry's packages. A host without metadata is the OCI registry itself.
    async fn oci_prefix(&self, registry: &str) -> Result<String, DownloadError> {
        let metadata = match self.client(registry)?.get_path("/.well-known/wasm-pkg/registry.json").await {
            Ok(response) => serde_json::from_slice(&read_message(response).await?).unwrap_or_default(),
            Err(RequestError::Status(response)) if response.status < StatusCode::INTERNAL_SERVER_ERROR => Value::Null,
            Err(error) => return Err(error.into()),
        };

        let field = |name: &str, old_name: &str| metadata["oci"][name].as_str().or(metadata[old_name].as_str());
        let host = field("registry", "ociRegistry").unwrap_or(registry);
        Ok(format!("{host}/{}", field("namespacePrefix", "ociNamespacePrefix").unwrap_or_default()))
    }

    fn client(&self, host: &str) -> Result<RemoteClient, DownloadError> {
        let endpoint = self.registries.host_endpoint(host)?;
        let tls = endpoint.tls.client_config()?;
        Ok(RemoteClient::new(endpoint, tls, IDLE_TIMEOUT)?)
    }

    async fn receive(&self, response: reqwest::Response, expected: Digest) -> Result<Vec<u8>, DownloadError> {
        let content = read_limited(response, PROGRAM_BYTES_MAX as usize).await?;
        let actual = Digest::of(&content);
        if actual != expected {
            return Err(DownloadError::WrongDigest { expected, actual });
        }

        self.store(actual.hex(), &content);
        Ok(content.into())
    }

    fn cached(&self, digest: &Digest) -> Option<Vec<u8>> {
        let dirs = self.cache.iter().chain(&self.blobs);
        dirs.filter_map(|dir| fs::read(dir.join(digest.hex())).ok()).find(|content| Digest::of(content) == *digest)
    }

    /// A read-only home directory must not fail a deployment. A torn file fails its digest check.
    fn store(&self, name: &str, content: &[u8]) {
        let Some(dir) = &self.cache else { return };
        if let Err(error) = fs::create_dir_all(dir).and_then(|()| fs::write(dir.join(name), content)) {
            tracing::warn!(%error, dir = %dir.display(), "failed to cache a component");
        }
    }
}

fn run(
    location: &str,
    download: impl Future<Output = Result<Vec<u8>, DownloadError>> + Send,
) -> Result<Vec<u8>, ContentError> {
    let limited = async { tokio::time::timeout(TOTAL_TIMEOUT, download).await.map_err(|_| RequestError::timeout())? };
    let result = on_own_thread(limited).map_err(DownloadError::from).flatten();
    result.map_err(|error| ContentError::Download { location: location.to_owned(), source: Box::new(error) })
}
