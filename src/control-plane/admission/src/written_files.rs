//! The `WrittenFiles` plugin, which kube-apiserver does not have: a new Pod whose files are kept gets the UID of its Namespace.

use auth::ObjectReader;
use pod_annotations::written_files::{NAMESPACE_UID, WRITTEN_FILES};
use serde_json::Value;

use crate::Request;

/// Adds the annotation, or overwrites the Pod's own value.
pub fn admit(request: &mut Request<'_>, reader: &dyn ObjectReader) {
    if !request.creates("pods") {
        return;
    }

    let annotations = request.object.as_deref_mut().and_then(|pod| pod.pointer_mut("/metadata/annotations"));
    if let Some(annotations) = annotations.and_then(Value::as_object_mut)
        && annotations.contains_key(WRITTEN_FILES)
        && let Some(namespace) = reader.get("", "namespaces", "", request.namespace)
    {
        annotations.insert(NAMESPACE_UID.to_owned(), namespace["metadata"]["uid"].clone());
    }
}
