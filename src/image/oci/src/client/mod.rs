//! The client of the OCI distribution API. It verifies everything that it reads by digest, except a [`Download`].

mod download;
mod error;
mod push;
mod read;
#[cfg(test)]
mod tests;

use std::time::Duration;

use bytes::Bytes;
use component_base::Backoff;
use http::{Request, Response, request};
use http_body_util::{BodyExt, LengthLimitError, Limited, combinators::UnsyncBoxBody};
use hyper::body::Body;
use serde_json::Value;
use tower::{BoxError, Service, ServiceExt, util::BoxCloneSyncService};

pub use self::{
    download::Download,
    error::{Error, ErrorResponse},
};
use crate::{Digest, MANIFEST_BYTES_MAX};

/// The time that a request gets for its connection, in addition to the idle timeout.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The limit on the body of an error response.
const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// The delays before the retries of a request, unless `Retry-After` is longer.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(2));
const RETRIES_MAX: u32 = 4;
/// A longer `Retry-After` fails the request, so that the user sees the cause.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);

type ResponseBody = UnsyncBoxBody<Bytes, Error>;

/// A client of one registry.
#[derive(Clone)]
pub struct Client {
    service: BoxCloneSyncService<Request<Bytes>, Response<ResponseBody>, Error>,
    idle_timeout: Option<Duration>,
}

/// A client of one repository.
#[derive(Clone)]
pub struct Repository {
    client: Client,
    name: String,
}

impl Client {
    /// Creates a client without timeouts, which sends each read once. The URIs of its requests are paths, such as `/v2/_catalog`.
    pub fn new<S, B>(service: S) -> Self
    where
        S: Service<Request<Bytes>, Response = Response<B>, Error: Into<BoxError>, Future: Send + 'static>,
        S: Clone + Send + Sync + 'static,
        B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    {
        let box_body = |response: Response<B>| response.map(|body| body.map_err(Error::transport).boxed_unsync());
        let service = BoxCloneSyncService::new(service.map_response(box_body).map_err(Error::transport));
        Self { service, idle_timeout: None }
    }

    /// Retries a read after a 429 or 5xx response, and fails it if the registry sends nothing for `idle_timeout`.
    #[must_use]
    pub fn with_retries(self, idle_timeout: Duration) -> Self {
        Self { idle_timeout: Some(idle_timeout), ..self }
    }

    /// Returns the client of the repository `name`, which need not exist.
    pub fn repository(&self, name: &str) -> Repository {
        Repository { client: self.clone(), name: name.to_owned() }
    }

    /// Reads at most `limit` bytes at any path of the registry's host.
    pub async fn get(&self, path: &str, limit: usize) -> Result<Bytes, Error> {
        Ok(self.fetch(|| Request::get(path), limit).await?.into_body())
    }

    /// Checks that the registry is reachable and accepts the credentials.
    pub async fn ping(&self) -> Result<(), Error> {
        self.get("/v2/", MESSAGE_BYTES_MAX).await.map(drop)
    }

    /// Lists the repositories.
    pub async fn catalog(&self) -> Result<Vec<String>, Error> {
        self.list("/v2/_catalog", "repositories").await
    }

    async fn list(&self, path: &str, field: &str) -> Result<Vec<String>, Error> {
        let list: Value = serde_json::from_slice(&self.get(path, MANIFEST_BYTES_MAX).await?)
            .map_err(|error| Error::Other(format!("invalid list of {field}: {error}")))?;
        Ok(list[field].as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect())
    }

    /// Sends a request without a body, and reads the response.
    async fn fetch(&self, request: impl Fn() -> request::Builder, limit: usize) -> Result<Response<Bytes>, Error> {
        self.retry(|| async { read_response(self.send(request(), Bytes::new()).await?, limit).await }).await
    }

    /// Sends a request once, and converts an error response to an error.
    async fn send(&self, request: request::Builder, body: Bytes) -> Result<Response<ResponseBody>, Error> {
        let request = request.body(body).map_err(|error| Error::Other(format!("invalid request: {error}")))?;
        check_status(self.service.clone().oneshot(request).await?).await
    }

    /// Applies [`Self::with_retries`] to a request.
    async fn retry<T, F: Future<Output = Result<T, Error>>>(&self, request: impl Fn() -> F) -> Result<T, Error> {
        let Some(idle_timeout) = self.idle_timeout else { return request().await };

        let mut backoff = BACKOFF;
        loop {
            let error = match tokio::time::timeout(idle_timeout + CONNECT_TIMEOUT, request()).await {
                Ok(Ok(value)) => return Ok(value),
                Ok(Err(error)) => error,
                Err(_) => return Err(Error::Timeout),
            };

            let Some(response) = error.transient_response() else { return Err(error) };
            let retry_after = response.retry_after.unwrap_or_default();
            if backoff.failures() == RETRIES_MAX || retry_after > RETRY_AFTER_MAX {
                return Err(error);
            }

            let delay = backoff.next_delay().max(retry_after);
            tracing::debug!(%error, ?delay, "retrying registry request");
            tokio::time::sleep(delay).await;
        }
    }
}

impl Repository {
    /// Returns the name, such as `library/busybox`.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the path of a blob's URL.
    pub fn blob_path(&self, digest: Digest) -> String {
        format!("/v2/{}/blobs/{digest}", self.name)
    }

    fn manifest_path(&self, reference: &str) -> String {
        format!("/v2/{}/manifests/{reference}", self.name)
    }
}

/// Reads a body of at most `limit` bytes, or converts an error response to an error.
pub async fn read_response<B>(response: Response<B>, limit: usize) -> Result<Response<Bytes>, Error>
where
    B: Body<Error: Into<BoxError>>,
{
    let (head, body) = check_status(response).await?.into_parts();
    Ok(Response::from_parts(head, read_body(body, limit).await?))
}

async fn check_status<B: Body<Error: Into<BoxError>>>(response: Response<B>) -> Result<Response<B>, Error> {
    if response.status().is_success() {
        return Ok(response);
    }

    let (head, body) = response.into_parts();
    let body = read_body(body, MESSAGE_BYTES_MAX).await.unwrap_or_default();
    Err(Error::Status(ErrorResponse::new(head.status, &head.headers, &body)))
}

async fn read_body<B: Body<Error: Into<BoxError>>>(body: B, limit: usize) -> Result<Bytes, Error> {
    match Limited::new(body, limit).collect().await {
        Ok(body) => Ok(body.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => Err(Error::TooLarge { limit: limit as u64 }),
        Err(error) => Err(Error::transport(error)),
    }
}

fn header<'a, B>(response: &'a Response<B>, name: &str) -> Option<&'a str> {
    response.headers().get(name)?.to_str().ok()
}
