//! The identity and age of an object.

use std::{fmt, sync::Arc};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ObjectReference;
use kube::{Resource, ResourceExt};

use crate::snapshot::Key;

/// An object that contributes to the configuration. The order is that of precedence: by creation time, then
/// alphabetically by `namespace/name`.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Source {
    pub created: Option<Timestamp>,
    qualified_name: String,
    pub kind: String,
    pub key: Key,
    api_version: String,
    uid: Option<String>,
    /// Makes a warning distinct from that of the previous spec, so that it is recorded again.
    pub generation: Option<i64>,
}

impl Source {
    pub fn of<K: Resource<DynamicType = ()>>(object: &K) -> Arc<Self> {
        let key = Key::of(object.meta());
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

    pub fn namespace(&self) -> &str {
        &self.key.namespace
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
