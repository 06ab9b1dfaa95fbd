//! Adapts the watch cache to the `ObjectReader` used by authentication, authorization and admission.

use std::sync::Arc;

use auth::{ObjectIdentity, ObjectReader};
use serde_json::Value;

use super::{Cacher, Scope};

/// Reads decoded objects from the watch cache.
#[derive(Debug, Clone)]
pub struct CacheReader(Arc<Cacher>);

impl CacheReader {
    /// Wraps `cacher`.
    pub fn new(cacher: Arc<Cacher>) -> Self {
        Self(cacher)
    }
}

impl ObjectReader for CacheReader {
    fn get(&self, group: &str, resource: &str, namespace: &str, name: &str) -> Option<Arc<Value>> {
        let key = crate::keys::object(namespace, name);
        self.0.resource(group, resource)?.get(&key).map(|entry| entry.object())
    }

    fn list(&self, group: &str, resource: &str, namespace: Option<&str>) -> Vec<Arc<Value>> {
        let Some(cache) = self.0.resource(group, resource) else { return Vec::new() };
        let scope = namespace.map_or(Scope::All, |namespace| Scope::Namespace(namespace.to_owned()));
        cache.list(&scope, None, |_| true).0.iter().map(|entry| entry.object()).collect()
    }

    fn identity(&self, resource: &str, namespace: &str, name: &str) -> Option<ObjectIdentity> {
        let entry = self.0.resource("", resource)?.get(&crate::keys::object(namespace, name))?;
        Some(ObjectIdentity { uid: entry.encoded.uid(), node_name: entry.field("spec.nodeName").to_owned() })
    }
}
