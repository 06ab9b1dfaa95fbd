//! Creates the PVCs of a StatefulSet's Pods and sets their owners according to the retention policy.

use k8s_openapi::api::{
    apps::v1::StatefulSet,
    core::v1::{PersistentVolumeClaim, Pod},
};

use super::identity;
use crate::framework::{CachedApi, Key, Recorder, SyncError, error_message, is_conflict};

/// API operations on a StatefulSet's PVCs.
pub struct Claims {
    /// The PVC API and cache.
    pub claims: CachedApi<PersistentVolumeClaim>,
    /// Records events on the StatefulSet.
    pub recorder: Recorder,
}

impl Claims {
    /// Returns whether a PVC of this ordinal is still owned by an earlier Pod, in which case the new Pod must wait.
    pub fn are_stale(&self, set: &StatefulSet, ordinal: i32, pod_uid: Option<&str>) -> bool {
        let pod_name = identity::pod_name(set, ordinal);
        let claims = identity::claims(set, ordinal);
        let existing = claims.iter().filter_map(|(_, claim)| self.claims.cache().get(&Key::of(claim)));
        existing.into_iter().any(|claim| identity::is_stale(&claim, &pod_name, pod_uid))
    }

    /// Creates the missing PVCs of an ordinal.
    pub async fn create_missing(&self, set: &StatefulSet, ordinal: i32) -> Result<(), SyncError> {
        let (pod_name, set_name) = (identity::pod_name(set, ordinal), identity::name(set));
        for (_, claim) in identity::claims(set, ordinal) {
            let key = Key::of(&claim);
            match self.claims.cache().get(&key) {
                Some(existing) if existing.metadata.deletion_timestamp.is_some() => {
                    return Err(SyncError::Other(format!("pvc {} is being deleted", key.name)));
                }
                Some(_) => continue,
                None => {}
            }

            match self.claims.create(&key.namespace, &claim).await {
                Ok(_) => {
                    let message = format!("Create Claim {} Pod {pod_name} in StatefulSet {set_name} success", key.name);
                    self.recorder.normal(set, "SuccessfulCreate", message);
                }
                Err(error) if is_conflict(&error) => {}
                Err(error) => {
                    let message = format!(
                        "Create Claim {} for Pod {pod_name} in StatefulSet {set_name} failed error: {}",
                        key.name,
                        error_message(&error)
                    );
                    self.recorder.warning(set, "FailedCreate", message);
                    return Err(error.into());
                }
            }
        }

        Ok(())
    }

    /// Updates the owner references of a Pod's PVCs to match the retention policy.
    pub async fn update_owners(&self, set: &StatefulSet, ordinal: i32, pod: &Pod) -> Result<(), SyncError> {
        let policy = identity::claim_owners(set, ordinal);
        for (_, claim) in identity::claims(set, ordinal) {
            let Some(existing) = self.claims.cache().get(&Key::of(&claim)) else { continue };
            if let Some(owners) = identity::desired_owners(&existing, set, pod, policy) {
                let mut owned = PersistentVolumeClaim::clone(&existing);
                owned.metadata.owner_references = Some(owners);
                self.claims.replace(&owned).await?;
            }
        }
        Ok(())
    }
}
