//! The `WasmIsolation` plugin, which kube-apiserver does not have: a new Pod in a Namespace with the [`LABEL`] gets it as a node
//! selector. See [`component_helpers::wasm_isolation`].

use apimachinery::status::Status;
use auth::ObjectReader;
use component_helpers::wasm_isolation::{LABEL, VALUE};
use serde_json::{Value, json};

use crate::{Request, pod_cache::MIRROR_ANNOTATION};

fn applies(request: &Request<'_>, reader: &dyn ObjectReader) -> bool {
    let has_label = || {
        let namespace = reader.get("", "namespaces", "", request.namespace);
        namespace.is_some_and(|namespace| namespace["metadata"]["labels"].get(LABEL).is_some())
    };
    // The kubelet runs the manifest instead of the mirror Pod, so the selector would claim an isolation that does not exist.
    let is_mirror = |pod: &Value| pod["metadata"]["annotations"][MIRROR_ANNOTATION].is_string();
    request.creates("pods") && has_label() && !request.object.as_deref().is_some_and(is_mirror)
}

/// Adds the selector, or overwrites the Pod's own value.
pub fn admit(request: &mut Request<'_>, reader: &dyn ObjectReader) {
    if !applies(request, reader) {
        return;
    }

    let spec = request.object.as_deref_mut().and_then(|pod| pod.get_mut("spec")).and_then(Value::as_object_mut);
    let Some(spec) = spec else { return };
    let selector = spec.entry("nodeSelector").or_insert(Value::Null);
    if !selector.is_object() {
        *selector = json!({});
    }
    selector[LABEL] = VALUE.into();
}

/// Rejects a Pod from which a mutating webhook or policy has removed the selector.
pub fn validate(request: &Request<'_>, reader: &dyn ObjectReader) -> Result<(), Status> {
    let has_selector = |pod: &Value| pod["spec"]["nodeSelector"][LABEL] == VALUE;
    if applies(request, reader) && !request.object.as_deref().is_some_and(has_selector) {
        return Err(request.forbidden(&format!("the namespace requires the node selector {LABEL}={VALUE}")));
    }
    Ok(())
}
