//! One HTTP/2 connection to a server of the hub.

use std::{sync::Arc, time::Duration};

use api_client::pool::{Address, ClientCertificate, DialError, connect_tls};
use axum::body::Body;
use bytes::Bytes;
use fleet::protocol::{ALPN, MESSAGE_BYTES_MAX};
use http::{Request, Response, StatusCode, Uri, header, request};
use http_body_util::{BodyExt, Limited};
use hyper::{body::Incoming, client::conn::http2};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use net_utils::tls::{self, CaMismatch, CertificateCheck};
use rustls::client::Resumption;
use serde::Serialize;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tower::BoxError;

use crate::identity::Certificate;

/// The pings keep a NAT mapping, and find a hub that has lost its power. They are nearly all of an idle site's traffic.
const PING_INTERVAL: Duration = Duration::from_secs(60);
const PING_TIMEOUT: Duration = Duration::from_secs(20);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
pub enum UplinkError {
    /// A retry fails too, until an operator acts.
    #[error("{0}")]
    Rejected(String),
    #[error("{0}")]
    Failed(BoxError),
}

impl UplinkError {
    pub fn failed(cause: impl Into<BoxError>) -> Self {
        Self::Failed(cause.into())
    }
}

/// Sends requests on a [`Connection`].
#[derive(Clone)]
pub struct Sender(http2::SendRequest<Body>);

/// Dropping it closes the connection.
pub struct Connection {
    pub sender: Sender,
    _driver: AbortOnDropHandle<hyper::Result<()>>,
}

impl Connection {
    /// Connects to the first of `servers` that is reachable. `verifier` checks it, except that a certificate may not be valid
    /// yet, because a device without a clock starts in the past.
    pub async fn open(
        servers: &[Address],
        verifier: Arc<dyn CertificateCheck>,
        certificate: &Certificate,
    ) -> Result<Self, UplinkError> {
        let resolver = ClientCertificate::default();
        resolver.set(&certificate.pem, &certificate.pem).map_err(UplinkError::failed)?;
        let mut tls =
            tls::client_config(tls::ignoring_not_before(verifier)).with_client_cert_resolver(Arc::new(resolver));
        tls.alpn_protocols = vec![ALPN.to_vec()];
        tls.resumption = Resumption::disabled();
        let tls = Arc::new(tls);

        let mut failures = Vec::new();
        for address in servers {
            match connect_tls(address, tls.clone()).await {
                Ok(stream) => {
                    let (sender, driver) = http2::Builder::new(TokioExecutor::new())
                        .timer(TokioTimer::new())
                        .keep_alive_interval(PING_INTERVAL)
                        .keep_alive_timeout(PING_TIMEOUT)
                        .handshake(TokioIo::new(stream))
                        .await
                        .map_err(UplinkError::failed)?;
                    return Ok(Self { sender: Sender(sender), _driver: AbortOnDropHandle::new(tokio::spawn(driver)) });
                }
                Err(DialError::Network { source, .. }) if CaMismatch::from_io_error(&source).is_some() => {
                    failures.push(format!("{address} is not the hub of the token in --hub-token-file"));
                }
                Err(error) => failures.push(error.to_string()),
            }
        }
        Err(UplinkError::failed(failures.join("; ")))
    }
}

impl Sender {
    /// Sends a request whose URI is a path, or the authority of a `CONNECT`.
    pub async fn send(&self, mut request: Request<Body>) -> Result<Response<Incoming>, BoxError> {
        if request.uri().authority().is_none() {
            *request.uri_mut() = format!("https://hub{}", request.uri()).parse::<Uri>()?;
        }
        Ok(timeout(RESPONSE_TIMEOUT, self.0.clone().send_request(request)).await??)
    }

    /// Like [`Self::send`], but an error response is an error.
    pub async fn call(&self, request: request::Builder, body: Body) -> Result<Response<Incoming>, UplinkError> {
        let response =
            self.send(request.body(body).map_err(UplinkError::failed)?).await.map_err(UplinkError::Failed)?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }

        let message = String::from_utf8_lossy(&read_body(response).await?).into_owned();
        if status.is_client_error() && status != StatusCode::TOO_MANY_REQUESTS {
            Err(UplinkError::Rejected(message))
        } else {
            Err(UplinkError::failed(message))
        }
    }

    /// Sends a message, and returns the body of the response.
    pub async fn send_json(&self, request: request::Builder, message: &impl Serialize) -> Result<Bytes, UplinkError> {
        let body = serde_json::to_vec(message).map_err(UplinkError::failed)?;
        read_body(self.call(request.header(header::CONTENT_TYPE, "application/json"), body.into()).await?).await
    }
}

async fn read_body(response: Response<Incoming>) -> Result<Bytes, UplinkError> {
    let body = timeout(RESPONSE_TIMEOUT, Limited::new(response.into_body(), MESSAGE_BYTES_MAX).collect()).await;
    Ok(body.map_err(UplinkError::failed)?.map_err(UplinkError::Failed)?.to_bytes())
}
