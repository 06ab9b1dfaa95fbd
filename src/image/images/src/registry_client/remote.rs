//! A client for one repository of a remote registry.

use std::{
    collections::HashMap,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use parking_lot::Mutex;
use reqwest::{Response, redirect::Policy};
use url::{Origin, Position, Url};

use super::{
    CONNECT_TIMEOUT, MANIFEST_BYTES_MAX,
    failure::{ErrorResponse, RequestError, may_lack_tls},
    redirect::Redirects,
    token,
};
use crate::{
    Credentials,
    blobs::Digest,
    manifest::{DOCKER_INDEX, DOCKER_MANIFEST, OCI_INDEX, OCI_MANIFEST},
    registries::{Endpoint, Scheme},
};

/// The limit on the body of an error or token response.
const MESSAGE_BYTES_MAX: usize = 1 << 20;

pub struct RemoteClient {
    http: reqwest::Client,
    pub endpoint: Endpoint,
    plain_http: AtomicBool,
    /// The response to the most recent challenge of each server.
    authorizations: Mutex<HashMap<Origin, HeaderValue>>,
}

impl RemoteClient {
    pub fn new(endpoint: Endpoint, tls: rustls::ClientConfig, idle_timeout: Duration) -> Result<Self, RequestError> {
        let http = client_builder(&endpoint, tls, idle_timeout).redirect(Policy::none()).build()?;
        let plain_http = AtomicBool::new(endpoint.scheme == Scheme::Http);
        Ok(Self { http, endpoint, plain_http, authorizations: Mutex::default() })
    }

    /// Resolves a tag or digest with a `HEAD` request, which does not count against Docker Hub's quota. Returns `None` if
    /// the registry does not report the digest.
    pub async fn resolve(&self, reference: &str) -> Result<Option<Digest>, RequestError> {
        let response = self.send(Method::HEAD, &format!("manifests/{reference}"), accept_manifests()).await?;
        let reported = response.headers().get("docker-content-digest").and_then(|digest| digest.to_str().ok());
        Ok(Digest::parse(reference).ok().or_else(|| Digest::parse(reported?).ok()))
    }

    /// Fetches a manifest. Stops reading once it exceeds the size limit, which the caller reports.
    pub async fn manifest(&self, reference: &str) -> Result<Bytes, RequestError> {
        let mut response = self.send(Method::GET, &format!("manifests/{reference}"), accept_manifests()).await?;

        let mut body = Vec::new();
        while body.len() <= MANIFEST_BYTES_MAX
            && let Some(chunk) = response.chunk().await?
        {
            body.extend_from_slice(&chunk);
        }
        Ok(body.into())
    }

    /// Requests a blob from `offset` on. The status is 200 instead of 206 if the registry ignores the range.
    pub async fn blob(&self, digest: &str, offset: u64) -> Result<Response, RequestError> {
        let range = HeaderValue::try_from(format!("bytes={offset}-")).expect("it is ASCII");
        let headers = HeaderMap::from_iter((offset > 0).then_some((header::RANGE, range)));
        self.send(Method::GET, &format!("blobs/{digest}"), headers).await
    }

    /// Fetches the repository's list of tags.
    pub async fn tags(&self) -> Result<Bytes, RequestError> {
        read_message(self.get("tags/list?n=1000").await?).await
    }

    /// Requests a resource of the repository, which may have a query.
    pub async fn get(&self, resource: &str) -> Result<Response, RequestError> {
        self.send(Method::GET, resource, HeaderMap::new()).await
    }

    /// Requests an absolute path on the endpoint's host.
    pub async fn get_path(&self, path: &str) -> Result<Response, RequestError> {
        self.follow(&Method::GET, || self.host_url(path), &HeaderMap::new()).await
    }

    async fn send(&self, method: Method, resource: &str, headers: HeaderMap) -> Result<Response, RequestError> {
        self.follow(&method, || self.url(resource), &headers).await
    }

    /// Sends a request, and follows its redirects. `url` is called again if the endpoint turns out to lack TLS.
    async fn follow(
        &self,
        method: &Method,
        url: impl Fn() -> Result<Url, RequestError>,
        headers: &HeaderMap,
    ) -> Result<Response, RequestError> {
        let mut target = url()?;
        let may_fall_back = self.endpoint.scheme == Scheme::HttpsThenHttp && target.scheme() == "https";
        let mut response = match self.request(method, &target, headers)?.send().await {
            Err(error) if may_fall_back && may_lack_tls(&error) => {
                self.plain_http.store(true, Ordering::Relaxed);
                target = url()?;
                self.request(method, &target, headers)?.send().await?
            }
            response => response?,
        };

        let mut redirects = Redirects::default();
        loop {
            // Each server's challenge is answered once, which also replaces an expired token.
            if response.status() == StatusCode::UNAUTHORIZED
                && let Some(challenges) = challenges(response.headers())
                && let Some(authorization) =
                    token::authenticate(&self.http, self.credentials(&target), &self.endpoint.repository, &challenges)
                        .await?
            {
                self.authorizations.lock().insert(target.origin(), authorization);
                response = self.request(method, &target, headers)?.send().await?;
            }

            let Some(next) = redirects.next(&response)? else { return check(response).await };
            target = next;
            response = self.request(method, &target, headers)?.send().await?;
        }
    }

    /// Builds a request with the `Authorization` header of the server at `url`, if there is one.
    fn request(
        &self,
        method: &Method,
        url: &Url,
        headers: &HeaderMap,
    ) -> Result<reqwest::RequestBuilder, RequestError> {
        let authorization = match self.credentials(url) {
            Some(Credentials::Bearer(token)) => Some(token::authorization("Bearer", token)?),
            _ => self.authorizations.lock().get(&url.origin()).cloned(),
        };

        let mut headers = headers.clone();
        headers.extend(authorization.map(|value| (header::AUTHORIZATION, value)));
        Ok(self.http.request(method.clone(), url.clone()).headers(headers))
    }

    /// Returns the credentials of the server at `url`. One that a redirect reached by a downgrade to HTTP has none.
    fn credentials(&self, url: &Url) -> Option<&Credentials> {
        if self.host_url("/").is_ok_and(|own| own.origin() == url.origin()) {
            return self.endpoint.credentials.as_ref();
        }

        let is_downgrade = url.scheme() != "https" && !self.plain_http.load(Ordering::Relaxed);
        self.endpoint.credentials_of(&url[Position::BeforeHost..Position::AfterPort]).filter(|_| !is_downgrade)
    }

    fn host_url(&self, path: &str) -> Result<Url, RequestError> {
        let host = &self.endpoint.host;
        let scheme = if self.plain_http.load(Ordering::Relaxed) { "http" } else { "https" };
        Url::parse(&format!("{scheme}://{host}{path}"))
            .map_err(|error| RequestError::Other(format!("invalid registry {host}: {error}")))
    }

    fn url(&self, resource: &str) -> Result<Url, RequestError> {
        let Endpoint { path, repository, mirrored, .. } = &self.endpoint;
        let mut url = self.host_url(&format!("{path}/{repository}/{resource}"))?;
        if let Some(registry) = mirrored {
            url.query_pairs_mut().append_pair("ns", registry);
        }
        Ok(url)
    }
}

/// Returns the settings of an HTTP client for the endpoint's host. They include no credentials.
pub fn client_builder(
    endpoint: &Endpoint,
    tls: rustls::ClientConfig,
    idle_timeout: Duration,
) -> reqwest::ClientBuilder {
    let builder = reqwest::Client::builder()
        .tls_backend_preconfigured(tls)
        .connect_timeout(CONNECT_TIMEOUT)
        .read_timeout(idle_timeout)
        .user_agent(concat!("coracle/", env!("CARGO_PKG_VERSION")));
    // A proxy's loopback is not this host's.
    if endpoint.is_loopback() { builder.no_proxy() } else { builder }
}

fn accept_manifests() -> HeaderMap {
    let types = [OCI_MANIFEST, OCI_INDEX, DOCKER_MANIFEST, DOCKER_INDEX].join(", ");
    HeaderMap::from_iter([(header::ACCEPT, HeaderValue::try_from(types).expect("it is ASCII"))])
}

/// Joins the `WWW-Authenticate` headers, if there are any.
fn challenges(headers: &HeaderMap) -> Option<String> {
    let all: Vec<&str> = headers.get_all(header::WWW_AUTHENTICATE).iter().flat_map(HeaderValue::to_str).collect();
    (!all.is_empty()).then(|| all.join(", "))
}

/// Converts an error response to an error.
pub async fn check(response: Response) -> Result<Response, RequestError> {
    if response.status().is_success() {
        return Ok(response);
    }

    let status = response.status();
    let headers = response.headers().clone();
    let body = read_message(response).await.unwrap_or_default();
    Err(RequestError::Status(ErrorResponse::new(status, &headers, &body)))
}

/// Reads the body of an error or token response.
pub async fn read_message(response: Response) -> Result<Bytes, RequestError> {
    read_limited(response, MESSAGE_BYTES_MAX).await
}

pub async fn read_limited(response: Response, limit: usize) -> Result<Bytes, RequestError> {
    match Limited::new(reqwest::Body::from(response), limit).collect().await {
        Ok(body) => Ok(body.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => Err(RequestError::Other("the response is too long".to_owned())),
        Err(error) => Err(RequestError::Transport(error)),
    }
}
