//! The PreBind step of DRA: writes allocations and reservations to a Pod's ResourceClaims, creates the claim for its
//! extended resources, and waits for the binding conditions of its devices.

use std::{pin::pin, sync::Arc, time::Duration};

use api_client::{Delta, Reflector};
use apimachinery::quota_devices::EXTENDED_CLAIM_ANNOTATION;
use component_base::SharedClock;
use event_recorder::{Recorder, Severity, object_reference};
use futures::{StreamExt, future::try_join_all};
use k8s_openapi::{
    api::{
        core::v1::Pod,
        resource::v1::{AllocationResult, ResourceClaim, ResourceClaimConsumerReference},
    },
    apimachinery::pkg::apis::meta::v1::Time,
};
use kube::{
    Api, Client, Resource, ResourceExt,
    api::{DeleteParams, GetParams, Patch, PatchParams, PostParams},
    core::Request,
    runtime::watcher,
};
use serde_json::json;
use tokio::sync::Semaphore;

use crate::{
    plugins::dynamic_resources::{
        ClaimSource, ExtendedClaim, Release, Reservation, allocation,
        binding_conditions::{Readiness, readiness},
        is_generated_for, is_reserved,
    },
    pod::PodInfo,
};

/// Protects a claim from deletion while it is allocated.
const FINALIZER: &str = "resource.kubernetes.io/delete-protection";
/// Maximum attempts when an update conflicts with another writer.
const MAX_ATTEMPTS: usize = 5;
/// How long after its allocation a claim may wait for its binding conditions: kube-scheduler's default `bindingTimeout`.
const BINDING_TIMEOUT: Duration = Duration::from_secs(600);

/// The reason that a Pod's claims could not be prepared. The Pod's condition quotes it, so the messages match upstream.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{}", message(.0))]
    Api(#[from] kube::Error),
    #[error("create claim for extended resources {0}: {reason}", reason = message(.1))]
    Create(String, #[source] kube::Error),
    #[error("claim {0} got deleted in the meantime")]
    Deleted(String),
    #[error("claim {0} got allocated or deallocated elsewhere in the meantime")]
    Reallocated(String),
    #[error("device binding failed: claim={claim}, reason={reason}, message={message:?}")]
    BindingFailed { claim: String, reason: String, message: String },
    #[error("device binding timeout: claim={claim}")]
    BindingTimeout { claim: String },
}

fn message(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => status.message.clone(),
        other => other.to_string(),
    }
}

/// Writes the scheduler's decisions to ResourceClaims.
pub struct ClaimBinder {
    /// The scheduler's API client.
    pub client: Client,
    /// The scheduler's event recorder.
    pub recorder: Recorder,
    /// The clock for `allocationTimestamp`.
    pub clock: SharedClock,
    /// Limits concurrent requests. A Pod that waits for binding conditions holds no permit.
    pub permits: Arc<Semaphore>,
}

impl ClaimBinder {
    /// Prepares the claims of a Pod, which can be bound to `node` afterwards.
    ///
    /// # Errors
    /// Fails if an API request fails, a claim changed concurrently, or a device did not become ready. The claim of such
    /// a device is deallocated, and a generated claim is deleted, so that the next attempt can choose other devices.
    pub async fn pre_bind(&self, pod: &PodInfo, node: &str, reservations: &[Reservation]) -> Result<(), Error> {
        let Err(error) = self.try_pre_bind(pod, node, reservations).await else {
            return Ok(());
        };
        if let Error::BindingFailed { claim, .. } | Error::BindingTimeout { claim } = &error {
            self.release(pod, &Release::Deallocate(claim.clone())).await;
        }
        self.delete_generated(pod, reservations).await;
        Err(error)
    }

    async fn try_pre_bind(&self, pod: &PodInfo, node: &str, reservations: &[Reservation]) -> Result<(), Error> {
        let mut claims = Vec::new();
        for reservation in reservations {
            let _permit = self.permits.acquire().await;
            claims.push(self.reserve(pod, reservation).await?);
        }

        claims.retain(|claim| readiness(claim) != Readiness::Ready);
        if !claims.is_empty() {
            let note = format!("waiting for binding conditions for device on node {node}");
            let reference = object_reference(&*pod.pod);
            self.recorder.record_action(reference, Severity::Normal, "BindingConditionsPending", "Scheduling", note);
            try_join_all(claims.iter().map(|claim| self.wait_until_ready(pod, claim))).await?;
        }

        // This comes last because it cannot be undone.
        for Reservation { claim, source, .. } in reservations {
            if let ClaimSource::Generated(ExtendedClaim { mappings, .. }) = source {
                let status = json!({"resourceClaimName": claim, "requestMappings": mappings});
                let patch = json!({"metadata": {"uid": pod.uid}, "status": {"extendedResourceClaimStatus": status}});
                let _permit = self.permits.acquire().await;
                self.pods(pod).patch_status(&pod.name, &PatchParams::default(), &Patch::Merge(patch)).await?;
            }
        }
        Ok(())
    }

