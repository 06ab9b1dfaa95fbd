//! The HTTPS client for the CA.

use std::{io, path::PathBuf, time::Duration};

use bytes::Bytes;
use component_base::{SharedClock, errors::error_chain};
use futures::future::BoxFuture;
use http::{HeaderMap, Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt, Limited};
use instant_acme::{BodyWrapper, BytesResponse, HttpClient, Problem};
use jiff::Timestamp;
use net_utils::tls::{TrustBundle, TrustError};
use reqwest::redirect::Policy;
use url::Url;

use super::order::describe;
use crate::AcmeSettings;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Also bounds the size of a certificate chain.
const MAX_RESPONSE_BYTES: usize = 64 * 1024;

#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    #[error("--acme-directory is not an https:// URL")]
    Directory,
    #[error("failed to read --acme-ca-file {}: {cause}", path.display())]
    CaFile { path: PathBuf, cause: io::Error },
    #[error("failed to load --acme-ca-file: {0}")]
    Trust(TrustError),
    #[error("failed to create the HTTP client: {0}")]
    Client(reqwest::Error),
}

/// A response with status 429 or 503 and `Retry-After`. It is an error of the transport, because instant-acme drops the headers.
#[derive(Debug, thiserror::Error)]
#[error("the CA is busy: {cause}")]
pub struct Busy {
    pub cause: String,
    pub retry_after: Duration,
}

pub struct Transport {
    client: reqwest::Client,
    clock: SharedClock,
}

impl Transport {
    /// Uses the proxy that the environment names, unless the CA is on this host. Blocks to read the CA certificates.
    pub fn new(settings: &AcmeSettings, clock: SharedClock) -> Result<Self, TransportError> {
        // instant-acme panics on a directory that is not a `Uri`.
        let directory = Url::parse(&settings.directory).ok().filter(|_| settings.directory.parse::<Uri>().is_ok());
        directory.filter(|url| url.scheme() == "https").ok_or(TransportError::Directory)?;

        let extra_ca = match &settings.ca_file {
            Some(path) => std::fs::read(path).map_err(|cause| TransportError::CaFile { path: path.clone(), cause })?,
            None => Vec::new(),
        };
        let trust = TrustBundle::system_and(&extra_ca).map_err(TransportError::Trust)?;

        let builder = net_utils::proxy::client_builder(trust.client_config().with_no_client_auth())
            .https_only(true)
            .redirect(Policy::none())
            .timeout(REQUEST_TIMEOUT);
        builder.build().map(|client| Self { client, clock }).map_err(TransportError::Client)
    }
}

impl HttpClient for Transport {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, instant_acme::Error>> {
        let client = self.client.clone();
        let clock = self.clock.clone();
        Box::pin(async move {
            let (head, body) = request.into_parts();
            let Ok(body) = body.collect().await;
            let request = Request::from_parts(head, body.to_bytes()).try_into().map_err(with_causes)?;

            let response = Response::from(client.execute(request).await.map_err(with_causes)?);
            let response = response.map(|body| Limited::new(body, MAX_RESPONSE_BYTES));
            let status = response.status();
            let Some(retry_after) = retry_after(status, response.headers(), clock.now()) else {
                return Ok(response.into());
            };

            // A load balancer in front of the CA sends no problem document.
            let body = response.into_body().collect().await.map(|body| body.to_bytes()).unwrap_or_default();
            let problem = serde_json::from_slice::<Problem>(&body);
            let cause = problem.map_or_else(|_| status.to_string(), |problem| describe(&problem));
            Err(instant_acme::Error::Other(Box::new(Busy { cause, retry_after })))
        })
    }
}

/// Returns the delay that a busy CA requests.
pub fn retry_after(status: StatusCode, headers: &HeaderMap, now: Timestamp) -> Option<Duration> {
    if status != StatusCode::TOO_MANY_REQUESTS && status != StatusCode::SERVICE_UNAVAILABLE {
        return None;
    }
    net_utils::retry_after::delay_at(headers, now)
}

/// reqwest's own message does not say whether DNS, TCP or TLS failed.
fn with_causes(error: reqwest::Error) -> instant_acme::Error {
    instant_acme::Error::Other(error_chain(&error).into())
}
