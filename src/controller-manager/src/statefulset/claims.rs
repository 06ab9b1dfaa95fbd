//! Creates the PVCs of a StatefulSet's Pods and applies the retention policy to them.
//!
//! With `whenScaled: Delete`, a Pod that is scaled down becomes the owner of its PVCs. An ordinal that has no Pod at that
//! moment leaves no owner, so the controller deletes its PVCs itself. [`identity::DELETE_WHEN_SCALED`] distinguishes them
//! from PVCs that were retained under an earlier policy or created in advance.

use std::sync::Arc;

use k8s_openapi::api::{
    apps::v1::StatefulSet,
    core::v1::{PersistentVolumeClaim, Pod},
};

use super::identity;
use crate::{
    framework::{CachedApi, Informer, Key, Recorder, SyncError, controller_of, error_message, is_conflict},
    pods,
};

/// The index of PVCs by [`identity::marked_by`].
pub const BY_SCALED_SET: &str = "delete-when-scaled";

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

    /// Updates the owner references and the mark of a Pod's PVCs to match the retention policy.
    pub async fn update_owners(&self, set: &StatefulSet, ordinal: i32, pod: &Pod) -> Result<(), SyncError> {
        let policy = identity::claim_owners(set, ordinal);
        for (_, claim) in identity::claims(set, ordinal) {
            let Some(existing) = self.claims.cache().get(&Key::of(&claim)) else { continue };
            let mut desired = PersistentVolumeClaim::clone(&existing);
            identity::mark(&mut desired, set);
            if let Some(owners) = identity::desired_owners(&existing, set, pod, policy) {
                desired.metadata.owner_references = Some(owners);
            }

            if desired.metadata != existing.metadata {
                self.claims.replace(&desired).await?;
            }
        }
        Ok(())
    }

    /// Applies the retention policy to all ordinals at once. A Pod that waits for its turn in an ordered scale-down may be
    /// deleted by others first. `all_pods` includes the Pods that the StatefulSet does not control.
    pub async fn apply_retention_policy(
        &self,
        set: &StatefulSet,
        controlled: &[Arc<Pod>],
        all_pods: &Informer<Pod>,
    ) -> Result<(), SyncError> {
        if set.metadata.deletion_timestamp.is_some() {
            return Ok(());
        }

        let ordinals = identity::ordinals(set);
        for pod in controlled {
            let Some(ordinal) = identity::ordinal(set, pod) else { continue };
            // After a scale-up, the PVCs of a Pod that is still terminating are deleted with it.
            if !pods::is_deleting(pod) || !ordinals.contains(&ordinal) {
                self.update_owners(set, ordinal, pod).await?;
            }
        }

        let namespace = set.metadata.namespace.as_deref().unwrap_or_default();
        for claim in self.claims.cache().by_index(BY_SCALED_SET, set.metadata.uid.as_deref().unwrap_or_default()) {
            let is_live =
                claim.metadata.deletion_timestamp.is_none() && claim.metadata.namespace == set.metadata.namespace;
            let Some(ordinal) = identity::claim_ordinal(set, &claim).filter(|_| is_live) else { continue };
            let has_pod = || all_pods.get(&Key::new(namespace, identity::pod_name(set, ordinal).as_str())).is_some();
            let has_other_controller =
                controller_of(&*claim).is_some_and(|owner| Some(&owner.uid) != set.metadata.uid.as_ref());

            if !identity::deletes_when_scaled(set) {
                let mut retained = PersistentVolumeClaim::clone(&claim);
                identity::mark(&mut retained, set);
                self.claims.replace(&retained).await?;
            } else if !ordinals.contains(&ordinal) && !has_pod() && !has_other_controller {
                self.claims.delete(&*claim).await?;
            }
        }
        Ok(())
    }
}
