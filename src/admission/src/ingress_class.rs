//! The `DefaultIngressClass` plugin: an Ingress without a class gets the default IngressClass.

use auth::ObjectReader;

use crate::{Operation, Request, storage::default_class};

/// Sets `spec.ingressClassName` on a new Ingress that has neither that field nor the legacy annotation.
pub fn admit(request: &mut Request<'_>, reader: &dyn ObjectReader) {
    let creates = request.operation == Operation::Create && request.subresource.is_empty();
    if !creates || (request.group, request.resource) != ("networking.k8s.io", "ingresses") {
        return;
    }

    let Some(ingress) = request.object.as_deref_mut() else { return };
    let has_class = !ingress["spec"]["ingressClassName"].is_null()
        || !ingress["metadata"]["annotations"]["kubernetes.io/ingress.class"].is_null();
    if has_class || !ingress["spec"].is_object() {
        return;
    }

    let classes = reader.list("networking.k8s.io", "ingressclasses", None);
    if let Some(class) = default_class(classes, &["ingressclass.kubernetes.io/is-default-class"]) {
        ingress["spec"]["ingressClassName"] = class["metadata"]["name"].clone();
    }
}
