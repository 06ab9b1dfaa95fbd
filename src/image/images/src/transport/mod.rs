//! The HTTP transport to remote registries, below [`oci::Client`]. It handles TLS, authentication and redirects.

mod failure;
mod redirect;
mod token;

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, StatusCode, Uri, header, request::Parts};
use http_body_util::{BodyExt, combinators::BoxBody};
use oci::{CONNECT_TIMEOUT, Client, Error, Repository};
use parking_lot::Mutex;
use reqwest::{ClientBuilder, RequestBuilder, Response, redirect::Policy};
use url::{Origin, Position, Url};

pub use self::failure::describe;
use self::{failure::may_lack_tls, redirect::Redirects};
use crate::{
    Credentials, ImageError,
    registries::{Endpoint, Scheme},
};

struct Transport {
    http: reqwest::Client,
    endpoint: Endpoint,
    plain_http: AtomicBool,
    /// The response to the most recent challenge of each server.
    authorizations: Mutex<HashMap<Origin, HeaderValue>>,
}

/// Returns a client of the endpoint's repository, with retries. It sends no request yet.
pub fn repository(endpoint: &Endpoint, idle_timeout: Duration) -> Result<Repository, ImageError> {
    Ok(client(endpoint, idle_timeout)?.with_retries(idle_timeout).repository(&endpoint.repository))
}

/// Returns a client of the endpoint's host, without retries.
pub fn client(endpoint: &Endpoint, idle_timeout: Duration) -> Result<Client, ImageError> {
    let http = client_builder(endpoint, idle_timeout)?.redirect(Policy::none()).build().map_err(|error| {
        let message = format!("failed to create the registry client: {}", describe(error));
        ImageError::Registry { image: format!("{}/{}", endpoint.host, endpoint.repository), message }
    })?;
    let plain_http = AtomicBool::new(endpoint.scheme == Scheme::Http);
    let transport =
        Arc::new(Transport { http, endpoint: endpoint.clone(), plain_http, authorizations: Mutex::default() });

    Ok(Client::new(tower::service_fn(move |request: Request<Bytes>| {
        let transport = transport.clone();
        let (request, _) = request.into_parts();
        async move { transport.follow(&request).await.map(into_http) }
    })))
}

/// Returns the settings of an HTTP client for the endpoint's host. They include no credentials.
pub fn client_builder(endpoint: &Endpoint, idle_timeout: Duration) -> Result<ClientBuilder, ImageError> {
    Ok(net_utils::proxy::client_builder(endpoint.tls.client_config()?)
        .connect_timeout(CONNECT_TIMEOUT)
        .read_timeout(idle_timeout)
        .user_agent(concat!("coracle/", env!("CARGO_PKG_VERSION"))))
}

/// Sends a request. An error status is a response, and not an error.
pub async fn send(request: RequestBuilder) -> Result<Response, Error> {
    request.send().await.map_err(describe)
}

/// Reads a body of at most `limit` bytes, or converts an error response to an error.
pub async fn read(response: Response, limit: usize) -> Result<Bytes, Error> {
    Ok(oci::read_response(into_http(response), limit).await?.into_body())
}

fn into_http(response: Response) -> http::Response<BoxBody<Bytes, Error>> {
    http::Response::<reqwest::Body>::from(response).map(|body| body.map_err(describe).boxed())
}

impl Transport {
    /// Sends a request without a body, and follows its redirects.
    async fn follow(&self, request: &Parts) -> Result<Response, Error> {
        let mut target = self.url(&request.uri)?;
        let may_fall_back = self.endpoint.scheme == Scheme::HttpsThenHttp && target.scheme() == "https";
        let mut response = match self.request(request, &target)?.send().await {
            Err(error) if may_fall_back && may_lack_tls(&error) => {
                self.plain_http.store(true, Ordering::Relaxed);
                target = self.url(&request.uri)?;
                send(self.request(request, &target)?).await?
            }
            response => response.map_err(describe)?,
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
                response = send(self.request(request, &target)?).await?;
            }

            let Some(next) = redirects.next(&response)? else { return Ok(response) };
            target = next;
            response = send(self.request(request, &target)?).await?;
        }
    }

    /// Builds a request with the `Authorization` header of the server at `url`, if there is one.
    fn request(&self, request: &Parts, url: &Url) -> Result<reqwest::RequestBuilder, Error> {
        let authorization = match self.credentials(url) {
            Some(Credentials::Bearer(token)) => Some(token::authorization("Bearer", token)?),
            _ => self.authorizations.lock().get(&url.origin()).cloned(),
        };

        let mut headers = request.headers.clone();
        headers.extend(authorization.map(|value| (header::AUTHORIZATION, value)));
        Ok(self.http.request(request.method.clone(), url.clone()).headers(headers))
    }

    /// Returns the credentials of the server at `url`. One that a redirect reached by a downgrade to HTTP has none.
    fn credentials(&self, url: &Url) -> Option<&Credentials> {
        if self.host_url("/").is_ok_and(|own| own.origin() == url.origin()) {
            return self.endpoint.credentials.as_ref();
        }

        let is_downgrade = url.scheme() != "https" && !self.plain_http.load(Ordering::Relaxed);
        self.endpoint.credentials_of(&url[Position::BeforeHost..Position::AfterPort]).filter(|_| !is_downgrade)
    }

    fn host_url(&self, path: &str) -> Result<Url, Error> {
        let host = &self.endpoint.host;
        let scheme = if self.plain_http.load(Ordering::Relaxed) { "http" } else { "https" };
        Url::parse(&format!("{scheme}://{host}{path}"))
            .map_err(|error| Error::Other(format!("invalid registry {host}: {error}")))
    }

    /// Replaces `/v2` with the endpoint's path.
    fn url(&self, uri: &Uri) -> Result<Url, Error> {
        let target = uri.to_string();
        let mut url =
            self.host_url(&format!("{}{}", self.endpoint.path, target.strip_prefix("/v2").unwrap_or(&target)))?;
        if let Some(registry) = &self.endpoint.mirrored {
            url.query_pairs_mut().append_pair("ns", registry);
        }
        Ok(url)
    }
}

/// Joins the `WWW-Authenticate` headers, if there are any.
fn challenges(headers: &HeaderMap) -> Option<String> {
    let all: Vec<&str> = headers.get_all(header::WWW_AUTHENTICATE).iter().flat_map(HeaderValue::to_str).collect();
    (!all.is_empty()).then(|| all.join(", "))
}
