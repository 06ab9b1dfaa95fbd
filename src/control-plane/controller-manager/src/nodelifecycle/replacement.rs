//! Selects the Pods that are replaced before they are evicted.
//!
//! A node that has failed may only be cut off, with its Pods still running. A replacement is therefore an extra replica, which is
//! harmless only if nothing promises at most one instance.

use component_helpers::taints::tolerates;
use k8s_openapi::api::{
    apps::v1::{Deployment, ReplicaSet},
    core::v1::{Pod, PodSpec, Taint, Volume},
};

use super::plan::{NOT_READY, UNREACHABLE};

/// Returns whether `pod`, which belongs to `replica_set` and `deployment`, may run twice.
pub fn is_replaceable(pod: &Pod, replica_set: &ReplicaSet, deployment: &Deployment) -> bool {
    let strategy = deployment.spec.as_ref().and_then(|spec| spec.strategy.as_ref()?.type_.as_deref());
    // The Pod itself also has a node name and the default tolerations.
    let template = replica_set.spec.as_ref().and_then(|spec| spec.template.as_ref()?.spec.as_ref());

    strategy != Some("Recreate") && template.is_some_and(is_movable) && pod.spec.as_ref().is_some_and(is_stateless)
}

fn is_movable(template: &PodSpec) -> bool {
    let is_tolerated = |key: &str, effect: &str| {
        let taint = Taint { key: key.to_owned(), effect: effect.to_owned(), ..Taint::default() };
        template.tolerations.iter().flatten().any(|toleration| tolerates(toleration, &taint))
    };
    let has_toleration =
        [NOT_READY, UNREACHABLE].iter().any(|key| is_tolerated(key, "NoExecute") || is_tolerated(key, "NoSchedule"));

    !has_toleration && template.node_name.as_deref().unwrap_or_default().is_empty()
}

fn is_stateless(spec: &PodSpec) -> bool {
    let is_disposable = |volume: &Volume| {
        volume.config_map.is_some()
            || volume.secret.is_some()
            || volume.projected.is_some()
            || volume.downward_api.is_some()
            || volume.empty_dir.is_some()
            || volume.image.is_some()
    };
    spec.volumes.iter().flatten().all(is_disposable) && spec.resource_claims.as_ref().is_none_or(Vec::is_empty)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn replaceable(strategy: &str, spec: &Value) -> bool {
        is_replaceable(
            &from_value(json!({"spec": spec})).expect("a Pod"),
            &from_value(json!({"spec": {"template": {"spec": spec}}})).expect("a ReplicaSet"),
            &from_value(json!({"spec": {"strategy": {"type": strategy}}})).expect("a Deployment"),
        )
    }

    #[test]
    fn stateless_pod_is_replaceable_unless_its_deployment_recreates() {
        let spec = json!({"volumes": [{"emptyDir": {}}, {"secret": {}}], "tolerations": [{"key": "gpu", "operator": "Exists"}]});
        assert!(replaceable("RollingUpdate", &spec));
        assert!(!replaceable("Recreate", &spec));
    }

    #[test]
    fn pod_with_state_or_explicit_placement_is_not_replaceable() {
        for spec in [
            json!({"volumes": [{"persistentVolumeClaim": {"claimName": "data"}}]}),
            json!({"volumes": [{"hostPath": {"path": "/data"}}]}),
            json!({"volumes": [{"nfs": {"server": "nas", "path": "/"}}]}),
            json!({"resourceClaims": [{"name": "camera"}]}),
            json!({"nodeName": "n1"}),
            json!({"tolerations": [{"operator": "Exists"}]}),
            json!({"tolerations": [{"key": UNREACHABLE, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 600}]}),
        ] {
            assert!(!replaceable("RollingUpdate", &spec), "{spec}");
        }
    }
}
