//! HTTPS client for admission and conversion webhooks, addressed by URL or Service and verified against `caBundle`.

use std::{io, sync::Arc, time::Duration};

use apimachinery::budget::BODY_BYTES_MAX;
use axum::body::Body;
use base64::{Engine, engine::general_purpose::STANDARD};
use http::{Request, StatusCode, header, uri::InvalidUri};
use net_utils::{
    http1::{self, FetchError},
    tls::{TrustBundle, TrustError},
};
use rustls::{
    CertificateError,
    pki_types::{InvalidDnsNameError, ServerName},
};
use serde::Deserialize;
use serde_json::Value;
use tokio_rustls::TlsConnector;

use crate::{
    core::Core,
    endpoints::Failure,
    lenient,
    metrics::ExcludedTime,
    subresources::{Backend, DialError, backend, dial},
};

const DEFAULT_PORT: u16 = 443;

/// A webhook's `clientConfig`.
#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ClientConfig {
    /// Empty if the webhook is addressed by `service`.
    #[serde(deserialize_with = "lenient::field")]
    url: String,
    #[serde(deserialize_with = "lenient::field")]
    service: ServiceReference,
    #[serde(deserialize_with = "lenient::field")]
    ca_bundle: String,
}

#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct ServiceReference {
    #[serde(deserialize_with = "lenient::field")]
    namespace: String,
    #[serde(deserialize_with = "lenient::field")]
    name: String,
    #[serde(deserialize_with = "lenient::field")]
    path: String,
    #[serde(deserialize_with = "lenient::field")]
    port: Option<u64>,
}

/// A failed webhook call. The messages follow Go's HTTP client.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    #[error("invalid url {url:?}: {source}")]
    InvalidUrl { url: String, source: InvalidUri },
    #[error("url {url:?} has no host")]
    NoHost { url: String },
    #[error("Post \"{url}?timeout={seconds}s\": {source}")]
    Post { url: String, seconds: u64, source: Box<PostError> },
}

