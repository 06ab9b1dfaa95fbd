//! The ResourceClaim controller for dynamic resource allocation (DRA). Creates Pods' claims from templates and
//! deallocates unused claims.

pub mod plan;

use std::sync::Arc;

use k8s_openapi::api::{
    core::v1::Pod,
    resource::v1::{ResourceClaim, ResourceClaimConsumerReference, ResourceClaimTemplate},
};
use kube::ResourceExt;
use serde_json::json;

use self::plan::{ResolvedClaim, Step};
use crate::{
    framework::{
        CachedApi, Change, Context, Informer, Key, Outcome, Queue, Recorder, SyncError, controller_of, error_message,
        ignore_not_found, is_conflict, is_not_found, spawn_workers,
    },
    pods,
};

const NAME: &str = "resource-claim-controller";
/// The event source.
const COMPONENT: &str = "resource_claim";
/// Indexes of Pods by the `namespace/name` of their claims and claim templates.
const BY_CLAIM: &str = "resource-claim";
const BY_TEMPLATE: &str = "resource-claim-template";

/// The reason that no ResourceClaim was generated. Events quote it, so the messages match upstream.
#[derive(Debug, thiserror::Error)]
enum GenerateError {
    #[error("resource claim template {0:?}: resourceclaimtemplate.resource.k8s.io {0:?} not found")]
    TemplateNotFound(String),
    #[error("create ResourceClaim : {}", error_message(.0))]
    Create(#[source] kube::Error),
}

struct Controller {
    pods: CachedApi<Pod>,
    claims: CachedApi<ResourceClaim>,
    templates: Informer<ResourceClaimTemplate>,
    recorder: Recorder,
}

/// Starts the ResourceClaim controller.
pub fn start(context: &Context) {
    let (client, recorder) = context.client_and_recorder_as(NAME, COMPONENT);
    let pods = context.informers.of::<Pod>();
    let claims = context.informers.of::<ResourceClaim>();
    let templates = context.informers.of::<ResourceClaimTemplate>();
    let path = |pod: &Pod, name: &str| format!("{}/{name}", pod.namespace().unwrap_or_default());
    pods.add_index(BY_CLAIM, move |pod| claim_names(pod).map(|name| path(pod, &name)).collect());
    pods.add_index(BY_TEMPLATE, move |pod| {
        let names = plan::claims(pod).iter().filter_map(|claim| claim.resource_claim_template_name.as_deref());
        names.map(|name| path(pod, name)).collect()
    });

    let pod_queue = Queue::new(context.clock.clone());
    let claim_queue = Queue::new(context.clock.clone());
    let pod_changed = pod_queue.clone();
    let claim_used = claim_queue.clone();
    pods.on_change(move |Change { old, new }| {
        let Some(pod) = new.as_ref().or(old.as_ref()).filter(|pod| uses_claims(pod)) else { return };
        if new.is_some() {
            pod_changed.add(Key::of(&**pod));
        }
        if new.as_ref().is_none_or(|new| plan::is_done(new)) {
            let namespace = pod.namespace().unwrap_or_default();
            claim_names(pod).for_each(|name| claim_used.add(Key::new(namespace.as_str(), name)));
        }
    });

    let claim_changed = claim_queue.clone();
    let dependent_pods = pod_queue.clone();
    let pod_cache = pods.clone();
    claims.on_change(move |change| {
        let key = Key::of(&**change.object());
        pod_cache.by_index(BY_CLAIM, &key.to_string()).iter().for_each(|pod| dependent_pods.add(Key::of(&**pod)));
        if let Some(pod) = controller_of(&**change.object()).filter(|_| change.new.is_none()) {
            dependent_pods.add(Key::new(key.namespace.clone(), pod.name.as_str()));
        }
        claim_changed.add(key);
    });

    let dependent_pods = pod_queue.clone();
    let pod_cache = pods.clone();
    templates.on_change(move |change| {
        let key = Key::of(&**change.object());
        pod_cache.by_index(BY_TEMPLATE, &key.to_string()).iter().for_each(|pod| dependent_pods.add(Key::of(&**pod)));
    });

    let controller = Arc::new(Controller {
        pods: CachedApi::new(client.clone(), pods, context.clock.clone()),
        claims: CachedApi::new(client, claims, context.clock.clone()),
        templates,
        recorder,
    });
    let pod_controller = controller.clone();
    let claim_controller = controller;
    spawn_workers(context, NAME, 2, &pod_queue, move |key| {
        let controller = pod_controller.clone();
        async move { controller.sync_pod(&key).await }
    });

    spawn_workers(context, NAME, 2, &claim_queue, move |key| {
        let controller = claim_controller.clone();
        async move { controller.sync_claim(&key).await }
    });
}

/// Returns the names of a Pod's ResourceClaims that its spec or status records.
pub fn claim_names(pod: &Pod) -> impl Iterator<Item = String> {
    let requested = plan::claims(pod).iter().filter_map(|claim| match plan::find(pod, claim, [])? {
        ResolvedClaim::Named(name) => name,
        ResolvedClaim::FromTemplate(_) => None,
    });
    requested.chain(extended_resource_claim(pod).cloned())
}

/// Returns whether a Pod requests ResourceClaims, or has one for its extended resources.
pub fn uses_claims(pod: &Pod) -> bool {
    !plan::claims(pod).is_empty() || extended_resource_claim(pod).is_some()
}

/// Returns the name of the claim that the scheduler generated for a Pod's extended resources.
fn extended_resource_claim(pod: &Pod) -> Option<&String> {
    Some(&pod.status.as_ref()?.extended_resource_claim_status.as_ref()?.resource_claim_name)
}

impl Controller {
    /// Creates a Pod's claims from their templates, records them in its status and reserves them if the Pod is bound.
    async fn sync_pod(&self, key: &Key) -> Result<Outcome, SyncError> {
        let Some(pod) = self.pods.cache().get(key) else { return Ok(Outcome::Done) };
        if pods::is_deleting(&pod) || plan::is_done(&pod) {
            return Ok(Outcome::Done);
        }

        let mut resolved = Vec::new();
        for claim in plan::claims(&pod) {
            let owned = self.claims.cache().controlled_by(pod.metadata.uid.as_deref().unwrap_or_default());
            let name = match plan::find(&pod, claim, owned.iter().map(|owned| &**owned)) {
                None => continue,
                Some(ResolvedClaim::Named(name)) => name,
                Some(ResolvedClaim::FromTemplate(template)) => {
                    let created = self.generate(&pod, key, claim, &template).await;
                    if let Err(error) = &created {
                        let message = format!("PodResourceClaim {}: {error}", claim.name);
                        self.recorder.warning(&*pod, "FailedResourceClaimCreation", message);
                    }
                    created?.metadata.name.clone()
                }
            };
            if claim.resource_claim_template_name.is_some() {
                resolved.push((claim.name.clone(), name));
            }
        }

        if let Some(statuses) = plan::statuses(&pod, &resolved) {
            let meta = json!({"uid": pod.metadata.uid, "resourceVersion": pod.metadata.resource_version});
            let patch = json!({"metadata": meta, "status": {"resourceClaimStatuses": statuses}});
            match self.pods.patch_status(key, &patch).await {
                Err(error) if is_not_found(&error) => return Ok(Outcome::Done),
                Err(error) => return Err(error.into()),
                Ok(_) => {}
            }
        }

        if !pods::node_name(&pod).is_empty() {
            for name in claim_names(&pod) {
                self.reserve(&pod, &Key::new(key.namespace.clone(), name)).await?;
            }
        }
        Ok(Outcome::Done)
    }

