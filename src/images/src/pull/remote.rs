//! A client for one repository of a remote registry.
//!
//! `oci-client` has such a client, but it does not accept a custom certificate verifier.

use std::{sync::Arc, time::Duration};

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use http::{HeaderValue, StatusCode, header};
use http_body_util::{BodyExt, Limited};
use net_utils::tls::TrustBundle;
use oci_client::{Reference, errors::OciDistributionError};
use parking_lot::Mutex;
use reqwest::{RequestBuilder, Response, Url};
use serde::Deserialize;

use super::{ACCEPTED, CONNECT_TIMEOUT, MANIFEST_BYTES_MAX, client::RequestError};
use crate::Credentials;

/// The limit on the body of an error or token response.
const MESSAGE_BYTES_MAX: usize = 1 << 20;

pub struct RemoteClient {
    http: reqwest::Client,
    /// `SCHEME://HOST/v2/REPOSITORY/`.
    base: Url,
    repository: String,
    credentials: Option<Credentials>,
    /// The response to the most recent challenge.
    authorization: Mutex<Option<HeaderValue>>,
}

#[derive(Deserialize)]
struct TokenResponse {
    token: Option<String>,
    access_token: Option<String>,
}

impl RemoteClient {
    pub fn new(
        image: &Reference,
        plain_http: bool,
        trust: Arc<TrustBundle>,
        credentials: Option<Credentials>,
        idle_timeout: Duration,
    ) -> Result<Self, RequestError> {
        let http = reqwest::Client::builder()
            .tls_backend_preconfigured(trust.client_config().with_no_client_auth())
            .connect_timeout(CONNECT_TIMEOUT)
            .read_timeout(idle_timeout)
            .user_agent(concat!("coracle/", env!("CARGO_PKG_VERSION")))
            .build()?;
        let (scheme, repository) = (if plain_http { "http" } else { "https" }, image.repository().to_owned());
        let base = format!("{scheme}://{}/v2/{repository}/", image.resolve_registry()).parse()?;

        let authorization = match &credentials {
            Some(Credentials::Bearer(token)) => Some(sensitive_header(format!("Bearer {token}"))?),
            _ => None,
        };
        Ok(Self { http, base, repository, credentials, authorization: Mutex::new(authorization) })
    }

    /// Fetches a manifest. Stops reading once it exceeds the size limit, which the caller reports.
    pub async fn manifest(&self, image: &Reference) -> Result<Bytes, RequestError> {
        let url = format!("{}manifests/{}", self.base, image.digest().or(image.tag()).unwrap_or("latest"));
        let mut response = self.send(|| self.http.get(&url).header(header::ACCEPT, ACCEPTED.join(", "))).await?;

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
        self.send(|| {
            let request = self.http.get(format!("{}blobs/{digest}", self.base));
            if offset > 0 { request.header(header::RANGE, format!("bytes={offset}-")) } else { request }
        })
        .await
    }

    /// Sends a request, and once more after an authentication challenge. That also replaces an expired token.
    async fn send(&self, request: impl Fn() -> RequestBuilder) -> Result<Response, RequestError> {
        let authorized = |authorization: Option<HeaderValue>| match authorization {
            Some(value) => request().header(header::AUTHORIZATION, value),
            None => request(),
        };
        let cached = self.authorization.lock().clone();
        let mut response = authorized(cached).send().await?;

        // The target of a redirect must not obtain the registry's credentials.
        if response.status() == StatusCode::UNAUTHORIZED
            && response.url().origin() == self.base.origin()
            && let Some(challenge) = response.headers().get(header::WWW_AUTHENTICATE).cloned()
            && let Some(authorization) = self.authenticate(challenge.to_str()?).await?
        {
            *self.authorization.lock() = Some(authorization.clone());
            response = authorized(Some(authorization)).send().await?;
        }
        check(response).await
    }

    /// Returns the `Authorization` header for a challenge, or `None` if there are no suitable credentials.
    async fn authenticate(&self, challenge: &str) -> Result<Option<HeaderValue>, RequestError> {
        let basic = match &self.credentials {
            Some(Credentials::Bearer(_)) => return Ok(None),
            Some(Credentials::Basic { username, password }) => {
                Some(sensitive_header(format!("Basic {}", STANDARD.encode(format!("{username}:{password}"))))?)
            }
            None => None,
        };
        let Some((realm, service)) = token_service(challenge) else { return Ok(basic) };

        let mut request = self.http.get(realm).query(&[("scope", format!("repository:{}:pull", self.repository))]);
        if let Some(service) = service {
            request = request.query(&[("service", service)]);
        }
        if let Some(basic) = basic {
            request = request.header(header::AUTHORIZATION, basic);
        }

        let body = read_message(check(request.send().await?).await?).await?;
        let TokenResponse { token, access_token } = serde_json::from_slice(&body)?;
        let token = token.filter(|token| !token.is_empty()).or(access_token);
        let token = token.ok_or("the registry's token service returned no token")?;
        sensitive_header(format!("Bearer {token}")).map(Some)
    }
}

/// Returns the `realm` and `service` of a Bearer challenge.
fn token_service(header: &str) -> Option<(String, Option<String>)> {
    let challenges = http_auth::parse_challenges(header).ok()?;
    let bearer = challenges.iter().find(|challenge| challenge.scheme.eq_ignore_ascii_case("bearer"))?;
    let parameter = |name: &str| {
        bearer.params.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value.to_unescaped())
    };
    Some((parameter("realm")?, parameter("service")))
}

fn sensitive_header(value: String) -> Result<HeaderValue, RequestError> {
    let mut value = HeaderValue::try_from(value)?;
    value.set_sensitive(true);
    Ok(value)
}

/// Converts an error response to an error.
async fn check(response: Response) -> Result<Response, RequestError> {
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }

    // The query of a redirect's target is often a signature.
    let url = response.url().as_str().split('?').next().unwrap_or_default().to_owned();
    if status == StatusCode::UNAUTHORIZED {
        return Err(OciDistributionError::UnauthorizedError { url }.into());
    }

    let body = read_message(response).await.unwrap_or_default();
    Err(match serde_json::from_slice(&body) {
        Ok(envelope) if status.is_client_error() => OciDistributionError::RegistryError { envelope, url },
        _ => OciDistributionError::ServerError {
            code: status.as_u16(),
            url,
            message: String::from_utf8_lossy(&body).chars().take(500).collect(),
        },
    }
    .into())
}

async fn read_message(response: Response) -> Result<Bytes, RequestError> {
    Ok(Limited::new(reqwest::Body::from(response), MESSAGE_BYTES_MAX).collect().await?.to_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_service_comes_from_the_bearer_challenge() {
        let both = r#"Basic realm="b", Bearer realm="https://auth.test/token",service="r.test",scope="a:b:pull,push""#;
        assert_eq!(token_service(both), Some(("https://auth.test/token".to_owned(), Some("r.test".to_owned()))));
        assert_eq!(token_service(r#"bearer realm="r""#), Some(("r".to_owned(), None)));
        for other in [r#"Basic realm="b""#, "Bearer", r#"Bearer realm=""#] {
            assert_eq!(token_service(other), None, "{other}");
        }
    }
}
