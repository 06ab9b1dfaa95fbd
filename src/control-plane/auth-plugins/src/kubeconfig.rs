//! A webhook client that is configured by a kubeconfig file.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use net_utils::tls::{self, TrustBundle};
use reqwest::{Client, Proxy, RequestBuilder, Url, redirect};
use rustls::{
    ClientConfig,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};
use serde::{
    Deserialize,
    de::{DeserializeOwned, IgnoredAny},
};
use tokio::sync::Semaphore;

use crate::{
    config::{self, ConfigError, FieldError, ensure},
    http::{self, HttpError},
};

/// Concurrent requests per webhook. Any client can cause one, before flow control applies.
const IN_FLIGHT_MAX: usize = 64;
/// The delay before each retry of a transient failure.
const BACKOFF: [Duration; 2] = [Duration::from_millis(100), Duration::from_millis(500)];

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Kubeconfig {
    clusters: Vec<Named<Cluster>>,
    users: Option<Vec<Named<User>>>,
    contexts: Option<Vec<Named<Context>>>,
    #[serde(default)]
    current_context: String,
}

#[derive(Deserialize)]
struct Named<T> {
    name: String,
    #[serde(rename = "cluster", alias = "user", alias = "context")]
    value: Option<T>,
}

#[derive(Deserialize)]
struct Context {
    cluster: String,
    #[serde(default)]
    user: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case", deny_unknown_fields)]
struct Cluster {
    server: String,
    certificate_authority: Option<PathBuf>,
    certificate_authority_data: Option<String>,
    insecure_skip_tls_verify: bool,
    proxy_url: Option<String>,
    #[serde(rename = "extensions")]
    _extensions: IgnoredAny,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case", deny_unknown_fields)]
struct User {
    client_certificate: Option<PathBuf>,
    client_certificate_data: Option<String>,
    client_key: Option<PathBuf>,
    client_key_data: Option<String>,
    token: Option<String>,
    #[serde(rename = "tokenFile")]
    token_file: Option<PathBuf>,
    username: Option<String>,
    password: Option<String>,
    #[serde(rename = "extensions")]
    _extensions: IgnoredAny,
}

enum Authorization {
    Token(String),
    /// Read for every request, because the token may be rotated.
    TokenFile(PathBuf),
    Basic(String, Option<String>),
}

pub struct WebhookClient {
    http: Client,
    url: Url,
    authorization: Option<Authorization>,
    in_flight: Semaphore,
}

impl WebhookClient {
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        config::load(path, |kubeconfig: Kubeconfig| {
            let (cluster, user) = kubeconfig.select()?;
            Self::new(cluster, user, path.parent().unwrap_or(path))
        })
    }

    /// Relative paths are resolved against `dir`.
    fn new(cluster: Cluster, mut user: User, dir: &Path) -> Result<Self, FieldError> {
        let url: Url = cluster.server.parse().map_err(|error| FieldError::new("server", error))?;
        ensure(matches!(url.scheme(), "https" | "http"), "server", "must be an HTTP or HTTPS URL")?;
        // As in client-go, credentials are never sent in plain text.
        if url.scheme() == "http" && std::mem::take(&mut user).has_credentials() {
            tracing::warn!(host = url.host_str(), "ignoring the credentials of a webhook that does not use HTTPS");
        }

        let mut builder = http::client(tls_config(&cluster, &user, dir)?).redirect(redirect::Policy::none());
        if let Some(proxy) = &cluster.proxy_url {
            builder = builder.no_proxy().proxy(Proxy::all(proxy).map_err(|error| FieldError::new("proxy-url", error))?);
        }
        let http = builder.build().map_err(|error| FieldError::new("cluster", HttpError::transport(&error)))?;

        let authorization = match (user.token_file, user.token, user.username, user.password) {
            (None, None, None, None) => None,
            (Some(file), _, None, None) => Some(Authorization::TokenFile(dir.join(file))),
            (None, Some(token), None, None) => Some(Authorization::Token(token)),
            (None, None, Some(name), password) => Some(Authorization::Basic(name, password)),
            _ => return Err(FieldError::new("user", "must have either a token or a username")),
        };
        Ok(Self { http, url, authorization, in_flight: Semaphore::new(IN_FLIGHT_MAX) })
    }

    /// Posts a JSON review and parses the response. `timeout` includes queueing and retries.
    pub async fn post<T: DeserializeOwned>(&self, review: Bytes, timeout: Duration) -> Result<T, HttpError> {
        let attempts = async {
            let _permit = self.in_flight.acquire().await;
            for delay in BACKOFF {
                match http::fetch(self.request(review.clone())?).await {
                    Err(error) if error.is_transient() => {}
                    result => return result,
                }
                tokio::time::sleep(delay).await;
            }
            http::fetch(self.request(review)?).await
        };
        tokio::time::timeout(timeout, attempts).await.unwrap_or(Err(HttpError::Timeout))
    }

