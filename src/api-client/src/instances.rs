//! Compiles the decoders of the kinds that several components watch.
//!
//! rustc reuses an instantiation of a generic function from a dependency, but not from a sibling crate. Without this module,
//! each component would have its own copy of every decoder.

use k8s_openapi::api::{
    apps::v1 as apps, core::v1 as core, discovery::v1 as discovery, policy::v1 as policy, resource, storage,
};

use crate::{Object, decode_shared};

fn instantiate<K: Object + serde::Serialize>(json: &str) -> bool {
    decode_shared::<K>(json).is_ok_and(|object| serde_json::to_vec(&*object).is_ok())
}

/// Never read, so the linker discards it.
#[doc(hidden)]
pub static INSTANCES: &[fn(&str) -> bool] = &[
    instantiate::<apps::ReplicaSet>,
    instantiate::<apps::StatefulSet>,
    instantiate::<core::ConfigMap>,
    instantiate::<core::Event>,
    instantiate::<core::Namespace>,
    instantiate::<core::Node>,
    instantiate::<core::PersistentVolume>,
    instantiate::<core::PersistentVolumeClaim>,
    instantiate::<core::Pod>,
    instantiate::<core::Secret>,
    instantiate::<core::Service>,
    instantiate::<discovery::EndpointSlice>,
    instantiate::<policy::PodDisruptionBudget>,
    instantiate::<resource::v1::ResourceClaim>,
    instantiate::<storage::v1::StorageClass>,
];
