//! The PreBind step of DRA: writes allocations and reservations to a Pod's ResourceClaims.

use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimConsumerReference};
use kube::{
    Client, Resource, ResourceExt,
    api::{GetParams, PostParams},
    core::Request,
};

use crate::{plugins::dynamic_resources::Reservation, pod::PodInfo};

/// Protects a claim from deletion while it is allocated.
const FINALIZER: &str = "resource.kubernetes.io/delete-protection";
/// Maximum attempts when an update conflicts with another writer.
const MAX_ATTEMPTS: usize = 5;

/// Allocates the claim if needed and reserves it for `pod`.
///
/// # Errors
/// Fails if an API request fails, or if the claim was deleted or its allocation changed concurrently.
pub async fn reserve(client: &Client, pod: &PodInfo, reservation: &Reservation) -> Result<(), kube::Error> {
    let api = ClaimApi::new(client, &pod.namespace);
    for _ in 1..MAX_ATTEMPTS {
        match try_to_reserve(&api, pod, reservation).await {
            Err(error) if is_conflict(&error) => {}
            result => return result,
        }
    }
    try_to_reserve(&api, pod, reservation).await
}

async fn try_to_reserve(api: &ClaimApi<'_>, pod: &PodInfo, reservation: &Reservation) -> Result<(), kube::Error> {
    let mut claim = api.get(&reservation.claim).await?;
    let name = format!("claim {}/{}", pod.namespace, reservation.claim);
    if claim.uid().as_ref() != Some(&reservation.uid) || claim.metadata.deletion_timestamp.is_some() {
        return Err(claim_changed(format!("{name} got deleted in the meantime")));
    }

    let has_devices = claim.status.as_ref().is_some_and(|status| status.allocation.is_some());
    if has_devices != reservation.allocation.is_none() {
        return Err(claim_changed(format!("{name} got allocated or deallocated elsewhere in the meantime")));
    }

    if reservation.allocation.is_some() && !claim.finalizers().iter().any(|finalizer| finalizer == FINALIZER) {
        claim.finalizers_mut().push(FINALIZER.to_owned());
        claim = api.replace(&reservation.claim, &claim).await?;
    }

    let status = claim.status.get_or_insert_default();
    if let Some(allocation) = &reservation.allocation {
        status.allocation = Some(allocation.clone());
    }

    let reserved = status.reserved_for.get_or_insert_default();
    if !reserved.iter().any(|consumer| consumer.uid == pod.uid) {
        reserved.push(ResourceClaimConsumerReference {
            api_group: None,
            resource: "pods".to_owned(),
            name: pod.name.clone(),
            uid: pod.uid.clone(),
        });
    }
    api.replace_status(&reservation.claim, &claim).await.map(drop)
}

/// Deallocates a claim unless a Pod other than `pod` has reserved it.
///
/// # Errors
/// Fails if an API request fails. A conflict is ignored because the Pod is retried anyway.
pub async fn release(client: &Client, pod: &PodInfo, claim: &str) -> Result<(), kube::Error> {
    let api = ClaimApi::new(client, &pod.namespace);
    let mut current = api.get(claim).await?;
    let Some(status) = &mut current.status else { return Ok(()) };
    if status.reserved_for.iter().flatten().any(|consumer| consumer.uid != pod.uid) {
        return Ok(());
    }
    (status.allocation, status.reserved_for, status.devices) = (None, None, None);
    match api.replace_status(claim, &current).await {
        Err(error) if !is_conflict(&error) => Err(error),
        _ => Ok(()),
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
}

fn is_conflict(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == 409)
}

fn claim_changed(message: String) -> kube::Error {
    kube::Error::Service(message.into())
}
