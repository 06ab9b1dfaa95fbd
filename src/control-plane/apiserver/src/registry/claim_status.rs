//! Granular authorization of a ResourceClaim's status. Permission for `resourceclaims/status` alone would let a DRA driver
//! change allocations and the status of other drivers' devices, so each part requires a synthetic subresource too:
//!
//! | Change | Subresource | Verb | Scope |
//! |---|---|---|---|
//! | `allocation`, `reservedFor` | `binding` | That of the request | The cluster |
//! | `devices` | `driver` | Prefixed with `associated-node:` or `arbitrary-node:` | The namespace, by driver name |

use std::collections::{BTreeSet, HashSet};

use apimachinery::{
    field::{FieldError, Path},
    json::{array_field, str_field},
};
use auth::{Attributes, UserInfo};
use serde_json::Value;

use crate::{
    chain::{self, authorize},
    core::Core,
    endpoints::Context,
    resources::Resource,
};

/// The key in a user's `extra` that holds the node which its ServiceAccount token is bound to.
const NODE_NAME: &str = "authentication.kubernetes.io/node-name";

/// Returns an error for each part of a status update that the user may not change. Does nothing for other kinds.
pub fn check(core: &Core, context: &Context, resource: &Resource, new: &Value, old: &Value) -> Vec<FieldError> {
    if resource.group != "resource.k8s.io" || resource.name != "resourceclaims" {
        return Vec::new();
    }

    let request = chain::attributes(&context.info, &context.user);
    let new = &new["status"];
    let old = &old["status"];
    let mut errors = Vec::new();
    if new["allocation"] != old["allocation"] || array_field(new, "reservedFor") != array_field(old, "reservedFor") {
        errors.extend(check_binding(core, &request));
    }

    // Deallocation drops the status of all devices.
    if !new["allocation"].is_null() {
        let is_associated = is_on_allocated_node(&context.user, &new["allocation"]);
        let drivers = changed_drivers(array_field(new, "devices"), array_field(old, "devices"));
        errors.extend(drivers.into_iter().filter_map(|driver| check_driver(core, &request, driver, is_associated)));
    }
    errors
}

fn check_binding(core: &Core, request: &Attributes) -> Option<FieldError> {
    let attributes =
        Attributes { subresource: "binding".into(), namespace: String::new(), name: String::new(), ..request.clone() };
    let denial = authorize::require(core, &attributes).err()?;

    let detail = format!(
        "changing status.allocation or status.reservedFor requires resource=\"resourceclaims/binding\", verb=\"{}\" \
         permission: {}",
        request.verb, denial.message
    );
    Some(FieldError::forbidden(&Path::new("status").child("allocation"), detail))
}

fn check_driver(core: &Core, request: &Attributes, driver: &str, is_associated: bool) -> Option<FieldError> {
    let prefixes = is_associated.then_some("associated-node").into_iter().chain(["arbitrary-node"]);
    let verbs: Vec<String> = prefixes.map(|prefix| format!("{prefix}:{}", request.verb)).collect();

    // Any one of the verbs is sufficient.
    let mut denials = Vec::new();
    for verb in &verbs {
        let attributes =
            Attributes { verb: verb.clone(), subresource: "driver".into(), name: driver.into(), ..request.clone() };
        denials.push(authorize::require(core, &attributes).err()?);
    }

    let detail = format!(
        "changing status.devices requires resource=\"resourceclaims/driver\", verb=\"[{}]\" permission: {}",
        verbs.join(" "),
        denials.first()?.message
    );
    Some(FieldError::forbidden(&Path::new("status").child("devices"), detail))
}

/// Returns the drivers of the entries that were added, changed or removed.
fn changed_drivers<'a>(new: &'a [Value], old: &'a [Value]) -> BTreeSet<&'a str> {
    let new: HashSet<&Value> = new.iter().collect();
    let old: HashSet<&Value> = old.iter().collect();
    new.symmetric_difference(&old).map(|device| str_field(device, "driver")).collect()
}

/// Whether the user is a ServiceAccount whose token is bound to the only node that the allocation selects.
fn is_on_allocated_node(user: &UserInfo, allocation: &Value) -> bool {
    let Some([node]) = user.extra.get(NODE_NAME).map(Vec::as_slice) else { return false };
    let [term] = array_field(&allocation["nodeSelector"], "nodeSelectorTerms") else { return false };
    let [requirement] = array_field(term, "matchFields") else { return false };

    user.name.starts_with("system:serviceaccount:")
        && array_field(term, "matchExpressions").is_empty()
        && requirement["key"] == "metadata.name"
        && requirement["operator"] == "In"
        && matches!(array_field(requirement, "values"), [name] if name.as_str() == Some(node.as_str()))
}