    /// Creates and allocates the claim if needed, and reserves it for `pod`.
    async fn reserve(&self, pod: &PodInfo, reservation: &Reservation) -> Result<ResourceClaim, Error> {
        let api = ClaimApi::new(&self.client, &pod.namespace);
        let uid = match &reservation.source {
            ClaimSource::Allocated(uid) | ClaimSource::Pending(uid) => uid.clone(),
            ClaimSource::Generated(generated) => {
                let created = api.create(pod, &reservation.claim, generated).await;
                let created = created.map_err(|error| Error::Create(key(pod, &reservation.claim), error))?;
                created.uid().unwrap_or_default()
            }
        };
        retry_conflicts(|| self.try_to_reserve(&api, pod, reservation, &uid)).await
    }

    async fn try_to_reserve(
        &self,
        api: &ClaimApi<'_>,
        pod: &PodInfo,
        reservation: &Reservation,
        uid: &str,
    ) -> Result<ResourceClaim, Error> {
        let mut claim = api.get(&reservation.claim).await?;
        if claim.metadata.uid.as_deref() != Some(uid) || claim.metadata.deletion_timestamp.is_some() {
            return Err(Error::Deleted(key(pod, &reservation.claim)));
        }

        let expected = matches!(reservation.source, ClaimSource::Allocated(_)).then_some(&reservation.allocation);
        if allocation(&claim) != expected {
            return Err(Error::Reallocated(key(pod, &reservation.claim)));
        }
        if is_reserved(&claim, pod) {
            return Ok(claim);
        }

        if expected.is_none() && !claim.finalizers().iter().any(|finalizer| finalizer == FINALIZER) {
            claim.finalizers_mut().push(FINALIZER.to_owned());
            claim = api.replace(&reservation.claim, &claim).await?;
        }

        let status = claim.status.get_or_insert_default();
        status.allocation.get_or_insert_with(|| AllocationResult {
            allocation_timestamp: Some(Time(self.clock.now())),
            ..reservation.allocation.clone()
        });
        status.reserved_for.get_or_insert_default().push(ResourceClaimConsumerReference {
            api_group: None,
            resource: "pods".to_owned(),
            name: pod.name.clone(),
            uid: pod.uid.clone(),
        });
        Ok(api.replace_status(&reservation.claim, &claim).await?)
    }

    /// Watches a reserved claim until its binding conditions are met. Deleting the Pod also ends the wait, because the
    /// ResourceClaim controller then removes the reservation.
    async fn wait_until_ready(&self, pod: &PodInfo, reserved: &ResourceClaim) -> Result<(), Error> {
        let name = reserved.name_any();
        let api = Api::<ResourceClaim>::namespaced(self.client.clone(), &pod.namespace);
        let events = api_client::watcher(api, watcher::Config::default().fields(&format!("metadata.name={name}")));
        let wait = async {
            let mut deltas = pin!(Reflector::from_events::<ResourceClaim, _>(events, Some).into_stream());
            loop {
                let claim: Option<Arc<ResourceClaim>> = match deltas.next().await {
                    Some(Delta::Replace(claims)) => claims.into_values().next(),
                    Some(Delta::Apply(_, claim)) => Some(claim),
                    Some(Delta::Delete(..)) | None => None,
                };
                let claim = claim.ok_or_else(|| Error::Deleted(key(pod, &name)))?;
                if !is_reserved(&claim, pod) || allocation(&claim) != allocation(reserved) {
                    return Err(Error::Reallocated(key(pod, &name)));
                }

                match readiness(&claim) {
                    Readiness::Ready => return Ok(()),
                    Readiness::Pending => {}
                    Readiness::Failed(condition) => {
                        let reason = condition.reason.clone();
                        let message = condition.message.clone();
                        return Err(Error::BindingFailed { claim: name.clone(), reason, message });
                    }
                }
            }
        };

        // The previous leader may have allocated the claim.
        let allocated = allocation(reserved).and_then(|allocation| allocation.allocation_timestamp.as_ref());
        let elapsed = allocated.and_then(|time| Duration::try_from(self.clock.now().duration_since(time.0)).ok());
        let result = tokio::time::timeout(BINDING_TIMEOUT.saturating_sub(elapsed.unwrap_or_default()), wait).await;
        result.unwrap_or_else(|_| Err(Error::BindingTimeout { claim: name.clone() }))
    }

    /// Deletes the claim that was generated for a Pod that could not be bound, if there is one.
    pub async fn delete_generated(&self, pod: &PodInfo, reservations: &[Reservation]) {
        for reservation in reservations {
            if matches!(reservation.source, ClaimSource::Generated(_)) {
                self.release(pod, &Release::Delete(reservation.claim.clone())).await;
            }
        }
    }

