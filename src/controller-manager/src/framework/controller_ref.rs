//! Owner references, and the adoption and release of objects by label selector.

use std::sync::Arc;

use apimachinery::selectors::LabelSelector;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::Resource;
use serde_json::{Value, json};

use super::labels_of;

/// Returns the owner reference that has `controller: true`.
pub fn controller_of<K: Resource>(object: &K) -> Option<&OwnerReference> {
    object.meta().owner_references.iter().flatten().find(|owner| owner.controller == Some(true))
}

/// Builds a controller reference to `owner`, with `blockOwnerDeletion` set.
pub fn controller_ref<O: Resource<DynamicType = ()>>(owner: &O) -> OwnerReference {
    OwnerReference { controller: Some(true), block_owner_deletion: Some(true), ..owner_ref(owner) }
}

/// Builds a non-controller owner reference to `owner`.
pub fn owner_ref<O: Resource<DynamicType = ()>>(owner: &O) -> OwnerReference {
    OwnerReference {
        api_version: O::api_version(&()).into_owned(),
        kind: O::kind(&()).into_owned(),
        name: owner.meta().name.clone().unwrap_or_default(),
        uid: owner.meta().uid.clone().unwrap_or_default(),
        controller: None,
        block_owner_deletion: None,
    }
}

/// Candidate objects, grouped by the action that an owner takes on them.
#[derive(Debug)]
pub struct Claim<K> {
    /// Controlled by the owner and still matching its selector.
    pub owned: Vec<Arc<K>>,
    /// Orphans that match the selector.
    pub adopt: Vec<Arc<K>>,
    /// Controlled by the owner but no longer matching its selector.
    pub release: Vec<Arc<K>>,
}

/// Classifies `objects` for `owner`, like upstream's `ControllerRefManager`.
///
/// Objects with another controller are ignored. A terminating owner neither adopts nor releases, and a terminating
/// object is never adopted.
pub fn claim<O: Resource, K: Resource>(
    owner: &O,
    selector: &LabelSelector,
    objects: impl IntoIterator<Item = Arc<K>>,
) -> Claim<K> {
    let owner_terminating = owner.meta().deletion_timestamp.is_some();
    let uid = owner.meta().uid.as_deref();
    let mut claim = Claim { owned: Vec::new(), adopt: Vec::new(), release: Vec::new() };
    for object in objects {
        let selected = selector.matches(labels_of(&*object));
        match controller_of(&*object) {
            Some(controller) if Some(controller.uid.as_str()) != uid => {}
            Some(_) if selected => claim.owned.push(object),
            Some(_) if owner_terminating => {}
            Some(_) => claim.release.push(object),
            None if owner_terminating || !selected || object.meta().deletion_timestamp.is_some() => {}
            None => claim.adopt.push(object),
        }
    }

    claim
}

/// Builds the merge patch that adds `controller` to an object's owners, and `finalizer` if given.
pub fn adopt_patch<K: Resource>(object: &K, controller: &OwnerReference, finalizer: Option<&str>) -> Value {
    let meta = object.meta();
    let mut owners = meta.owner_references.clone().unwrap_or_default();
    owners.push(controller.clone());

    let mut patch =
        json!({"metadata": {"uid": meta.uid, "resourceVersion": meta.resource_version, "ownerReferences": owners}});
    if let Some(finalizer) = finalizer {
        let mut finalizers = meta.finalizers.clone().unwrap_or_default();
        if !finalizers.iter().any(|existing| existing == finalizer) {
            finalizers.push(finalizer.to_owned());
        }
        patch["metadata"]["finalizers"] = json!(finalizers);
    }

    patch
}

/// Builds the merge patch that removes the owner `uid` from an object.
pub fn release_patch<K: Resource>(object: &K, uid: &str) -> Value {
    let owners: Vec<_> = object.meta().owner_references.iter().flatten().filter(|owner| owner.uid != uid).collect();
    json!({"metadata": {"uid": object.meta().uid, "resourceVersion": object.meta().resource_version, "ownerReferences": owners}})
}
