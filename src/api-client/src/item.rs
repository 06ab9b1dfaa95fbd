//! An object in a list or watch event that may have failed to decode.

use std::borrow::Cow;

use kube::{Resource, api::ObjectMeta, core::DynamicResourceScope};
use serde::{Deserialize, Deserializer, de::DeserializeOwned};
use serde_json::{json, value::RawValue};

use crate::decode;

/// A list item or the object of a watch event. Deserializing it succeeds for any JSON value.
#[derive(Debug, Clone)]
pub enum Item<K> {
    /// The object.
    Decoded(K),
    /// An object that could not be decoded; the error has been logged. Holds its name, namespace, UID and resource version.
    Invalid(Box<ObjectMeta>),
}

/// The part of an object that a watch needs in order to continue past it.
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

impl<K: Resource<DynamicType = ()> + DeserializeOwned> Item<K> {
    /// Decodes an object, and logs the error if that fails.
    pub fn decode(json: &RawValue) -> Self {
        decode(json.get()).map_or_else(|error| Self::Invalid(log_invalid(&K::kind(&()), json, &error)), Self::Decoded)
    }

    /// Returns the object, or `None` if it has to be skipped.
    pub fn into_object(self) -> Option<K> {
        match self {
            Self::Decoded(object) => Some(object),
            Self::Invalid(_) => None,
        }
    }

    /// Returns the object of a deletion. An invalid object is reduced to its metadata, because an earlier version may be cached.
    pub fn into_deleted(self) -> Option<K> {
        match self {
            Self::Decoded(object) => Some(object),
            Self::Invalid(metadata) => decode(&json!({"metadata": metadata}).to_string()).ok(),
        }
    }
}

fn log_invalid(kind: &str, json: &RawValue, error: &serde_json::Error) -> Box<ObjectMeta> {
    let Identity { metadata } = serde_json::from_str(json.get()).unwrap_or_default();
    let IdentityMeta { name, namespace, uid, resource_version } = metadata;
    tracing::error!(kind, namespace, name, %error, "failed to decode object; skipping it");

    Box::new(ObjectMeta { name, namespace, uid, resource_version, ..ObjectMeta::default() })
}

/// Borrows the raw JSON, so in a watch event `type` must precede `object`, as it does in kube-apiserver's.
impl<'de, K: Resource<DynamicType = ()> + DeserializeOwned> Deserialize<'de> for Item<K> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <&RawValue>::deserialize(deserializer).map(Self::decode)
    }
}

impl<K: Resource<DynamicType = ()>> Resource for Item<K> {
    type DynamicType = ();
    type Scope = DynamicResourceScope;

    fn kind((): &()) -> Cow<'_, str> {
        K::kind(&())
    }

    fn group((): &()) -> Cow<'_, str> {
        K::group(&())
    }

    fn version((): &()) -> Cow<'_, str> {
        K::version(&())
    }

    fn plural((): &()) -> Cow<'_, str> {
        K::plural(&())
    }

    fn meta(&self) -> &ObjectMeta {
        match self {
            Self::Decoded(object) => object.meta(),
            Self::Invalid(metadata) => metadata,
        }
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        match self {
            Self::Decoded(object) => object.meta_mut(),
            Self::Invalid(metadata) => metadata,
        }
    }
}
