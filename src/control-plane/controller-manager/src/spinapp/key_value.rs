//! Selects a SpinApp's key-value stores. A new app gets its own, and an existing one keeps what it has.
//!
//! A Deployment without the annotation uses the namespace's stores, as does one that spin-operator created. Adding an annotation to it
//! would replace its Pods.

use pod_annotations::{KEY_VALUE, key_value::Scope};
use serde_json::Value;

/// Returns the value of [`KEY_VALUE`] that an existing app keeps if its spec has none.
///
/// The SpinApp has `recorded` its last value for the cluster backend. That outlasts a deleted Deployment, a period on another backend, and
/// spin-operator, which removes the value from the Deployment.
pub fn retained<'a>(deployment: Option<&'a Value>, recorded: Option<&'a str>) -> Option<&'a str> {
    let deployed = deployment.and_then(|it| it["spec"]["template"]["metadata"]["annotations"][KEY_VALUE.key].as_str());
    deployed.filter(|value| Scope::parse(value).is_some()).or(recorded)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn deployed(value: Option<&str>) -> Value {
        json!({"spec": {"template": {"metadata": {"annotations": {KEY_VALUE.key: value}}}}})
    }

    #[test]
    fn app_without_a_value_keeps_sharing() {
        for deployment in [None, Some(deployed(None)), Some(deployed(Some("redis://valkey")))] {
            assert_eq!(retained(deployment.as_ref(), None), None);
        }
    }

    #[test]
    fn app_keeps_its_store_unless_both_the_deployment_and_the_record_lose_it() {
        assert_eq!(retained(Some(&deployed(Some("cluster:shop"))), None), Some("cluster:shop"));
        for deployment in [None, Some(deployed(None)), Some(deployed(Some("redis://valkey")))] {
            assert_eq!(retained(deployment.as_ref(), Some("cluster:shop")), Some("cluster:shop"));
        }
    }
}