    /// Releases a claim of `pod`, unless the Pod is bound. A failure is only logged: a later cycle repeats the release.
    pub async fn release(&self, pod: &PodInfo, release: &Release) {
        match retry_conflicts(|| self.try_to_release(pod, release)).await {
            Err(error) if !has_code(&error, 404) => {
                tracing::warn!(pod = %pod.key(), ?release, %error, "failed to release the claim");
            }
            _ => {}
        }
    }

    async fn try_to_release(&self, pod: &PodInfo, release: &Release) -> Result<(), Error> {
        // A binding may have succeeded although its response was lost.
        let current = self.pods(pod).get(&pod.name).await?;
        if current.spec.is_some_and(|spec| spec.node_name.is_some_and(|node| !node.is_empty())) {
            return Ok(());
        }

        let api = ClaimApi::new(&self.client, &pod.namespace);
        let (Release::Deallocate(name) | Release::Delete(name)) = release;
        let mut claim = api.get(name).await?;
        let deletes = matches!(release, Release::Delete(_));
        if deletes && !is_generated_for(&claim, pod) {
            return Ok(());
        }

        let status = claim.status.get_or_insert_default();
        let consumers = status.reserved_for.get_or_insert_default();
        consumers.retain(|consumer| consumer.uid != pod.uid);
        if consumers.is_empty() {
            status.reserved_for = None;
            status.allocation = None;
            status.devices = None;
        }
        api.replace_status(name, &claim).await?;

        // The ResourceClaim controller removes the finalizer of a deallocated claim.
        if deletes {
            api.delete(name).await?;
        }
        Ok(())
    }

    fn pods(&self, pod: &PodInfo) -> Api<Pod> {
        Api::namespaced(self.client.clone(), &pod.namespace)
    }
}

/// Like `Api<ResourceClaim>`, which cannot decode a device condition without a transition time.
struct ClaimApi<'a> {
    client: &'a Client,
    url: Request,
}

impl<'a> ClaimApi<'a> {
    fn new(client: &'a Client, namespace: &str) -> Self {
        Self { client, url: Request::new(ResourceClaim::url_path(&(), Some(namespace))) }
    }

    async fn get(&self, name: &str) -> kube::Result<ResourceClaim> {
        let request = self.url.get(name, &GetParams::default());
        api_client::request_object(self.client, request.map_err(kube::Error::BuildRequest)?).await
    }

    async fn create(&self, pod: &PodInfo, name: &str, generated: &ExtendedClaim) -> kube::Result<ResourceClaim> {
        let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": pod.name, "uid": pod.uid, "controller": true});
        let claim = json!({
            "apiVersion": "resource.k8s.io/v1",
            "kind": "ResourceClaim",
            "metadata": {"name": name, "annotations": {EXTENDED_CLAIM_ANNOTATION: "true"}, "ownerReferences": [owner]},
            "spec": {"devices": {"requests": generated.requests}},
        });
        let request = self.url.create(&PostParams::default(), claim.to_string().into());
        api_client::request_object(self.client, request.map_err(kube::Error::BuildRequest)?).await
    }

    async fn replace(&self, name: &str, claim: &ResourceClaim) -> kube::Result<ResourceClaim> {
        let body = serde_json::to_vec(claim).map_err(kube::Error::SerdeError)?;
        let request = self.url.replace(name, &PostParams::default(), body);
        api_client::request_object(self.client, request.map_err(kube::Error::BuildRequest)?).await
    }

    async fn replace_status(&self, name: &str, claim: &ResourceClaim) -> kube::Result<ResourceClaim> {
        let body = serde_json::to_vec(claim).map_err(kube::Error::SerdeError)?;
        let request = self.url.replace_subresource("status", name, &PostParams::default(), body);
        api_client::request_object(self.client, request.map_err(kube::Error::BuildRequest)?).await
    }

    async fn delete(&self, name: &str) -> kube::Result<()> {
        let request = self.url.delete(name, &DeleteParams::default());
        self.client.request_text(request.map_err(kube::Error::BuildRequest)?).await.map(drop)
    }
}

async fn retry_conflicts<T, F: Future<Output = Result<T, Error>>>(attempt: impl Fn() -> F) -> Result<T, Error> {
    for _ in 1..MAX_ATTEMPTS {
        match attempt().await {
            Err(error) if has_code(&error, 409) => {}
            result => return result,
        }
    }
    attempt().await
}

fn has_code(error: &Error, code: u16) -> bool {
    matches!(error, Error::Api(kube::Error::Api(status)) if status.code == code)
}

fn key(pod: &PodInfo, claim: &str) -> String {
    format!("{}/{claim}", pod.namespace)
}
