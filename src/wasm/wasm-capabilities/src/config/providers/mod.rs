//! The variables providers of a Spin runtime configuration. As in Spin, a server is queried for each use of a variable, so a rotated
//! secret needs no restart. Requests use the Pod's network.

mod azure;
#[cfg(test)]
mod tests;
mod vault;

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{Request, StatusCode};
use serde_json::Value;
use spin_app::VariablesProvider;
use tokio::{runtime::Handle, task::block_in_place, time::timeout};
use url::Url;

use self::{azure::KeyVault, vault::Vault};
use super::{Error, VALUE_BYTES_MAX};
use crate::{ConfigError, ContainerContext, Host, SpinContext};

const TIMEOUT: Duration = Duration::from_secs(10);
/// JSON escapes and metadata add to a value's size.
const RESPONSE_BYTES_MAX: usize = 2 * VALUE_BYTES_MAX;
const MESSAGE_CHARS_MAX: usize = 300;

/// An application's providers, in order of decreasing precedence.
#[derive(Default)]
pub(super) struct Providers(Vec<Provider>);

enum Provider {
    Values(BTreeMap<String, String>),
    Vault(Box<Vault>),
    KeyVault(Box<KeyVault>),
}

#[derive(Debug, thiserror::Error)]
enum SettingError {
    #[error("{key} is not an {schemes} URL")]
    Url { key: &'static str, schemes: String },
    #[error("set {key} or the environment variable {variable}; only a service principal's secret is supported")]
    MissingCredential { key: &'static str, variable: &'static str },
}

/// A failed request to a provider's server.
#[derive(Debug, thiserror::Error)]
pub(super) enum RequestError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Http(#[from] http::Error),
    #[error("no response within {} s", TIMEOUT.as_secs())]
    Timeout,
    #[error("{status}: {message}")]
    Status { status: StatusCode, message: String },
    #[error("the response has no string at {0}")]
    MissingField(&'static str),
    #[error("failed to get a token: {0}")]
    Token(Box<RequestError>),
}

impl Providers {
    pub(super) fn new(
        spin: &SpinContext,
        context: &ContainerContext<'_>,
        host: &Arc<dyn Host>,
    ) -> Result<Self, ConfigError> {
        let configure = |provider: &VariablesProvider| {
            Ok(match provider {
                VariablesProvider::Env { prefix } => {
                    let prefix = prefix.as_deref().unwrap_or("SPIN_VARIABLE");
                    let entry = |name: &String| {
                        let value = context.env_var(&format!("{prefix}_{}", name.to_ascii_uppercase()))?;
                        Some((name.clone(), value.to_owned()))
                    };
                    Provider::Values(spin.app_variables.keys().filter_map(entry).collect())
                }
                VariablesProvider::Static { values } => Provider::Values(values.clone()),
                VariablesProvider::Vault(config) => Provider::Vault(Vault::new(config, host.clone())?.into()),
                VariablesProvider::AzureKeyVault(config) => {
                    Provider::KeyVault(KeyVault::new(config, context, host.clone())?.into())
                }
            })
        };

        let providers: Result<_, SettingError> =
            spin.runtime_config.variables_providers.iter().map(configure).collect();
        providers.map(Self).map_err(|error| ConfigError::runtime_config("variables_provider".to_owned(), error))
    }

    /// Returns whether [`Self::get`] may block on a server.
    pub(super) fn has_server(&self) -> bool {
        self.0.iter().any(|provider| !matches!(provider, Provider::Values(_)))
    }

    /// Returns the value of the first provider that has one. A failure ends the search, since a later value could be the wrong one.
    pub(super) fn get(&self, name: &str) -> Result<Option<String>, Error> {
        let failed = |provider| move |source| Error::Provider { name: name.to_owned(), provider, source };
        for provider in &self.0 {
            let value = match provider {
                Provider::Values(values) => values.get(name).cloned(),
                Provider::Vault(vault) => wait(vault.get(name)).map_err(failed("Vault"))?,
                Provider::KeyVault(vault) => wait(vault.get(name)).map_err(failed("Azure Key Vault"))?,
            };
            if value.is_some() {
                return Ok(value);
            }
        }
        Ok(None)
    }
}

/// Guests' calls arrive on blocking threads. A container that resumes after a crash is configured on a worker thread.
fn wait<T>(request: impl Future<Output = Result<T, RequestError>>) -> Result<T, RequestError> {
    block_in_place(|| Handle::current().block_on(async { timeout(TIMEOUT, request).await }))
        .map_err(|_| RequestError::Timeout)?
}

fn parse_url(key: &'static str, text: &str, schemes: &[&str]) -> Result<Url, SettingError> {
    let url = Url::parse(text).ok().filter(|url| schemes.contains(&url.scheme()));
    url.ok_or_else(|| SettingError::Url { key, schemes: schemes.join(" or ") })
}

/// Appends escaped path segments to an HTTP URL.
fn join<'a>(base: &Url, segments: impl IntoIterator<Item = &'a str>) -> Url {
    let mut url = base.clone();
    let segments = segments.into_iter().filter(|segment| !segment.is_empty());
    url.path_segments_mut().expect("an HTTP URL has a path").pop_if_empty().extend(segments);
    url
}

/// Sends a request, and returns the string at the JSON pointer `field` of its response, or `None` for 404.
async fn fetch_field(
    host: &dyn Host,
    request: Request<Bytes>,
    field: &'static str,
) -> Result<Option<String>, RequestError> {
    let response = host.fetch(request, RESPONSE_BYTES_MAX).await?;
    let body: Value = serde_json::from_slice(response.body()).unwrap_or_default();
    let string = |pointer| body.pointer(pointer).and_then(Value::as_str);

    match response.status() {
        StatusCode::OK => Ok(Some(string(field).ok_or(RequestError::MissingField(field))?.to_owned())),
        StatusCode::NOT_FOUND => Ok(None),
        status => {
            // The error formats of Vault, Key Vault and OAuth 2.
            let message = ["/errors/0", "/error/message", "/error_description"].into_iter().find_map(string);
            let words: Vec<_> = message.unwrap_or("no details").split_whitespace().collect();
            Err(RequestError::Status { status, message: words.join(" ").chars().take(MESSAGE_CHARS_MAX).collect() })
        }
    }
}
