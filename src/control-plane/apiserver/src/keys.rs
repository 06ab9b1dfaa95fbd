//! Store keys of objects: `/registry/{group or "core"}/{resource}/{namespace}/{name}`.

use std::time::Duration;

use bytes::Bytes;
use serde_json::Value;

/// Prefix of all object keys.
pub const ROOT: &str = "/registry/";

/// The key prefixes that a single server may write to disk late, each with the maximum delay. Events are best-effort,
/// and a kubelet renews its Node Lease every ten seconds. An idle server therefore writes only once in the Lease's delay.
pub const LAZY_PREFIXES: &[(&str, Duration)] = &[
    ("/registry/core/events/", Duration::from_secs(5)),
    ("/registry/coordination.k8s.io/leases/kube-node-lease/", Duration::from_secs(900)),
];

/// The name of the core group in a key.
const CORE: &str = "core";

/// Returns the cache key: `namespace/name`, or `name` if cluster-scoped. It ends the store key and determines list
/// order.
pub fn object(namespace: &str, name: &str) -> String {
    if namespace.is_empty() { name.to_owned() } else { format!("{namespace}/{name}") }
}

/// Returns the store key prefix of a resource.
pub fn prefix(group: &str, resource: &str) -> String {
    format!("{ROOT}{}/{resource}/", if group.is_empty() { CORE } else { group })
}

/// Returns the store key of an object.
pub fn full(group: &str, resource: &str, namespace: &str, name: &str) -> Bytes {
    Bytes::from(prefix(group, resource) + &object(namespace, name))
}

/// Splits a store key into group, resource and cache key; `None` if it is not an object key.
pub fn split(key: &[u8]) -> Option<(&str, &str, &str)> {
    let mut parts = std::str::from_utf8(key).ok()?.strip_prefix(ROOT)?.splitn(3, '/');
    let group = parts.next()?;
    let resource = parts.next()?;
    let object = parts.next()?;
    Some((if group == CORE { "" } else { group }, resource, object))
}

/// Returns whether storing `value` under `key` is a step in deleting data: the object is terminating, or is a
/// PersistentVolume that waits to be reclaimed. A store with a full disk still accepts these writes.
pub fn is_deletion(key: &[u8], value: &[u8]) -> bool {
    let Some((group, resource, _)) = split(key) else { return false };
    let Ok(object) = serde_json::from_slice::<Value>(value) else { return false };
    object["metadata"]["deletionTimestamp"].is_string()
        || ((group, resource) == ("", "persistentvolumes") && object["status"]["phase"] == "Released")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_events_and_node_leases_are_lazy() {
        let is_lazy = |key: Bytes| LAZY_PREFIXES.iter().any(|(prefix, _)| key.starts_with(prefix.as_bytes()));
        assert!(is_lazy(full("", "events", "default", "x")));
        assert!(is_lazy(full("coordination.k8s.io", "leases", "kube-node-lease", "n")));
        assert!(!is_lazy(full("coordination.k8s.io", "leases", "kube-system", "leader")));
    }

    #[test]
    fn terminating_objects_and_released_volumes_are_deletions() {
        let terminating = br#"{"metadata":{"deletionTimestamp":"2026-01-01T00:00:00Z"}}"#;
        let released = br#"{"metadata":{},"status":{"phase":"Released"}}"#;
        let pod = full("", "pods", "default", "x");
        assert!(is_deletion(&pod, terminating));
        assert!(is_deletion(&full("", "persistentvolumes", "", "x"), released));
        assert!(!is_deletion(&pod, released));
        assert!(!is_deletion(&pod, b"[]"));
        assert!(!is_deletion(b"/other", terminating));
    }

    #[test]
    fn split_inverts_full() {
        assert_eq!(split(&full("", "pods", "default", "x")), Some(("", "pods", "default/x")));
        assert_eq!(split(&full("apps", "deployments", "a", "b")), Some(("apps", "deployments", "a/b")));
        assert_eq!(split(&full("", "nodes", "", "n")), Some(("", "nodes", "n")));
        assert_eq!(split(b"/other"), None);
    }
}
