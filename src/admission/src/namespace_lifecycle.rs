//! The `NamespaceLifecycle` plugin: rejects new objects in a missing or terminating namespace, and protects the system
//! namespaces from deletion.

use apimachinery::{
    status::{GroupResource, Status, StatusCause},
    typed_view,
};
use auth::ObjectReader;

use crate::{Operation, Request};

/// Namespaces that cannot be deleted.
const IMMORTAL_NAMESPACES: [&str; 3] = ["default", "kube-system", "kube-public"];

/// Rejects the creation of an object that would outlive its namespace.
pub fn admit(request: &Request<'_>, reader: &dyn ObjectReader) -> Result<(), Status> {
    let is_namespace = request.group.is_empty() && request.resource == "namespaces";
    if is_namespace || request.namespace.is_empty() || request.operation != Operation::Create {
        return Ok(());
    }

    // Access reviews are not persisted.
    if request.group == "authorization.k8s.io" {
        return Ok(());
    }

    let Some(namespace) = reader.get("", "namespaces", "", request.namespace) else {
        return Err(Status::not_found(&GroupResource::new("", "namespaces"), request.namespace));
    };
    if request.decode(&namespace, typed_view::decode_metadata)?.deletion_timestamp.is_none() {
        return Ok(());
    }

    let reason =
        format!("unable to create new content in namespace {} because it is being terminated", request.namespace);
    let mut status = request.forbidden(&reason);
    if let Some(details) = &mut status.details {
        details.causes = vec![StatusCause {
            reason: "NamespaceTerminating".to_owned(),
            message: format!("namespace {} is being terminated", request.namespace),
            field: "metadata.namespace".to_owned(),
        }];
    }
    Err(status)
}

/// Rejects the deletion of an immortal namespace.
pub fn validate(request: &Request<'_>) -> Result<(), Status> {
    let deletes =
        request.operation == Operation::Delete && request.group.is_empty() && request.resource == "namespaces";
    if deletes && IMMORTAL_NAMESPACES.contains(&request.name) {
        return Err(request.forbidden("this namespace may not be deleted"));
    }
    Ok(())
}
