//! An object in a list or watch event before it is decoded.

use std::{borrow::Cow, sync::Arc};

use kube::{
    Resource,
    api::{ApiResource, ObjectMeta},
    core::DynamicResourceScope,
};
use serde::{Deserialize, Deserializer};
use serde_json::{json, value::RawValue};

use crate::{Object, decode, decode_shared};

/// The JSON of an object of any kind, with the metadata that a watch needs to continue past it. Deserializing it succeeds for any
/// JSON value.
#[derive(Debug, Clone)]
pub struct RawObject {
    json: Box<RawValue>,
    /// Only the name, namespace, UID and resource version.
    metadata: Box<ObjectMeta>,
}

#[derive(Default, Deserialize)]
struct Identity {
    metadata: IdentityMeta,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct IdentityMeta {
    name: Option<String>,
    namespace: Option<String>,
    uid: Option<String>,
    resource_version: Option<String>,
}

impl RawObject {
    /// Reads the identity of an object.
    pub fn new(json: Box<RawValue>) -> Self {
        let Identity { metadata } = serde_json::from_str(json.get()).unwrap_or_default();
        let IdentityMeta { name, namespace, uid, resource_version } = metadata;
        let metadata = Box::new(ObjectMeta { name, namespace, uid, resource_version, ..ObjectMeta::default() });
        Self { json, metadata }
    }

    /// Decodes the object with [`decode_shared`]. Logs the error and returns `None` if that fails.
    pub fn decode_shared<K: Object>(&self) -> Option<Arc<K>> {
        decode_shared(self.json.get()).inspect_err(|error| self.log_invalid(&K::kind(&()), error)).ok()
    }

    /// Decodes the whole object. Logs the error and returns `None` if that fails.
    pub fn decode<K: Object>(&self) -> Option<K> {
        decode(self.json.get()).inspect_err(|error| self.log_invalid(&K::kind(&()), error)).ok()
    }

    /// Returns an object with only this one's identity. It stands for a deleted object that cannot be decoded, because an earlier
    /// version may be cached.
    pub fn tombstone<K: Object>(&self) -> Option<K> {
        decode(&self.tombstone_json()).ok()
    }

    fn tombstone_json(&self) -> String {
        json!({"metadata": self.metadata}).to_string()
    }

    fn log_invalid(&self, kind: &str, error: &serde_json::Error) {
        let (namespace, name) = (self.metadata.namespace.as_deref(), self.metadata.name.as_deref());
        tracing::error!(kind, namespace, name, %error, "failed to decode object; skipping it");
    }
}

/// Needs the raw JSON, so in a watch event `type` must precede `object`, as it does in kube-apiserver's.
impl<'de> Deserialize<'de> for RawObject {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <Box<RawValue>>::deserialize(deserializer).map(Self::new)
    }
}

impl Resource for RawObject {
    type DynamicType = ApiResource;
    type Scope = DynamicResourceScope;

    fn kind(resource: &ApiResource) -> Cow<'_, str> {
        resource.kind.as_str().into()
    }

    fn group(resource: &ApiResource) -> Cow<'_, str> {
        resource.group.as_str().into()
    }

    fn version(resource: &ApiResource) -> Cow<'_, str> {
        resource.version.as_str().into()
    }

    fn plural(resource: &ApiResource) -> Cow<'_, str> {
        resource.plural.as_str().into()
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}
