//! API operations on ControllerRevisions. The pure helpers are in [`crate::history`].

use std::{fmt::Debug, sync::Arc};

use k8s_openapi::api::{apps::v1::ControllerRevision, core::v1::PodTemplateSpec};
use kube::Resource;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::json;

use crate::{
    framework::{CachedApi, Key, SyncError, claim, is_conflict, labels_of},
    history,
};
use apimachinery::selectors::LabelSelector;

/// Adopts matching orphaned revisions and returns all revisions that `owner` controls, oldest first.
///
/// # Errors
/// Fails if an adoption fails.
pub async fn claim_all<O>(
    revisions: &CachedApi<ControllerRevision>,
    owners: &CachedApi<O>,
    owner: &O,
    selector: &LabelSelector,
) -> Result<Vec<Arc<ControllerRevision>>, SyncError>
where
    O: Resource<DynamicType = ()> + Clone + Debug + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    let meta = owner.meta();
    let candidates = revisions
        .cache()
        .claimable(meta.namespace.as_deref().unwrap_or_default(), meta.uid.as_deref().unwrap_or_default());

    // Filter by selector first, so that revisions are never released.
    let candidates = candidates.into_iter().filter(|revision| selector.matches(labels_of(&**revision))).collect();
    let mut owned = if claim(owner, selector, Vec::clone(&candidates)).adopt.is_empty() {
        candidates.into_iter().filter(|revision| crate::framework::controller_of(&**revision).is_some()).collect()
    } else {
        revisions.claim(owners, owner, selector, candidates).await?
    };
    history::sort(&mut owned);
    Ok(owned)
}

/// Creates a revision, or returns the existing one if it stores the same template. Returns `None` on a hash collision.
///
/// # Errors
/// Fails if an API request fails.
pub async fn create(
    revisions: &CachedApi<ControllerRevision>,
    revision: &ControllerRevision,
    template: &PodTemplateSpec,
) -> Result<Option<ControllerRevision>, SyncError> {
    let key = Key::of(revision);
    match revisions.create(&key.namespace, revision).await {
        Ok(created) => Ok(Some(Arc::unwrap_or_clone(created))),
        Err(error) if is_conflict(&error) => {
            let existing = revisions.get(&key).await?;
            revisions.cache().observe_write(existing.clone());
            Ok(history::has_template(&existing, template).then_some(existing))
        }
        Err(error) => Err(error.into()),
    }
}

/// Sets a revision's number.
///
/// # Errors
/// Fails if the patch fails.
pub async fn renumber(
    revisions: &CachedApi<ControllerRevision>,
    revision: &ControllerRevision,
    number: i64,
) -> Result<ControllerRevision, SyncError> {
    Ok(Arc::unwrap_or_clone(revisions.patch(&Key::of(revision), &json!({"revision": number})).await?))
}
