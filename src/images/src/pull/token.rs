//! Answers a registry's authentication challenge.

use base64::{Engine, engine::general_purpose::STANDARD};
use http::{HeaderValue, header};
use serde::Deserialize;
use url::{Url, form_urlencoded};

use super::{
    failure::RequestError,
    remote::{check, read_message},
};
use crate::{Credentials, registries::Endpoint};

#[derive(Deserialize)]
struct TokenResponse {
    token: Option<String>,
    access_token: Option<String>,
}

/// Returns the `Authorization` header for a `WWW-Authenticate` challenge, or `None` if there are no suitable credentials.
pub async fn authenticate(
    http: &reqwest::Client,
    endpoint: &Endpoint,
    challenge: &str,
) -> Result<Option<HeaderValue>, RequestError> {
    let (basic, refresh_token) = match &endpoint.credentials {
        Some(Credentials::Bearer(_)) => return Ok(None),
        Some(Credentials::Basic { username, password }) => {
            (Some(authorization("Basic", &STANDARD.encode(format!("{username}:{password}")))?), None)
        }
        Some(Credentials::IdentityToken(token)) => (None, Some(token.as_str())),
        None => (None, None),
    };
    let Some((realm, service)) = token_service(challenge) else { return Ok(basic) };

    let scope = format!("repository:{}:pull", endpoint.repository);
    let mut parameters = vec![("scope", scope.as_str())];
    parameters.extend(service.as_deref().map(|service| ("service", service)));

    let url = Url::parse(&realm)
        .map_err(|error| RequestError::Other(format!("the registry names the token service {realm:?}: {error}")))?;
    let request = match (refresh_token, basic) {
        (Some(token), _) => {
            parameters.extend([("grant_type", "refresh_token"), ("refresh_token", token), ("client_id", "coracle")]);
            let form = form_urlencoded::Serializer::new(String::new()).extend_pairs(&parameters).finish();
            http.post(url).header(header::CONTENT_TYPE, "application/x-www-form-urlencoded").body(form)
        }
        (None, Some(basic)) => http.get(url).query(&parameters).header(header::AUTHORIZATION, basic),
        (None, None) => http.get(url).query(&parameters),
    };

    let failed = |cause| RequestError::TokenService { url: realm, cause: Box::new(cause) };
    fetch_token(request).await.map(Some).map_err(failed)
}

async fn fetch_token(request: reqwest::RequestBuilder) -> Result<HeaderValue, RequestError> {
    let body = read_message(check(request.send().await?).await?).await?;

    // The parser's message could quote a token.
    let TokenResponse { token, access_token } = serde_json::from_slice(&body)
        .map_err(|_| RequestError::Other("the response is not a JSON object with a token".to_owned()))?;
    let token = [token, access_token].into_iter().flatten().find(|token| !token.is_empty());
    authorization("Bearer", &token.ok_or_else(|| RequestError::Other("the response has no token".to_owned()))?)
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

/// Builds an `Authorization` header that is never logged.
pub fn authorization(scheme: &str, credentials: &str) -> Result<HeaderValue, RequestError> {
    let mut value = HeaderValue::try_from(format!("{scheme} {credentials}"))
        .map_err(|_| RequestError::Other("the token is not a valid header value".to_owned()))?;
    value.set_sensitive(true);
    Ok(value)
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
