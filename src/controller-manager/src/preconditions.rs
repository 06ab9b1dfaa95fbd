//! Preconditions for delete requests.

use kube::{
    Resource,
    api::{DeleteParams, Preconditions},
};

/// Returns delete options with a UID precondition, which protects a re-created object of the same name.
pub fn same_uid<K: Resource>(object: &K) -> DeleteParams {
    let preconditions = Preconditions { uid: object.meta().uid.clone(), resource_version: None };
    DeleteParams::default().preconditions(preconditions)
}
