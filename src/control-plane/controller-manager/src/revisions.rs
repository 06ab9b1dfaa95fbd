//! API operations on ControllerRevisions. The pure helpers are in [`crate::history`].

use std::{fmt::Debug, sync::Arc};

use k8s_openapi::{
    api::{apps::v1::ControllerRevision, core::v1::PodTemplateSpec},
    apimachinery::pkg::{apis::meta::v1::ObjectMeta, runtime::RawExtension},
};
use kube::Resource;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::json;

use crate::{
    framework::{CachedApi, Key, SyncError, claim, controller_ref, is_conflict, labels_of},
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

/// Creates a revision of `owner`, or returns the existing one if it stores the same template. Returns `None` on a hash
/// collision. `hash` becomes the suffix of the name and the value of the label `hash_label`.
///
/// # Errors
/// Fails if an API request fails.
pub async fn create<O: Resource<DynamicType = ()>>(
    revisions: &CachedApi<ControllerRevision>,
    owner: &O,
    template: &PodTemplateSpec,
    hash_label: &str,
    hash: &str,
    number: i64,
) -> Result<Option<ControllerRevision>, SyncError> {
    let meta = owner.meta();
    let mut labels = template.metadata.as_ref().and_then(|meta| meta.labels.clone()).unwrap_or_default();
    labels.insert(hash_label.to_owned(), hash.to_owned());
    let revision = ControllerRevision {
        metadata: ObjectMeta {
            name: Some(format!("{}-{hash}", meta.name.as_deref().unwrap_or_default())),
            namespace: meta.namespace.clone(),
            labels: Some(labels),
            annotations: meta.annotations.clone(),
            owner_references: Some(vec![controller_ref(owner)]),
            ..ObjectMeta::default()
        },
        data: Some(RawExtension(history::data_of(template))),
        revision: number,
    };

    let key = Key::of(&revision);
    match revisions.create(&key.namespace, &revision).await {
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
