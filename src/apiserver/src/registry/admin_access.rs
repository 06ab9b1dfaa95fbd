//! DRA admin access, which grants access to devices that are in use by others. It is only allowed in namespaces with
//! the admin-access label, and setting that label requires separate permissions.

use apimachinery::field::{FieldError, Path};
use serde_json::Value;

use crate::{core::Core, keys, registry::meta, resources::Resource};

const LABEL: &str = "resource.kubernetes.io/admin-access";

/// Returns an error if a new ResourceClaim, a new template or an allocation (`status`) requests admin access in an
/// unlabelled namespace.
pub fn check(core: &Core, resource: &Resource, subresource: Option<&str>, object: &Value) -> Option<FieldError> {
    if resource.group != "resource.k8s.io" {
        return None;
    }

    let (list, field, path) = match (resource.name.as_str(), subresource) {
        ("resourceclaims", Some("status")) => {
            let path = Path::new("status").child("allocation").child("devices").child("results");
            ("/status/allocation/devices/results", "/adminAccess", path)
        }
        ("resourceclaims", None) => ("/spec/devices/requests", "/exactly/adminAccess", requests()),
        ("resourceclaimtemplates", None) => ("/spec/spec/devices/requests", "/exactly/adminAccess", requests()),
        _ => return None,
    };
    let index =
        object.pointer(list)?.as_array()?.iter().position(|item| item.pointer(field) == Some(&Value::Bool(true)))?;
    let namespace =
        core.cacher.resource("", "namespaces")?.get(&keys::object("", meta::str_field(object, "namespace")));
    if namespace.is_some_and(|namespace| namespace.labels.get(LABEL).is_some_and(|value| value == "true")) {
        return None;
    }

    let msg = format!("admin access to devices requires the `{LABEL}: true` label on the containing namespace");
    Some(FieldError::forbidden(&path.index(index).child("adminAccess"), msg))
}

fn requests() -> Path {
    Path::new("spec").child("devices").child("requests")
}
