//! The secrets of an app: one Secret with a stable name, which outlives deployments and rollbacks.

mod command;
mod input;
mod store;
mod template;

use std::path::PathBuf;

use k8s_openapi::api::core::v1::PodTemplateSpec;
use kube::Client;
use serde::Deserialize;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

pub use self::command::Command;
pub(crate) use self::template::{DIR, VOLUME, attach, carry_over, is_requirement, required};
use self::{
    input::{NAME_BYTES_MAX, VALUE_BYTES_MAX},
    store::Store,
};
use crate::{
    CliError,
    output::{print_hint, printable},
};

/// The reason that a secret was not changed, or that an app cannot be deployed with its secrets.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum SecretError {
    /// The name is not a valid key.
    #[error(
        "the name of a secret has 1 to {NAME_BYTES_MAX} letters, digits, '_', '-' and '.', and does not start with '.'"
    )]
    InvalidName,
    /// The name is that of the variable that every Pod gets.
    #[error("POD_NAME is reserved for the name of the Pod")]
    Reserved,
    /// The command line has more than a name.
    #[error(
        "expected only the name of a secret, because the shell's history would keep a value; type the value at the \
         prompt of `coracle secret set NAME`, or pipe it in"
    )]
    ValueInArguments,
    /// The prompt or standard input gave no value.
    #[error("the value is empty; to remove a secret, use `coracle secret delete`")]
    Empty,
    /// The `.env` file has no entry with a value.
    #[error("{0} has no variables with a value")]
    EmptyFile(PathBuf),
    /// The value cannot be an environment variable.
    #[error("the value of {0} exceeds {limit} KiB", limit = VALUE_BYTES_MAX >> 10)]
    TooLarge(String),
    /// The value cannot be an environment variable.
    #[error("the value of {0} contains a NUL character; encode binary data, for example as base64")]
    Nul(String),
    /// The Secret lacks the app's label.
    #[error("Secret {namespace}/{name} was not created by `coracle secret`; change it with the tool that created it")]
    Foreign { namespace: String, name: String },
    /// The Deployment lacks the app's label.
    #[error("{0} was not created by `coracle run`, and does not read the Secret {secret}", secret = object_name(.0))]
    ForeignApp(String),
    /// The secret to delete does not exist.
    #[error("{app} has no secret {name}; see `coracle secret list`")]
    NotFound { app: String, name: String },
    /// The secret to delete is in use.
    #[error("{user} requires the secret {name}; remove it from `secrets` in coracle.toml, and deploy first")]
    Required { user: &'static str, name: String },
    /// Required secrets are not set.
    #[error(
        "{app} requires secrets that are not set: {list}; set each with `coracle secret set NAME --app {app} -n \
         {namespace}`",
        list = .names.join(", ")
    )]
    Missing { namespace: String, app: String, names: Vec<String> },
    /// A deployment would hide secrets.
    #[error(
        "{list} would override a secret of the app; remove it from the flags or coracle.toml, or use `coracle secret \
         delete`",
        list = .0.join(", ")
    )]
    Overridden(Vec<String>),
}

/// Returns the name of the app's Secret.
pub(crate) fn object_name(app: &str) -> String {
    format!("{app}-secrets")
}

/// Returns whether `coracle secret` has created the app's Secret. That of another tool only satisfies `required`.
///
/// # Errors
/// Fails if a required secret is not set.
pub(crate) async fn check(client: &Client, namespace: &str, app: &str, required: &[String]) -> Result<bool, CliError> {
    let store = Store { client, namespace, app };
    let secret = match store.get().await {
        // An app without secrets needs no access to Secrets.
        Err(kube::Error::Api(status)) if status.code == 403 && required.is_empty() => None,
        result => result?,
    };

    let present = secret.as_ref().map(store::names).unwrap_or_default();
    let names: Vec<String> = required.iter().filter(|name| !present.contains(name)).cloned().collect();
    if !names.is_empty() {
        return Err(SecretError::Missing { namespace: namespace.to_owned(), app: app.to_owned(), names }.into());
    }
    Ok(secret.is_some_and(|secret| store.owns(&secret)))
}

/// Checks that no variable in the Pod template of `manifests` hides one of the app's secrets.
///
/// # Errors
/// Fails if one does.
pub(crate) async fn check_overrides(
    client: &Client,
    namespace: &str,
    app: &str,
    manifests: &[Value],
) -> Result<(), CliError> {
    let new = manifests.iter().find_map(|object| PodTemplateSpec::deserialize(object.pointer("/spec/template")?).ok());
    let Some(new) = new.filter(|new| template::is_attached(new, app)) else { return Ok(()) };

    let overrides = template::overrides(&new, app, &names(client, namespace, app).await?);
    if overrides.is_empty() { Ok(()) } else { Err(SecretError::Overridden(overrides).into()) }
}

/// Removes the variables of an earlier template that would hide one of the app's current secrets.
///
/// # Errors
/// Fails if the request fails.
pub(crate) async fn remove_overrides(
    client: &Client,
    namespace: &str,
    app: &str,
    earlier: &mut PodTemplateSpec,
) -> Result<(), CliError> {
    if template::is_attached(earlier, app) {
        for name in template::remove_overrides(earlier, app, &names(client, namespace, app).await?) {
            print_hint(&printable(&format!("A secret replaces the revision's variable {name}")));
        }
    }
    Ok(())
}

/// Returns a value that changes with the app's secrets. It is `None` without any, or for a user who may not read Secrets.
///
/// # Errors
/// Fails if the request fails.
pub(crate) async fn checksum(client: &Client, namespace: &str, app: &str) -> kube::Result<Option<String>> {
    let store = Store { client, namespace, app };
    let secret = match store.get().await {
        Err(kube::Error::Api(status)) if status.code == 403 => None,
        result => result?,
    };
    // The UID is a salt, so that a reader of the checksum cannot test guesses of the values.
    Ok(secret.map(|secret| hex::encode(Sha256::digest(json!([secret.metadata.uid, secret.data]).to_string()))))
}

/// Returns the names of the app's secrets, or none for a user who may not read Secrets.
///
/// # Errors
/// Fails if the request fails.
pub(crate) async fn names(client: &Client, namespace: &str, app: &str) -> Result<Vec<String>, CliError> {
    let store = Store { client, namespace, app };
    match store.get().await {
        Err(kube::Error::Api(status)) if status.code == 403 => Ok(Vec::new()),
        result => Ok(result?.as_ref().map(store::names).unwrap_or_default()),
    }
}
