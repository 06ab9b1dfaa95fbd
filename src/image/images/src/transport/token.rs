//! Answers a registry's authentication challenge.

use base64::{Engine, engine::general_purpose::STANDARD};
use http::{HeaderValue, header};
use oci::Error;
use serde::Deserialize;
use url::{Url, form_urlencoded};

use super::{read, redirect::Redirects, send};
use crate::Credentials;

const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// The parameters of a Bearer challenge.
#[derive(Debug, PartialEq, Eq)]
struct BearerChallenge {
    realm: String,
    service: Option<String>,
    /// Scopes separated by spaces.
    scope: Option<String>,
}

#[derive(Deserialize)]
struct TokenResponse {
    token: Option<String>,
    access_token: Option<String>,
}

/// Returns the `Authorization` header for a `WWW-Authenticate` challenge, or `None` if there are no suitable credentials.
pub async fn authenticate(
    http: &reqwest::Client,
    credentials: Option<&Credentials>,
    repository: &str,
    challenge: &str,
) -> Result<Option<HeaderValue>, Error> {
    let (basic, refresh_token) = match credentials {
        Some(Credentials::Bearer(_)) => return Ok(None),
        Some(Credentials::Basic { username, password }) => {
            (Some(authorization("Basic", &STANDARD.encode(format!("{username}:{password}")))?), None)
        }
        Some(Credentials::IdentityToken(token)) => (None, Some(token.as_str())),
        None => (None, None),
    };
    let Some(BearerChallenge { realm, service, scope }) = bearer_challenge(challenge) else { return Ok(basic) };

    // A mirror with a path, or the target of a redirect, has its own name for the repository.
    let own_scope = format!("repository:{repository}:pull");
    let mut scopes: Vec<&str> = scope.iter().flat_map(|scope| scope.split_whitespace()).collect();
    if !scopes.contains(&own_scope.as_str()) {
        scopes.push(&own_scope);
    }
    let service = service.as_deref().map(|service| ("service", service));

    let mut url = Url::parse(&realm)
        .map_err(|error| Error::Other(format!("the registry names the token service {realm:?}: {error}")))?;
    let form = if let Some(token) = refresh_token {
        let grant = [("grant_type", "refresh_token"), ("refresh_token", token), ("client_id", "coracle")];
        let mut form = form_urlencoded::Serializer::new(String::new());
        Some(form.append_pair("scope", &scopes.join(" ")).extend_pairs(service).extend_pairs(grant).finish())
    } else {
        url.query_pairs_mut().extend_pairs(scopes.iter().map(|scope| ("scope", *scope))).extend_pairs(service);
        None
    };

    let failed = |cause| Error::TokenService { url: realm, cause: Box::new(cause) };
    fetch_token(http, url, basic, form).await.map(Some).map_err(failed)
}

/// Requests a token, with `POST` if there is a `form`. Neither that nor `basic` follows a redirect to another server.
async fn fetch_token(
    http: &reqwest::Client,
    mut url: Url,
    basic: Option<HeaderValue>,
    form: Option<String>,
) -> Result<HeaderValue, Error> {
    let service = url.origin();
    let mut redirects = Redirects::default();
    let response = loop {
        let request = match (&form, &basic) {
            _ if url.origin() != service => http.get(url),
            (Some(form), _) => {
                http.post(url).header(header::CONTENT_TYPE, "application/x-www-form-urlencoded").body(form.clone())
            }
            (None, Some(basic)) => http.get(url).header(header::AUTHORIZATION, basic),
            (None, None) => http.get(url),
        };

        let response = send(request).await?;
        match redirects.next(&response)? {
            Some(next) => url = next,
            None => break response,
        }
    };
    let body = read(response, RESPONSE_BYTES_MAX).await?;

    // The parser's message could quote a token.
    let TokenResponse { token, access_token } = serde_json::from_slice(&body)
        .map_err(|_| Error::Other("the response is not a JSON object with a token".to_owned()))?;
    let token = [token, access_token].into_iter().flatten().find(|token| !token.is_empty());
    authorization("Bearer", &token.ok_or_else(|| Error::Other("the response has no token".to_owned()))?)
}

fn bearer_challenge(header: &str) -> Option<BearerChallenge> {
    let challenges = http_auth::parse_challenges(header).ok()?;
    let bearer = challenges.iter().find(|challenge| challenge.scheme.eq_ignore_ascii_case("bearer"))?;
    let parameter = |name: &str| {
        bearer.params.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value.to_unescaped())
    };
    Some(BearerChallenge { realm: parameter("realm")?, service: parameter("service"), scope: parameter("scope") })
}

/// Builds an `Authorization` header that is never logged.
pub fn authorization(scheme: &str, credentials: &str) -> Result<HeaderValue, Error> {
    let mut value = HeaderValue::try_from(format!("{scheme} {credentials}"))
        .map_err(|_| Error::Other("the token is not a valid header value".to_owned()))?;
    value.set_sensitive(true);
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_service_comes_from_the_bearer_challenge() {
        let both = r#"Basic realm="b", Bearer realm="https://auth.test/token",service="r.test",scope="a:b:pull,push""#;
        let BearerChallenge { realm, service, scope } = bearer_challenge(both).unwrap();
        assert_eq!([realm, service.unwrap(), scope.unwrap()], ["https://auth.test/token", "r.test", "a:b:pull,push"]);
        let minimal = BearerChallenge { realm: "r".to_owned(), service: None, scope: None };
        assert_eq!(bearer_challenge(r#"bearer realm="r""#), Some(minimal));
        for other in [r#"Basic realm="b""#, "Bearer", r#"Bearer realm=""#] {
            assert_eq!(bearer_challenge(other), None, "{other}");
        }
    }
}
