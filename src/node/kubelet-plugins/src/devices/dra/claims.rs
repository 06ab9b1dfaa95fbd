//! Prepares a claim for the first Pod of this node that uses it, and unprepares it after the last.

use std::{collections::BTreeMap, io};

use k8s_openapi::api::{core::v1::Pod, resource::v1::ResourceClaim};
use kube::Api;
use kubelet_base::pod::PodExt;
use plugin_api::dra;

use super::{
    driver::{Driver, DriverError},
    references::{NotCreated, Reference, references},
};
use crate::{
    Plugins,
    devices::{Devices, checkpoint::Claim},
};

#[derive(Debug, thiserror::Error)]
pub(in crate::devices) enum ClaimError {
    #[error(transparent)]
    NotCreated(#[from] NotCreated),
    #[error("fetch ResourceClaim {0}: {1}")]
    Fetch(String, Box<kube::Error>),
    #[error("ResourceClaim {claim} was not created for pod {pod} (pod is not owner)")]
    NotOwner { claim: String, pod: String },
    #[error("pod {pod} is not allowed to use ResourceClaim {claim}")]
    NotReserved { claim: String, pod: String },
    #[error("ResourceClaim {0}: not allocated")]
    NotAllocated(String),
    #[error(
        "old ResourceClaim with same name {name} and different UID {uid} still exists (previous pod force-deleted?!)"
    )]
    Replaced { name: String, uid: String },
    #[error(transparent)]
    Driver(#[from] DriverError),
    #[error("checkpoint ResourceClaim state: {0}")]
    Checkpoint(#[from] io::Error),
}

/// Prepares the claims that the Pod lacks.
pub(in crate::devices) async fn prepare(plugins: &Plugins, pod: &Pod) -> Result<(), ClaimError> {
    let devices = &plugins.devices;
    for reference in references(pod)? {
        // A claim that the Pod has used before needs no API server.
        let (uid, claim) = match recorded(devices, pod, reference.name) {
            Some((_, claim)) if claim.is_confirmed => continue,
            Some(recorded) => recorded,
            None => fetch(plugins, pod, &reference).await?,
        };

        let _lock = devices.locks.lock(&uid).await;
        prepare_claim(devices, pod.uid(), &uid, claim).await?;
    }
    Ok(())
}

fn recorded(devices: &Devices, pod: &Pod, name: &str) -> Option<(String, Claim)> {
    let checkpoint = &devices.state.borrow().checkpoint;
    let found = checkpoint.claims_of(pod.uid()).find(|(_, claim)| claim.name == name);
    found.map(|(uid, claim)| (uid.clone(), claim.clone()))
}

/// Fetches a claim, and checks that the Pod may use it.
async fn fetch(plugins: &Plugins, pod: &Pod, reference: &Reference<'_>) -> Result<(String, Claim), ClaimError> {
    let namespace = pod.namespace();
    let name = reference.name;
    let api: Api<ResourceClaim> = Api::namespaced(plugins.node.client.clone(), namespace);
    let claim = api.get(name).await.map_err(|error| ClaimError::Fetch(name.to_owned(), Box::new(error)))?;
    let uid = claim.metadata.uid.clone().unwrap_or_default();

    let pod_uid = pod.uid();
    let mut owners = claim.metadata.owner_references.iter().flatten();
    let is_owner = owners.any(|owner| owner.controller == Some(true) && owner.uid == pod_uid);
    if reference.is_generated && !is_owner {
        let pod = format!("{namespace}/{}", pod.name());
        return Err(ClaimError::NotOwner { claim: format!("{namespace}/{name}"), pod });
    }
    let status = claim.status.unwrap_or_default();
    if status.reserved_for.iter().flatten().all(|consumer| consumer.uid != pod_uid) {
        return Err(ClaimError::NotReserved {
            claim: format!("{name} ({uid})"),
            pod: format!("{} ({pod_uid})", pod.name()),
        });
    }

    let allocation = status.allocation.ok_or_else(|| ClaimError::NotAllocated(name.to_owned()))?;
    let results = allocation.devices.and_then(|devices| devices.results).unwrap_or_default();
    let drivers = results.into_iter().map(|result| result.driver).collect();
    Ok((uid, Claim { namespace: namespace.to_owned(), name: name.to_owned(), drivers, ..Claim::default() }))
}

async fn prepare_claim(devices: &Devices, pod_uid: &str, uid: &str, claim: Claim) -> Result<(), ClaimError> {
    check_not_replaced(devices, uid, &claim)?;
    let before = devices.state.borrow().checkpoint.claims.get(uid).cloned();
    let mut claim = before.clone().unwrap_or(claim);

    // A Pod whose driver was never called can be deleted without it.
    let needed = claim.drivers.iter().filter(|_| !claim.is_confirmed);
    let drivers: Vec<_> = needed.map(|name| Driver::find(devices, name)).collect::<Result<_, _>>()?;
    if claim.pods.insert(pod_uid.to_owned()) {
        save(devices, uid, claim.clone(), before).await?;
    }
    if claim.is_confirmed {
        return Ok(());
    }

    let mut prepared = BTreeMap::new();
    for driver in drivers {
        prepared.insert(driver.name().to_owned(), driver.prepare(message(uid, &claim)).await?);
    }
    // An unchanged result needs no write, so a Pod also restarts on a full disk.
    if claim.devices.as_ref() != Some(&prepared) {
        let before = claim.clone();
        claim.devices = Some(prepared);
        save(devices, uid, claim.clone(), Some(before)).await?;
    }

    claim.is_confirmed = true;
    devices.state.send_if_modified(|state| state.checkpoint.claims.insert(uid.to_owned(), claim).is_some());
    Ok(())
}

/// A driver may derive paths from a claim's name, so a new claim waits until its predecessor is unprepared.
fn check_not_replaced(devices: &Devices, uid: &str, claim: &Claim) -> Result<(), ClaimError> {
    let claims = &devices.state.borrow().checkpoint.claims;
    let same_name = claims.iter().find(|(_, known)| known.namespace == claim.namespace && known.name == claim.name);
    match same_name {
        Some((known, _)) if known != uid => Err(ClaimError::Replaced { name: claim.name.clone(), uid: known.clone() }),
        _ => Ok(()),
    }
}

/// Records `claim`, and restores `before` if it cannot be saved.
async fn save(devices: &Devices, uid: &str, claim: Claim, before: Option<Claim>) -> io::Result<()> {
    set_quietly(devices, uid, Some(claim));
    let result = devices.save().await;
    if result.is_err() {
        set_quietly(devices, uid, before);
    }
    result
}

/// Notifies no subscriber, because that would end the caller's own backoff.
fn set_quietly(devices: &Devices, uid: &str, claim: Option<Claim>) {
    devices.state.send_if_modified(|state| {
        match claim {
            Some(claim) => state.checkpoint.claims.insert(uid.to_owned(), claim),
            None => state.checkpoint.claims.remove(uid),
        };
        false
    });
}

/// Removes the Pod from its claims. The caller saves the checkpoint.
pub(in crate::devices) async fn unprepare(devices: &Devices, pod_uid: &str) -> Result<(), ClaimError> {
    let uids: Vec<String> = devices.state.borrow().checkpoint.claims_of(pod_uid).map(|(uid, _)| uid.clone()).collect();
    for uid in uids {
        let _lock = devices.locks.lock(&uid).await;
        let Some(mut claim) = devices.state.borrow().checkpoint.claims.get(&uid).cloned() else { continue };
        if claim.pods.iter().any(|other| other != pod_uid) {
            claim.pods.remove(pod_uid);
            set_quietly(devices, &uid, Some(claim));
            continue;
        }

        // If a call fails, the next Pod must prepare the claim again.
        set_quietly(devices, &uid, Some(Claim { devices: None, is_confirmed: false, ..claim.clone() }));
        for name in &claim.drivers {
            Driver::find(devices, name)?.unprepare(message(&uid, &claim)).await?;
        }
        devices.state.send_if_modified(|state| state.checkpoint.claims.remove(&uid).is_some());
    }
    Ok(())
}

fn message(uid: &str, claim: &Claim) -> dra::Claim {
    dra::Claim { namespace: claim.namespace.clone(), uid: uid.to_owned(), name: claim.name.clone() }
}