    async fn generate(
        &self,
        pod: &Pod,
        key: &Key,
        claim: &k8s_openapi::api::core::v1::PodResourceClaim,
        template: &str,
    ) -> Result<Arc<ResourceClaim>, SyncError> {
        let found = self.templates.get(&Key::new(key.namespace.clone(), template));
        let template =
            found.ok_or_else(|| SyncError::controller(GenerateError::TemplateNotFound(template.to_owned())))?;
        let created = self.claims.create(&key.namespace, &plan::generate(pod, claim, &template)).await;
        created.map_err(|error| match error {
            error if is_conflict(&error) => error.into(),
            error => SyncError::controller(GenerateError::Create(error)),
        })
    }

    /// Reserves an allocated claim for a Pod that was bound without the scheduler.
    async fn reserve(&self, pod: &Pod, key: &Key) -> Result<(), SyncError> {
        let Some(claim) = self.claims.cache().get(key) else { return Ok(()) };
        let Some(status) = plan::reserve(&claim, pod) else { return Ok(()) };
        self.write(&ResourceClaim { status: Some(status), ..ResourceClaim::clone(&claim) }).await
    }

    /// Removes stale reservations, and deallocates or deletes the claim once it is unused.
    async fn sync_claim(&self, key: &Key) -> Result<Outcome, SyncError> {
        let Some(claim) = self.claims.cache().get(key) else { return Ok(Outcome::Done) };
        let mut stale = Vec::new();
        for entry in claim.status.iter().flat_map(|status| status.reserved_for.iter().flatten()) {
            if !self.uses(key, entry).await? {
                stale.push(entry.uid.clone());
            }
        }

        let needed = match controller_of(&*claim).filter(|_| plan::owner_uid(&claim).is_some()) {
            Some(owner) => {
                self.is_pod_active(&Key::new(key.namespace.clone(), owner.name.as_str()), &owner.uid).await?
            }
            None => true,
        };

        match plan::plan(&claim, |entry| !stale.contains(&entry.uid), needed) {
            Step::Keep => {}
            Step::Status(status) => {
                self.write(&ResourceClaim { status: Some(*status), ..ResourceClaim::clone(&claim) }).await?;
            }
            Step::RemoveFinalizer => {
                let remaining: Vec<_> = claim.finalizers().iter().filter(|entry| *entry != plan::FINALIZER).collect();
                let meta = json!({"resourceVersion": claim.metadata.resource_version, "finalizers": remaining});
                ignore_not_found(self.claims.patch(key, &json!({"metadata": meta})).await)?;
            }
            Step::Delete => self.claims.delete(&*claim).await?,
        }

        Ok(Outcome::Done)
    }

    /// Returns whether a consumer still uses the claim. Consumers other than Pods are assumed to.
    async fn uses(&self, key: &Key, entry: &ResourceClaimConsumerReference) -> Result<bool, SyncError> {
        if entry.resource != "pods" || entry.api_group.as_deref().is_some_and(|group| !group.is_empty()) {
            return Ok(true);
        }
        self.is_pod_active(&Key::new(key.namespace.clone(), entry.name.as_str()), &entry.uid).await
    }

    /// Returns whether a Pod exists and is not done. A cache miss is confirmed with the API server.
    async fn is_pod_active(&self, key: &Key, uid: &str) -> Result<bool, SyncError> {
        let has_uid = |pod: &Pod| pod.metadata.uid.as_deref() == Some(uid);
        if let Some(pod) = self.pods.cache().get(key).filter(|pod| has_uid(pod)) {
            return Ok(!plan::is_done(&pod));
        }
        match self.pods.get(key).await {
            Ok(pod) => Ok(has_uid(&pod) && !plan::is_done(&pod)),
            Err(error) if is_not_found(&error) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    async fn write(&self, claim: &ResourceClaim) -> Result<(), SyncError> {
        Ok(ignore_not_found(self.claims.replace_status(claim).await)?)
    }
}
