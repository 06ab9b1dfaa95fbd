//! Determines which Pods use a PVC.

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, Volume};

use crate::{framework::controller_of, pods};

/// Returns the name of the PVC behind a `persistentVolumeClaim` or generic ephemeral volume.
pub fn claim_name(pod: &Pod, volume: &Volume) -> Option<String> {
    if let Some(claim) = &volume.persistent_volume_claim {
        return Some(claim.claim_name.clone());
    }
    volume.ephemeral.as_ref().map(|_| format!("{}-{}", pod.metadata.name.as_deref().unwrap_or_default(), volume.name))
}

/// Returns the names of all PVCs that a Pod refers to.
pub fn claim_names(pod: &Pod) -> impl Iterator<Item = String> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.filter_map(|volume| claim_name(pod, volume))
}

/// Returns whether the Pod's containers have stopped and only finalizers keep the object.
pub fn is_shut_down(pod: &Pod) -> bool {
    pods::is_deleting(pod) && pod.metadata.deletion_grace_period_seconds == Some(0)
}

/// Returns whether a scheduled Pod uses the PVC.
///
/// An ephemeral volume counts only if the Pod owns the PVC and has not shut down. Otherwise foreground deletion of the
/// Pod, which waits for the PVC, would deadlock.
pub fn uses(pod: &Pod, claim: &PersistentVolumeClaim) -> bool {
    let owned = controller_of(claim).is_some_and(|owner| Some(&owner.uid) == pod.metadata.uid.as_ref());
    let name = claim.metadata.name.as_deref().unwrap_or_default();
    let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let referenced = volumes.any(|volume| {
        claim_name(pod, volume).is_some_and(|candidate| candidate == name)
            && (volume.ephemeral.is_none() || owned && !is_shut_down(pod))
    });
    referenced && !pods::node_name(pod).is_empty()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_scheduled_pods_use_claims() {
        let pod = |node: &str| -> Pod {
            serde_json::from_value(json!({"metadata": {"name": "p", "uid": "1"}, "spec": {"nodeName": node, "containers": [], "volumes": [
                {"name": "a", "persistentVolumeClaim": {"claimName": "c"}}, {"name": "e", "ephemeral": {}}, {"name": "x", "emptyDir": {}}]}}))
            .expect("a pod")
        };

        let claim = |name: &str, owner: &str| -> PersistentVolumeClaim {
            let owner = json!([{"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": owner, "controller": true}]);
            serde_json::from_value(json!({"metadata": {"name": name, "ownerReferences": owner}})).expect("a claim")
        };
        assert_eq!(claim_names(&pod("n")).collect::<Vec<_>>(), ["c", "p-e"]);
        assert!(uses(&pod("n"), &claim("c", "2")));
        assert!(!uses(&pod(""), &claim("c", "2")));
        assert!(uses(&pod("n"), &claim("p-e", "1")));
        assert!(!uses(&pod("n"), &claim("p-e", "2")));
    }
}
