//! The `KeyValueStores` plugin, which kube-apiserver does not have. The manifests of `coracle deploy --dry-run` give an app the
//! key-value stores of a new one. Applied to an app that uses others, they would hide its keys.

use apimachinery::status::Status;
use pod_annotations::{
    KEY_VALUE,
    key_value::{DEFAULT_LABEL, Scope},
};
use serde_json::Value;

use crate::Request;

/// The label of the Pods of a project with the Linux target, which have no stores.
const LINUX_LABEL: &str = "coracle.dev/linux";

/// Rejects an update that moves a Deployment to other stores only because they are the default.
pub fn validate(request: &Request<'_>) -> Result<(), Status> {
    let Some((old, new)) = request.old.zip(request.object.as_deref()) else { return Ok(()) };
    let is_linux = old["spec"]["template"]["metadata"]["labels"][LINUX_LABEL].is_string();
    if request.group != "apps" || request.resource != "deployments" || is_linux || has_default(old) {
        return Ok(());
    }
    let selected = Scope::Private(request.name);
    if !has_default(new) || value(new).and_then(Scope::parse) != Some(selected) {
        return Ok(());
    }

    match value(old).map_or(Some(Scope::Namespace), Scope::parse) {
        Some(current) if current != selected => Err(request.forbidden(&format!(
            "the app would leave its key-value data behind; to keep it, generate the manifests with the annotation \
             {KEY_VALUE}={current}, or for new stores with {KEY_VALUE}={selected}"
        ))),
        _ => Ok(()),
    }
}

fn has_default(deployment: &Value) -> bool {
    deployment["metadata"]["labels"][DEFAULT_LABEL].is_string()
}

fn value(deployment: &Value) -> Option<&str> {
    deployment["spec"]["template"]["metadata"]["annotations"][KEY_VALUE.key].as_str()
}
