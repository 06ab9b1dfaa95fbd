//! Lists the VolumeAttributesClasses that a PVC or PV refers to.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};

/// Returns a PVC's desired, current and in-progress target classes.
pub fn classes_of_claim(claim: &PersistentVolumeClaim) -> impl Iterator<Item = &str> {
    let desired = claim.spec.as_ref().and_then(|spec| spec.volume_attributes_class_name.as_deref());
    let status = claim.status.as_ref();
    let current = status.and_then(|status| status.current_volume_attributes_class_name.as_deref());
    let target = status
        .and_then(|status| status.modify_volume_status.as_ref())
        .and_then(|modify| modify.target_volume_attributes_class_name.as_deref());
    [desired, current, target].into_iter().flatten().filter(|name| !name.is_empty())
}

/// Returns a PV's class, if it has one.
pub fn classes_of_volume(volume: &PersistentVolume) -> impl Iterator<Item = &str> {
    let name = volume.spec.as_ref().and_then(|spec| spec.volume_attributes_class_name.as_deref());
    name.into_iter().filter(|name| !name.is_empty())
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn claim_refers_to_desired_current_and_target_class() {
        let claim = from_value(json!({"metadata": {}, "spec": {"volumeAttributesClassName": "fast"}, "status": {
            "currentVolumeAttributesClassName": "slow",
            "modifyVolumeStatus": {"status": "InProgress", "targetVolumeAttributesClassName": "medium"}}}))
        .expect("a claim");
        assert_eq!(classes_of_claim(&claim).collect::<Vec<_>>(), ["fast", "slow", "medium"]);
        assert_eq!(classes_of_claim(&PersistentVolumeClaim::default()).count(), 0);
        let volume = from_value(json!({"metadata": {}, "spec": {"volumeAttributesClassName": ""}})).expect("a volume");
        assert_eq!(classes_of_volume(&volume).count(), 0);
    }
}
