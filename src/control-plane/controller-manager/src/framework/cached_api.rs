//! A typed API client that writes responses through to the informer cache.

use std::{fmt::Debug, sync::Arc};

use api_client::{decode_shared, request_object};
use apimachinery::selectors::LabelSelector;
use component_base::SharedClock;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::{
    Client, Resource,
    api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions, PropagationPolicy},
    core::Request,
};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

use super::{Informer, Key, SyncError, adopt_patch, claim, controller_ref, release_patch};

/// API access to one kind under one identity. The next reconcile sees each write without waiting for the watch.
pub struct CachedApi<K> {
    client: Client,
    informer: Informer<K>,
    clock: SharedClock,
}

impl<K> Clone for CachedApi<K> {
    fn clone(&self) -> Self {
        Self { client: self.client.clone(), informer: self.informer.clone(), clock: self.clock.clone() }
    }
}

impl<K> CachedApi<K>
where
    K: Resource<DynamicType = ()> + Clone + Debug + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    /// Creates an API that sends requests with `client` and caches write responses in `informer`.
    pub fn new(client: Client, informer: Informer<K>, clock: SharedClock) -> Self {
        Self { client, informer, clock }
    }

    /// Returns the informer that receives the writes.
    pub fn cache(&self) -> &Informer<K> {
        &self.informer
    }

    /// Reads an object from the API server, bypassing the cache.
    ///
    /// # Errors
    /// Fails if the request fails.
    pub async fn get(&self, key: &Key) -> kube::Result<K> {
        request_object(&self.client, build(self.request_for(&key.namespace).get(&key.name, &Default::default()))?).await
    }

    /// Creates `object` in `namespace` (empty for a cluster-scoped kind).
    ///
    /// # Errors
    /// Fails if the request fails.
    pub async fn create(&self, namespace: &str, object: &K) -> kube::Result<Arc<K>> {
        let body = serde_json::to_vec(object).map_err(kube::Error::SerdeError)?;
        self.write_through(build(self.request_for(namespace).create(&PostParams::default(), body))?).await
    }

    /// Replaces the whole object.
    ///
    /// # Errors
    /// Fails if the request fails, with a conflict if the object has changed since it was read.
    pub async fn replace(&self, object: &K) -> kube::Result<Arc<K>> {
        let key = Key::of(object);
        let body = serde_json::to_vec(object).map_err(kube::Error::SerdeError)?;
        self.write_through(build(self.request_for(&key.namespace).replace(&key.name, &PostParams::default(), body))?)
            .await
    }

    /// Applies a JSON merge patch. `metadata.resourceVersion` and `metadata.uid` in the patch act as preconditions.
    ///
    /// # Errors
    /// Fails if the request fails.
    pub async fn patch(&self, key: &Key, patch: &Value) -> kube::Result<Arc<K>> {
        let request = self.request_for(&key.namespace).patch(&key.name, &PatchParams::default(), &Patch::Merge(patch));
        self.write_through(build(request)?).await
    }

    /// Like [`CachedApi::patch`], but applies a strategic merge patch, which merges lists by key.
    ///
    /// # Errors
    /// Fails if the request fails.
    pub async fn patch_strategic(&self, key: &Key, patch: &Value) -> kube::Result<Arc<K>> {
        let request =
            self.request_for(&key.namespace).patch(&key.name, &PatchParams::default(), &Patch::Strategic(patch));
        self.write_through(build(request)?).await
    }

    /// Applies a JSON merge patch to the `status` subresource. The patch is rooted at the object: `{"status": ...}`.
    ///
    /// # Errors
    /// Fails if the request fails.
    pub async fn patch_status(&self, key: &Key, patch: &Value) -> kube::Result<Arc<K>> {
        let params = PatchParams::default();
        let patch = Patch::Merge(patch);
        let request = self.request_for(&key.namespace).patch_subresource("status", &key.name, &params, &patch);
        self.write_through(build(request)?).await
    }

    /// Replaces the `status` subresource with the status of `object`.
    ///
    /// # Errors
    /// Fails if the request fails, with a conflict if the object has changed since it was read.
    pub async fn replace_status(&self, object: &K) -> kube::Result<Arc<K>> {
        let key = Key::of(object);
        let body = serde_json::to_vec(object).map_err(kube::Error::SerdeError)?;
        let request =
            self.request_for(&key.namespace).replace_subresource("status", &key.name, &PostParams::default(), body);
        self.write_through(build(request)?).await
    }

    /// Deletes `object` with background propagation and a UID precondition.
    ///
    /// # Errors
    /// Fails if the request fails. An object that was already deleted or replaced counts as success.
    pub async fn delete(&self, object: &K) -> kube::Result<()> {
        self.delete_with_policy(object, PropagationPolicy::Background).await
    }

    /// Like [`CachedApi::delete`], with the given propagation policy.
    ///
    /// # Errors
    /// Fails if the request fails. An object that was already deleted or replaced counts as success.
    pub async fn delete_with_policy(&self, object: &K, policy: PropagationPolicy) -> kube::Result<()> {
        let key = Key::of(object);
        let uid = object.meta().uid.clone();
        let preconditions = Preconditions { uid: uid.clone(), resource_version: None };
        let params =
            DeleteParams { propagation_policy: Some(policy), ..DeleteParams::default() }.preconditions(preconditions);
        let request = build(self.request_for(&key.namespace).delete(&key.name, &params))?;
        match self.client.request_text(request).await {
            Err(error) if is_not_found(&error) || is_conflict(&error) => {}
            Err(error) => return Err(error),
            Ok(_) => {}
        }

        self.informer.observe_delete(&key, uid.as_deref().unwrap_or_default(), Time(self.clock.now()));
        Ok(())
    }

    /// Adopts and releases `candidates` according to the owner's selector, and returns the objects it then controls.
    ///
    /// # Errors
    /// Fails if a patch fails, or if the owner has been deleted and would adopt an object.
    pub async fn claim<O>(
        &self,
        owners: &CachedApi<O>,
        owner: &O,
        selector: &LabelSelector,
        candidates: Vec<Arc<K>>,
    ) -> Result<Vec<Arc<K>>, SyncError>
    where
        O: Resource<DynamicType = ()> + Clone + Debug + Serialize + DeserializeOwned + Send + Sync + 'static,
    {
        self.claim_with(owners, owner, selector, candidates, None).await
    }

    /// Like [`CachedApi::claim`], and also adds `finalizer` to adopted objects.
    ///
    /// # Errors
    /// See [`CachedApi::claim`].
    pub async fn claim_with<O>(
        &self,
        owners: &CachedApi<O>,
        owner: &O,
        selector: &LabelSelector,
        candidates: Vec<Arc<K>>,
        finalizer: Option<&str>,
    ) -> Result<Vec<Arc<K>>, SyncError>
    where
        O: Resource<DynamicType = ()> + Clone + Debug + Serialize + DeserializeOwned + Send + Sync + 'static,
    {
        let mut claimed = claim(owner, selector, candidates);
        let uid = owner.meta().uid.clone().unwrap_or_default();
        for object in &claimed.release {
            match self.patch(&Key::of(&**object), &release_patch(&**object, &uid)).await {
                // NotFound or Invalid (UID mismatch) means the object no longer exists, so there is nothing to release.
                Err(error) if !is_not_found(&error) && !is_invalid(&error) => return Err(error.into()),
                _ => {}
            }
        }

        if !claimed.adopt.is_empty() {
            // Re-read the owner before adopting, because the cache may not show its deletion yet.
            let key = Key::of(owner);
            let fresh = owners.get(&key).await?;
            if fresh.meta().uid != owner.meta().uid || fresh.meta().deletion_timestamp.is_some() {
                return Err(SyncError::OwnerDeleted { kind: O::kind(&()).into_owned(), key });
            }
        }

        let controller = controller_ref(owner);
        for object in &claimed.adopt {
            match self.patch(&Key::of(&**object), &adopt_patch(&**object, &controller, finalizer)).await {
                Ok(object) => claimed.owned.push(object),
                Err(error) if is_not_found(&error) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(claimed.owned)
    }

    fn request_for(&self, namespace: &str) -> Request {
        Request::new(K::url_path(&(), (!namespace.is_empty()).then_some(namespace)))
    }

    async fn write_through(&self, request: http::Request<Vec<u8>>) -> kube::Result<Arc<K>> {
        let object = decode_shared::<K>(&self.client.request_text(request).await?).map_err(kube::Error::SerdeError)?;
        self.informer.observe_write(object.clone());
        Ok(object)
    }
}

fn build(request: Result<http::Request<Vec<u8>>, kube::core::request::Error>) -> kube::Result<http::Request<Vec<u8>>> {
    request.map_err(kube::Error::BuildRequest)
}

/// Returns whether the error is 404 Not Found.
pub fn is_not_found(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == 404)
}

/// Discards the response to a write, and treats 404 Not Found as success.
///
/// # Errors
/// Returns any other error.
pub fn ignore_not_found<T>(result: kube::Result<T>) -> kube::Result<()> {
    match result {
        Err(error) if !is_not_found(&error) => Err(error),
        _ => Ok(()),
    }
}

/// Returns whether the error is 409: a Conflict, or AlreadyExists on create.
pub fn is_conflict(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == 409)
}

fn is_invalid(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == 422)
}

/// Returns whether a create was rejected because the namespace is terminating.
pub fn is_terminating_namespace(error: &kube::Error) -> bool {
    let kube::Error::Api(status) = error else { return false };
    let causes = status.details.iter().flat_map(|details| &details.causes);
    causes.into_iter().any(|cause| cause.reason == "NamespaceTerminating")
}

/// Returns the Status message of an API error, or the `Display` form of any other error.
pub fn error_message(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => status.message.clone(),
        other => other.to_string(),
    }
}
