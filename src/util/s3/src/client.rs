//! Signs, sends and retries requests.

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use component_base::Backoff;
use http::{Request, Response, header::CONTENT_LENGTH};
use rusty_s3::{Method, S3Action};
use tokio::time::timeout;
use tokio_util::task::TaskTracker;

use crate::{Config, Error, Location, Transport, config::is_valid_key, xml::element};

const ATTEMPTS: u32 = 4;
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
/// The time limit of an attempt is this, plus the time of its payload at [`BYTES_PER_SECOND_MIN`].
const BASE_TIMEOUT: Duration = Duration::from_secs(30);
const BYTES_PER_SECOND_MIN: usize = 16 << 10;
const SIGNATURE_LIFETIME: Duration = Duration::from_mins(15);
/// A listing of 1,000 of the longest keys fits.
const DOCUMENT_BYTES_MAX: usize = 4 << 20;

/// The objects below one [`Location`]. All names are relative to it. Clones share their connections.
#[derive(Clone)]
pub struct Client {
    pub(crate) config: Arc<Config>,
    transport: Arc<dyn Transport>,
    /// The aborts of uploads that were cancelled.
    pub(crate) aborts: TaskTracker,
}

/// The body of a successful response.
#[derive(Clone, Copy)]
pub(crate) enum Expect {
    /// Any XML document other than an error, or nothing.
    Document,
    /// A document with the ETag of the stored object.
    Stored,
    /// This many bytes of object data.
    Data(usize),
}

impl Expect {
    fn data_bytes(self) -> usize {
        match self {
            Self::Data(bytes) => bytes,
            Self::Document | Self::Stored => 0,
        }
    }

    /// A slow operation can fail after the server has sent status 200.
    fn is_success(self, response: &Response<Bytes>) -> bool {
        let text = || String::from_utf8_lossy(response.body());
        response.status().is_success()
            && match self {
                Self::Data(bytes) if response.body().len() == bytes => true,
                Self::Data(_) | Self::Document => !text().contains("<Error>"),
                Self::Stored => !text().contains("<Error>") && element(&text(), "ETag").is_some(),
            }
    }
}

impl Client {
    /// Does not connect yet.
    pub fn new(config: Config, transport: impl Transport + 'static) -> Self {
        // A closed tracker still accepts tasks, and its `wait` returns whenever it has none.
        let aborts = TaskTracker::new();
        aborts.close();
        Self { config: Arc::new(config), transport: Arc::new(transport), aborts }
    }

    /// The bucket and prefix.
    pub fn location(&self) -> &Location {
        &self.config.location
    }

    pub(crate) fn key(&self, name: &str) -> Result<String, Error> {
        let key = format!("{}{name}", self.location().prefix());
        if is_valid_key(&key) { Ok(key) } else { Err(Error::InvalidName(name.to_owned())) }
    }

    /// Sends a request that carries no object data in either direction.
    pub(crate) async fn call<'a>(&self, action: impl S3Action<'a>) -> Result<Response<Bytes>, Error> {
        self.transfer(action, Bytes::new(), Expect::Document).await
    }

    /// Sends `body`, and returns the response if the request has succeeded.
    pub(crate) async fn transfer<'a>(
        &self,
        mut action: impl S3Action<'a>,
        body: Bytes,
        expect: Expect,
    ) -> Result<Response<Bytes>, Error> {
        let payload_bytes = body.len() + expect.data_bytes();
        let seconds = payload_bytes / BYTES_PER_SECOND_MIN;
        let time_limit = BASE_TIMEOUT + Duration::from_secs(seconds as u64);

        let mut attempts = 0;
        loop {
            let request = sign(&mut action, body.clone())?;
            let fetch = self.transport.fetch(request, expect.data_bytes().max(DOCUMENT_BYTES_MAX));
            let error = match timeout(time_limit, fetch).await {
                Ok(Ok(response)) if expect.is_success(&response) => return Ok(response),
                Ok(Ok(response)) => Error::from_response(&response),
                Ok(Err(error)) => Error::Transport(error),
                // A transfer can stall on a poor link. If even a request without data times out, the server is unreachable.
                Err(_) if payload_bytes > 0 => Error::Transport(io::ErrorKind::TimedOut.into()),
                Err(_) => return Err(Error::Transport(io::ErrorKind::TimedOut.into())),
            };

            attempts += 1;
            if attempts == ATTEMPTS || !error.is_transient() {
                return Err(error);
            }
            tokio::time::sleep(BACKOFF.delay_after(attempts)).await;
        }
    }
}

fn sign<'a, A: S3Action<'a>>(action: &mut A, body: Bytes) -> Result<Request<Bytes>, Error> {
    let mut request = Request::builder().method(A::METHOD.to_str()).uri(action.sign(SIGNATURE_LIFETIME).as_str());
    for (name, value) in action.headers_mut().iter() {
        request = request.header(name, value.as_bytes());
    }

    // S3 requires the length even of an empty body.
    if matches!(A::METHOD, Method::Put | Method::Post) {
        request = request.header(CONTENT_LENGTH, body.len());
    }
    request.body(body).map_err(|error| Error::Transport(io::Error::other(error)))
}