    fn request(&self, review: Bytes) -> Result<RequestBuilder, HttpError> {
        let request = self.http.post(self.url.clone()).header("content-type", "application/json").body(review);
        Ok(match &self.authorization {
            None => request,
            Some(Authorization::Token(token)) => request.bearer_auth(token),
            Some(Authorization::TokenFile(path)) => {
                let failed = |error| HttpError::Transport(format!("failed to read {}: {error}", path.display()));
                request.bearer_auth(fs_utils::text::read(path).map_err(failed)?.trim())
            }
            Some(Authorization::Basic(name, password)) => request.basic_auth(name, password.as_ref()),
        })
    }
}

impl User {
    fn has_credentials(&self) -> bool {
        let files = [&self.client_certificate, &self.token_file];
        let values = [&self.client_certificate_data, &self.token, &self.username];
        files.into_iter().any(Option::is_some) || values.into_iter().any(Option::is_some)
    }
}

impl Kubeconfig {
    /// Returns the cluster and user of the current context or, without one, the only ones in the file.
    fn select(self) -> Result<(Cluster, User), FieldError> {
        let mut clusters = self.clusters;
        let mut users = self.users.unwrap_or_default();
        if self.current_context.is_empty() {
            ensure(
                clusters.len() == 1 && users.len() <= 1,
                "current-context",
                "required to select a cluster and user",
            )?;
            let user = users.pop().and_then(|named| named.value);
            return Ok((clusters.pop().and_then(|named| named.value).unwrap_or_default(), user.unwrap_or_default()));
        }

        let context = find("contexts", self.contexts.unwrap_or_default(), &self.current_context)?;
        let context = context.ok_or_else(|| FieldError::new("contexts", "the current context is empty"))?;
        let user = if context.user.is_empty() { None } else { find("users", users, &context.user)? };
        Ok((find("clusters", clusters, &context.cluster)?.unwrap_or_default(), user.unwrap_or_default()))
    }
}

fn find<T>(field: &str, items: Vec<Named<T>>, name: &str) -> Result<Option<T>, FieldError> {
    let found = items.into_iter().find(|named| named.name == name);
    found.map(|named| named.value).ok_or_else(|| FieldError::new(field, format_args!("{name:?} not found")))
}

fn tls_config(cluster: &Cluster, user: &User, dir: &Path) -> Result<ClientConfig, FieldError> {
    let read = |field: &str, path: &Option<PathBuf>, data: &Option<String>| match (path, data) {
        (None, None) => Ok(Vec::new()),
        (Some(path), None) => {
            fs_utils::text::read(&dir.join(path)).map(String::into_bytes).map_err(|error| FieldError::new(field, error))
        }
        (None, Some(data)) => STANDARD.decode(data.trim()).map_err(|_| FieldError::new(field, "invalid base64")),
        (Some(_), Some(_)) => Err(FieldError::new(field, format_args!("cannot be combined with {field}-data"))),
    };

    let ca = read("certificate-authority", &cluster.certificate_authority, &cluster.certificate_authority_data)?;
    let builder = if cluster.insecure_skip_tls_verify {
        ensure(ca.is_empty(), "insecure-skip-tls-verify", "cannot be combined with certificate-authority")?;
        tls::client_config(tls::insecure_verifier())
    } else {
        let trust = TrustBundle::from_pem_or_system(&ca);
        trust.map_err(|error| FieldError::new("certificate-authority", error))?.client_config()
    };

    let chain = read("client-certificate", &user.client_certificate, &user.client_certificate_data)?;
    let key = read("client-key", &user.client_key, &user.client_key_data)?;
    if chain.is_empty() && key.is_empty() {
        return Ok(builder.with_no_client_auth());
    }
    let chain = CertificateDer::pem_slice_iter(&chain).collect::<Result<_, _>>();
    let chain = chain.map_err(|error| FieldError::new("client-certificate", error))?;
    let key = PrivateKeyDer::from_pem_slice(&key).map_err(|error| FieldError::new("client-key", error))?;
    builder.with_client_auth_cert(chain, key).map_err(|error| FieldError::new("client-certificate", error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_sent_only_over_https() {
        for (server, is_sent) in [("https://webhook.test", true), ("http://webhook.test", false)] {
            let cluster = Cluster { server: server.to_owned(), insecure_skip_tls_verify: true, ..Cluster::default() };
            let user = User { token: Some("secret".to_owned()), ..User::default() };
            let client = WebhookClient::new(cluster, user, Path::new("/")).unwrap();
            let request = client.request(Bytes::new()).unwrap().build().unwrap();
            assert_eq!(request.headers().contains_key("authorization"), is_sent, "{server}");
        }
    }
}