/// The step at which a request to a valid URL failed.
#[derive(Debug, thiserror::Error)]
pub enum PostError {
    #[error("service {name:?} not found")]
    ServiceNotFound { name: String },
    #[error(transparent)]
    NoBackend(Failure),
    #[error(transparent)]
    CaBundle(#[from] CaBundleError),
    #[error("dial tcp {host}:{port}: {source}")]
    Dial { host: String, port: u16, source: DialError },
    #[error(transparent)]
    ServerName(#[from] InvalidDnsNameError),
    #[error("tls: failed to verify certificate: x509: certificate signed by unknown authority")]
    UnknownCa,
    #[error("tls: {0}")]
    Tls(#[source] io::Error),
    #[error(transparent)]
    InvalidRequest(#[from] http::Error),
    #[error(transparent)]
    Fetch(FetchError),
    #[error("length limit exceeded")]
    ResponseTooLarge,
    #[error("webhook returned {status}: {body}")]
    Status { status: StatusCode, body: String },
    #[error("failed to parse response as JSON: {0}")]
    Json(#[from] serde_json::Error),
    #[error("context deadline exceeded")]
    Timeout,
}

/// A `caBundle` that is not base64-encoded PEM certificates.
#[derive(Debug, thiserror::Error)]
pub enum CaBundleError {
    #[error("caBundle: {0}")]
    Base64(#[from] base64::DecodeError),
    #[error("unable to load root certificates: {0}")]
    Certificates(#[from] TrustError),
}

/// A resolved `clientConfig`.
#[derive(Debug, PartialEq, Eq)]
struct Endpoint {
    /// Server name for TLS verification.
    name: String,
    backend: Backend,
    path: String,
    /// URL for error messages.
    url: String,
}

/// Parses a `caBundle`. An empty one means the host's CAs.
pub fn roots(ca_bundle: &str) -> Result<Arc<TrustBundle>, CaBundleError> {
    Ok(TrustBundle::from_pem_or_system(&STANDARD.decode(ca_bundle)?)?)
}

/// Posts `review` to a webhook with a timeout of `seconds`, and returns the review in its response.
pub async fn call(core: &Core, config: &ClientConfig, seconds: u64, review: &Value) -> Result<Value, CallError> {
    let _excluded = ExcludedTime::start();
    let endpoint = if config.url.is_empty() {
        resolve_service(core, &config.service, seconds)?
    } else {
        resolve_url(&config.url)?
    };

    let response = post(core, &endpoint, &config.ca_bundle, seconds, review);
    let result = tokio::time::timeout(Duration::from_secs(seconds), response).await.unwrap_or(Err(PostError::Timeout));
    result.map_err(|error| CallError::Post { url: endpoint.url, seconds, source: Box::new(error) })
}

fn resolve_url(url: &str) -> Result<Endpoint, CallError> {
    let uri: http::Uri = url.parse().map_err(|source| CallError::InvalidUrl { url: url.to_owned(), source })?;
    let host = uri.host().ok_or_else(|| CallError::NoHost { url: url.to_owned() })?;
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    Ok(Endpoint {
        name: host.to_owned(),
        backend: Backend { host: host.to_owned(), port: uri.port_u16().unwrap_or(DEFAULT_PORT), node: None },
        path: path.to_owned(),
        url: url.to_owned(),
    })
}

fn resolve_service(core: &Core, service: &ServiceReference, seconds: u64) -> Result<Endpoint, CallError> {
    let ServiceReference { namespace, name, path, port } = service;
    let port = port.unwrap_or(DEFAULT_PORT.into());
    let path = if path.is_empty() { "/" } else { path };
    let dns = format!("{name}.{namespace}.svc");
    let url = format!("https://{dns}:{port}{path}");

    let error = match backend(core, namespace, name, &port.to_string()) {
        Ok(backend) => return Ok(Endpoint { name: dns, backend, path: path.to_owned(), url }),
        Err(status) if status.reason == "NotFound" => PostError::ServiceNotFound { name: name.clone() },
        Err(status) => PostError::NoBackend(status),
    };
    Err(CallError::Post { url, seconds, source: Box::new(error) })
}

async fn post(
    core: &Core,
    endpoint: &Endpoint,
    ca_bundle: &str,
    seconds: u64,
    review: &Value,
) -> Result<Value, PostError> {
    let tls = TlsConnector::from(Arc::new(roots(ca_bundle)?.client_config().with_no_client_auth()));
    let Backend { host, port, .. } = &endpoint.backend;
    let tcp = dial(core, &endpoint.backend).await;
    let tcp = tcp.map_err(|source| PostError::Dial { host: host.clone(), port: *port, source })?;
    let stream = tls.connect(ServerName::try_from(endpoint.name.clone())?, tcp).await.map_err(tls_error)?;

    let separator = if endpoint.path.contains('?') { '&' } else { '?' };
    let request = Request::post(format!("{}{separator}timeout={seconds}s", endpoint.path))
        .header(header::HOST, &endpoint.name)
        .header(header::CONTENT_TYPE, "application/json")
        .header(header::ACCEPT, "application/json")
        .header(header::USER_AGENT, "kube-apiserver-admission")
        .body(Body::from(review.to_string()))?;
    let response = http1::fetch(stream, request, BODY_BYTES_MAX).await.map_err(|error| match error {
        FetchError::TooLarge(_) => PostError::ResponseTooLarge,
        other => PostError::Fetch(other),
    })?;

    let status = response.status();
    if !status.is_success() {
        return Err(PostError::Status { status, body: String::from_utf8_lossy(response.body()).trim().to_owned() });
    }
    Ok(serde_json::from_slice(response.body())?)
}

fn tls_error(error: io::Error) -> PostError {
    match error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>()) {
        Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => PostError::UnknownCa,
        _ => PostError::Tls(error),
    }
}
