//! The HTTP client for issuers and webhooks.

use std::error::Error;

use bytes::Bytes;
use component_base::errors::error_chain;
use http_body_util::{BodyExt, Limited};
use reqwest::{ClientBuilder, RequestBuilder, StatusCode};
use rustls::ClientConfig;
use serde::de::DeserializeOwned;

const RESPONSE_BYTES_MAX: usize = 1 << 20;

#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    #[error("{0}")]
    Transport(String),
    #[error("unexpected status {0}")]
    Status(StatusCode),
    #[error("failed to parse the response: {0}")]
    Parse(#[from] serde_json::Error),
    #[error("timed out")]
    Timeout,
}

impl HttpError {
    /// Includes the error's sources, because the outermost one has no detail.
    pub fn transport(error: &(dyn Error + 'static)) -> Self {
        Self::Transport(error_chain(error))
    }

    pub fn is_transient(&self) -> bool {
        match self {
            Self::Transport(_) => true,
            Self::Status(status) => status.is_server_error() || *status == StatusCode::TOO_MANY_REQUESTS,
            Self::Parse(_) | Self::Timeout => false,
        }
    }
}

/// Starts a client to which the proxy variables apply.
pub fn client(tls: ClientConfig) -> ClientBuilder {
    net_utils::proxy::client_builder(tls).user_agent("kube-apiserver")
}

/// Sends a request and parses the JSON response.
pub async fn fetch<T: DeserializeOwned>(request: RequestBuilder) -> Result<T, HttpError> {
    Ok(serde_json::from_slice(&fetch_bytes(request.header("accept", "application/json, */*")).await?)?)
}

/// Sends a request and returns the body of the response.
pub async fn fetch_bytes(request: RequestBuilder) -> Result<Bytes, HttpError> {
    let response = request.send().await.map_err(|error| HttpError::transport(&error))?;
    if !response.status().is_success() {
        return Err(HttpError::Status(response.status()));
    }

    let body = Limited::new(reqwest::Body::from(response), RESPONSE_BYTES_MAX).collect().await;
    Ok(body.map_err(|error| HttpError::transport(&*error))?.to_bytes())
}
