//! The secrets of an app: one Secret with a stable name, which outlives deployments and rollbacks.

pub mod store;
mod template;
mod update;

use k8s_openapi::api::core::v1::PodTemplateSpec;
use serde_json::json;
use sha2::{Digest, Sha256};

use self::store::Store;
pub(crate) use self::template::{VOLUME, carry_over, is_requirement};
pub use self::{
    template::{DIR, attach, required},
    update::{Restart, deployed_template, roll_out},
};
use crate::{AppClient, Error, Progress};

/// Returns the name of the app's Secret.
pub fn object_name(app: &str) -> String {
    format!("{app}-secrets")
}

/// Returns the names in the app's Secret, if `coracle secret` has created it. That of another tool only satisfies `required`.
///
/// # Errors
/// Fails if a required secret is not set.
pub async fn check(app: &AppClient, required: &[String]) -> Result<Option<Vec<String>>, Error> {
    let store = Store(app);
    let secret = match store.get().await {
        // An app without secrets needs no access to Secrets.
        Err(kube::Error::Api(status)) if status.code == 403 && required.is_empty() => None,
        result => result?,
    };

    let present = secret.as_ref().map(store::names).unwrap_or_default();
    let names: Vec<String> = required.iter().filter(|name| !present.contains(name)).cloned().collect();
    if !names.is_empty() {
        return Err(Error::MissingSecrets { namespace: app.namespace.clone(), app: app.name.clone(), names });
    }
    Ok(secret.is_some_and(|secret| store.owns(&secret)).then_some(present))
}

/// Checks that no variable of the Pod template hides one of the app's secrets.
///
/// # Errors
/// Fails if one does.
pub(crate) async fn check_overrides(app: &AppClient, new: &PodTemplateSpec) -> Result<(), Error> {
    if !template::is_attached(new, &app.name) {
        return Ok(());
    }

    let overrides = template::overrides(new, &app.name, &names(app).await?);
    if overrides.is_empty() { Ok(()) } else { Err(Error::SecretsOverridden(overrides)) }
}

/// Removes the variables of a template that would hide one of the app's current secrets.
///
/// # Errors
/// Fails if the request fails.
pub(crate) async fn remove_overrides(app: &AppClient, new: &mut PodTemplateSpec) -> Result<(), Error> {
    if template::is_attached(new, &app.name) {
        for name in template::remove_overrides(new, &app.name, &names(app).await?) {
            app.report(Progress::RevisionVariableReplaced(name));
        }
    }
    Ok(())
}

/// Returns a value that changes with the app's secrets. It is `None` without any, or for a user who may not read Secrets.
///
/// # Errors
/// Fails if the request fails.
pub(crate) async fn checksum(app: &AppClient) -> kube::Result<Option<String>> {
    let store = Store(app);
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
pub async fn names(app: &AppClient) -> Result<Vec<String>, Error> {
    let store = Store(app);
    match store.get().await {
        Err(kube::Error::Api(status)) if status.code == 403 => Ok(Vec::new()),
        result => Ok(result?.as_ref().map(store::names).unwrap_or_default()),
    }
}
