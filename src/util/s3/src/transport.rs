//! The HTTP client below the S3 client.

use std::io;

use async_trait::async_trait;
use bytes::Bytes;
use component_base::errors::error_chain;
use http::{Request, Response};
use net_utils::tls::TrustBundle;
use reqwest::redirect::Policy;

/// Sends HTTP requests.
#[async_trait]
pub trait Transport: Send + Sync {
    /// Sends `request`, and reads a body of up to `limit` bytes. The caller sets the timeout.
    async fn fetch(&self, request: Request<Bytes>, limit: usize) -> io::Result<Response<Bytes>>;
}

/// Uses the host's network, CAs and proxy variables.
pub struct HostTransport(reqwest::Client);

impl HostTransport {
    /// Also trusts the CAs in `extra_ca_pem`, which may be empty.
    ///
    /// # Errors
    /// Fails if `extra_ca_pem` is malformed.
    pub fn new(extra_ca_pem: &[u8]) -> io::Result<Self> {
        let tls =
            TrustBundle::system_and(extra_ca_pem).map_err(io::Error::other)?.client_config().with_no_client_auth();
        net_utils::proxy::client_builder(tls).redirect(Policy::none()).build().map(Self).map_err(redact)
    }
}

#[async_trait]
impl Transport for HostTransport {
    async fn fetch(&self, request: Request<Bytes>, limit: usize) -> io::Result<Response<Bytes>> {
        let mut response = self.0.execute(request.try_into().map_err(redact)?).await.map_err(redact)?;

        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(redact)? {
            if body.len() + chunk.len() > limit {
                return Err(io::Error::other(format!("the response exceeds {limit} bytes")));
            }
            body.extend_from_slice(&chunk);
        }
        Ok(Response::from(response).map(|_| body.into()))
    }
}

/// Removes the URL, whose signature grants access.
fn redact(error: reqwest::Error) -> io::Error {
    io::Error::other(error_chain(&error.without_url()))
}
