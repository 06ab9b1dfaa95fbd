//! Writes into a pod's claims what was decided for them, before the pod is bound.

use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimConsumerReference};
use kube::{
    Client, Resource, ResourceExt,
    api::{GetParams, PostParams},
    core::Request,
};

use crate::{plugins::dynamic_resources::Reservation, pod::PodInfo};

/// Keeps a claim while devices are allocated to it.
const FINALIZER: &str = "resource.kubernetes.io/delete-protection";
/// Others may write a claim at the same time, but not for ever.
const TRIES: usize = 5;

/// Gives a claim its devices, unless it has some, and reserves it for `pod`.
///
/// # Errors
/// When the API server refuses, or when the claim is not what it was.
pub async fn reserve(client: &Client, pod: &PodInfo, reservation: &Reservation) -> Result<(), kube::Error> {
    let api = ClaimApi::new(client, &pod.namespace);
    for _ in 1..TRIES {
        match try_to_reserve(&api, pod, reservation).await {
            Err(error) if is_conflict(&error) => {}
            done => return done,
        }
    }
    try_to_reserve(&api, pod, reservation).await
}

async fn try_to_reserve(api: &ClaimApi<'_>, pod: &PodInfo, reservation: &Reservation) -> Result<(), kube::Error> {
    let mut claim = api.get(&reservation.claim).await?;
    let name = format!("claim {}/{}", pod.namespace, reservation.claim);
    if claim.uid().as_ref() != Some(&reservation.uid) || claim.metadata.deletion_timestamp.is_some() {
        return Err(changed(format!("{name} got deleted in the meantime")));
    }
    let has_devices = claim.status.as_ref().is_some_and(|status| status.allocation.is_some());
    if has_devices != reservation.allocation.is_none() {
        return Err(changed(format!("{name} got allocated or deallocated elsewhere in the meantime")));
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

/// Lets go the devices of a claim that nobody but `pod` uses.
///
/// # Errors
/// When the API server refuses; a conflict is none, the pod is tried again anyway.
pub async fn release(client: &Client, pod: &PodInfo, claim: &str) -> Result<(), kube::Error> {
    let api = ClaimApi::new(client, &pod.namespace);
    let mut found = api.get(claim).await?;
    let Some(status) = &mut found.status else { return Ok(()) };
    if status.reserved_for.iter().flatten().any(|consumer| consumer.uid != pod.uid) {
        return Ok(());
    }
    (status.allocation, status.reserved_for, status.devices) = (None, None, None);
    match api.replace_status(claim, &found).await {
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

fn changed(why: String) -> kube::Error {
    kube::Error::Service(why.into())
}
