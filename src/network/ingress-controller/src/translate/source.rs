//! The identity and age of an object.

use std::{fmt, sync::Arc};

use api_client::ObjectKey;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ObjectReference;
use kube::{Resource, ResourceExt};

use super::Dependent;
use crate::api::{Object, Spec};

/// An object that contributes to the configuration. The order is that of precedence: by creation time, then
/// alphabetically by `namespace/name`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Source {
    pub created: Option<Timestamp>,
    qualified_name: String,
    pub kind: String,
    pub key: ObjectKey,
    api_version: String,
    uid: Option<String>,
    /// Makes a warning distinct from that of the previous spec, so that it is recorded again.
    pub generation: Option<i64>,
}

impl Source {
    pub fn of<K: Resource<DynamicType = ()>>(object: &K) -> Arc<Self> {
        let key = ObjectKey::of(object.meta());
        Arc::new(Self {
            created: object.creation_timestamp().map(|time| time.0),
            qualified_name: key.to_string(),
            kind: K::kind(&()).into_owned(),
            key,
            api_version: K::api_version(&()).into_owned(),
            uid: object.uid(),
            generation: object.meta().generation,
        })
    }

    /// Like [`Self::of`], for a kind that exists in several groups.
    pub fn of_served<S: Spec>(object: &Object<S>) -> Arc<Self> {
        let mut source = Self::of(object);
        if !object.api_version.is_empty() {
            Arc::make_mut(&mut source).api_version.clone_from(&object.api_version);
        }
        source
    }

    pub fn namespace(&self) -> &str {
        &self.key.namespace
    }

    pub fn dependent(&self) -> Dependent {
        (self.kind == "Ingress").then(|| self.key.clone())
    }

    /// Returns the `involvedObject` of an Event.
    pub fn reference(&self) -> ObjectReference {
        ObjectReference {
            api_version: Some(self.api_version.clone()),
            kind: Some(self.kind.clone()),
            namespace: Some(self.key.namespace.clone()).filter(|namespace| !namespace.is_empty()),
            name: Some(self.key.name.clone()),
            uid: self.uid.clone(),
            ..ObjectReference::default()
        }
    }
}

/// Formats as `Kind namespace/name`.
impl fmt::Display for Source {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {}", self.kind, self.qualified_name)
    }
}
