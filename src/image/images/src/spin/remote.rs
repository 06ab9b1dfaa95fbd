//! Downloads the components that a manifest names by URL or as registry packages.
//!
//! The cache has each download under its digest. For a package it also has the digest to which the version last resolved, which
//! is used without a request for an exact version, and for a range if the registry fails.

use std::{fs, io, path::PathBuf, time::Duration};

use http::StatusCode;
use image_reference::Reference;
use oci::{Digest, Repository};
use semver::{Version, VersionReq};
use serde_json::Value;
use url::Url;

use super::{ContentError, on_own_thread};
use crate::{ImageError, Registries, files::PROGRAM_BYTES_MAX, registries::Scheme, transport};

const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// A slow server must not occupy a blocking thread without end.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(600);
const METADATA_BYTES_MAX: usize = 1 << 20;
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
    #[error(transparent)]
    InvalidDigest(#[from] oci::InvalidDigest),
    #[error(transparent)]
    Request(#[from] oci::Error),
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

            let client = transport::client_builder(&endpoint, IDLE_TIMEOUT)?.https_only(is_https_only).build();
            let response = transport::send(client.map_err(transport::describe)?.get(url)).await?;
            let content = transport::read(response, PROGRAM_BYTES_MAX as usize).await?;
            oci::Error::check_digest(digest, digest.algorithm().digest(&content))?;
            self.store(&digest.hex(), &content);
            Ok(content.into())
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
                    self.store(&key, Digest::of(&content).to_string().as_bytes());
                    Ok(content)
                }
                Err(error @ DownloadError::Request(oci::Error::WrongDigest { .. })) => Err(error),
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
            let client = transport::client(&endpoint, IDLE_TIMEOUT)?.repository(&endpoint.repository);
            result = self.pull_from(&client, exact.clone(), requirement).await;
            if result.is_ok() {
                break;
            }
        }
        result
    }

    async fn pull_from(
        &self,
        client: &Repository,
        exact: Option<Version>,
        requirement: &VersionReq,
    ) -> Result<Vec<u8>, DownloadError> {
        // A tag cannot contain `+`.
        let version = match exact {
            Some(version) => version,
            None => {
                let tags = client.tags("?n=1000").await?;
                let versions = tags.iter().filter_map(|tag| Version::parse(&tag.replace('_', "+")).ok());
                let newest = versions.filter(|version| requirement.matches(version)).max();
                newest.ok_or_else(|| DownloadError::NoVersion(requirement.clone()))?
            }
        };

        let manifest = client.manifest(&version.to_string().replace('+', "_")).await?;
        let [layer] = manifest.layers.as_slice() else { return Err(DownloadError::NotAPackage) };
        if let Some(content) = self.cached(&layer.digest) {
            return Ok(content);
        }

        let content = client.blob(layer.digest, PROGRAM_BYTES_MAX as usize).await?;
        self.store(&layer.digest.hex(), &content);
        Ok(content.into())
    }

    /// Returns the start of the OCI references of a registry's packages. A host without metadata is the OCI registry itself.
    async fn oci_prefix(&self, registry: &str) -> Result<String, DownloadError> {
        let client = transport::client(&self.registries.host_endpoint(registry)?, IDLE_TIMEOUT)?;
        let metadata = match client.get("/.well-known/wasm-pkg/registry.json", METADATA_BYTES_MAX).await {
            Ok(metadata) => serde_json::from_slice(&metadata).unwrap_or_default(),
            Err(oci::Error::Status(response)) if response.status < StatusCode::INTERNAL_SERVER_ERROR => Value::Null,
            Err(error) => return Err(error.into()),
        };

        let field = |name: &str, old_name: &str| metadata["oci"][name].as_str().or(metadata[old_name].as_str());
        let host = field("registry", "ociRegistry").unwrap_or(registry);
        Ok(format!("{host}/{}", field("namespacePrefix", "ociNamespacePrefix").unwrap_or_default()))
    }

    fn cached(&self, digest: &Digest) -> Option<Vec<u8>> {
        let dirs = self.cache.iter().chain(&self.blobs);
        dirs.filter_map(|dir| fs::read(dir.join(digest.hex())).ok())
            .find(|content| digest.algorithm().digest(content) == *digest)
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
    let limited = async { tokio::time::timeout(TOTAL_TIMEOUT, download).await.map_err(|_| oci::Error::Timeout)? };
    let result = on_own_thread(limited).map_err(DownloadError::from).flatten();
    result.map_err(|error| ContentError::Download { location: location.to_owned(), source: Box::new(error) })
}
