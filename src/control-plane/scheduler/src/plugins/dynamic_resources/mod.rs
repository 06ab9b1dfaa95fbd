//! The DynamicResources plugin (DRA): a Pod waits for its ResourceClaims and runs where their devices are available.
//!
//! `demand` parses the claims once per scheduling cycle. For each node, `extended` adds a claim for the Pod's extended
//! resources, and `search` looks for accessible devices that satisfy all of them.
//! The allocation is written to the claims before the Pod is bound.

mod allocation_result;
pub mod binding_conditions;
mod capacity;
mod demand;
mod extended;
mod search;
#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet};

use component_base::Entropy;
use component_helpers::labels::node_matches;
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceClass, DeviceRequestAllocationResult, ResourceClaim, ResourceSlice,
};
use kube::ResourceExt;

use self::binding_conditions::{Readiness, readiness};
pub use self::{
    demand::Demand,
    extended::{ExtendedClaim, is_generated_for},
};
use super::{Rejection, normalize};
use crate::{cache::NodeInfo, framework::Cycle, pod::PodInfo};

/// Maximum number of consumers in a claim's `status.reservedFor`.
const RESERVED_MAX: usize = 256;
/// Maximum number of subrequests in `firstAvailable`.
const SUBREQUESTS_MAX: i64 = 8;

/// The cached DRA objects.
#[derive(Debug, Default)]
pub struct Devices {
    /// ResourceClaims by namespace and name.
    pub claims: HashMap<(String, String), ResourceClaim>,
    /// DeviceClasses by name.
    pub classes: HashMap<String, DeviceClass>,
    /// ResourceSlices by name.
    pub slices: HashMap<String, ResourceSlice>,
    /// In-flight allocations not yet observed in their claims, by namespace and name, with the UID of the Pod.
    pub assumed: HashMap<(String, String), (String, AllocationResult)>,
}

/// An update to a ResourceClaim that must be written before its Pod is bound.
#[derive(Debug, Clone, PartialEq)]
pub struct Reservation {
    /// The claim name. That of a generated claim is empty until [`Devices::assume`].
    pub claim: String,
    /// The state in which the scheduler found the claim.
    pub source: ClaimSource,
    /// The allocation that the decision is based on.
    pub allocation: AllocationResult,
}

/// The state of a claim before its [`Reservation`]. The UIDs detect a re-created claim.
#[derive(Debug, Clone, PartialEq)]
pub enum ClaimSource {
    /// The claim with this UID already has the allocation.
    Allocated(String),
    /// The claim with this UID is unallocated.
    Pending(String),
    /// The claim must be created, for the Pod's extended resources.
    Generated(ExtendedClaim),
}

/// A claim that keeps its Pod from being scheduled.
#[derive(Debug, Clone, PartialEq)]
pub enum Release {
    /// Deallocate the claim with this name, so that other devices can be tried.
    Deallocate(String),
    /// Delete the claim with this name, which an earlier attempt generated.
    Delete(String),
}

impl Devices {
    fn claim(&self, pod: &PodInfo, name: &str) -> Option<&ResourceClaim> {
        self.claims.get(&(pod.namespace.clone(), name.to_owned()))
    }

    /// Adds or updates a claim, and drops its in-flight allocation once the claim is allocated.
    pub fn set_claim(&mut self, key: (String, String), claim: ResourceClaim) {
        if allocation(&claim).is_some() {
            self.assumed.remove(&key);
        }
        self.claims.insert(key, claim);
    }

    /// Generates the claim names and share IDs that a Pod's new allocations lack, and records the allocations as in
    /// flight until the claims reflect them.
    pub fn assume(&mut self, pod: &PodInfo, reservations: &mut [Reservation], entropy: &dyn Entropy) {
        for Reservation { claim, source, allocation } in reservations {
            match source {
                ClaimSource::Allocated(_) => continue,
                ClaimSource::Pending(_) => {}
                ClaimSource::Generated(_) => *claim = extended::generate_name(pod, entropy),
            }

            let results = allocation.devices.iter_mut().flat_map(|devices| devices.results.iter_mut().flatten());
            for share_id in results.filter_map(|result| result.share_id.as_mut()) {
                *share_id = entropy.uuid();
            }
            self.assumed.insert((pod.namespace.clone(), claim.clone()), (pod.uid.clone(), allocation.clone()));
        }
    }

    /// Drops the in-flight allocations of a Pod.
    pub fn forget(&mut self, pod: &str) {
        self.assumed.retain(|_, (owner, _)| owner != pod);
    }
}

/// Returns the claim's `status.allocation`.
pub fn allocation(claim: &ResourceClaim) -> Option<&AllocationResult> {
    claim.status.as_ref()?.allocation.as_ref()
}

fn results(allocation: &AllocationResult) -> &[DeviceRequestAllocationResult] {
    allocation.devices.as_ref().and_then(|devices| devices.results.as_deref()).unwrap_or_default()
}

/// Returns whether the claim's `status.reservedFor` lists the Pod.
pub fn is_reserved(claim: &ResourceClaim, pod: &PodInfo) -> bool {
    consumers(claim).any(|uid| uid == pod.uid)
}

fn consumers(claim: &ResourceClaim) -> impl Iterator<Item = &str> {
    let reserved = claim.status.as_ref().and_then(|status| status.reserved_for.as_deref()).unwrap_or_default();
    reserved.iter().map(|consumer| consumer.uid.as_str())
}

/// Returns the names of a Pod's claims, or `None` if one has yet to be created from its template.
fn names(pod: &PodInfo) -> Option<Vec<&str>> {
    let requested = pod.pod.spec.as_ref().and_then(|spec| spec.resource_claims.as_deref()).unwrap_or_default();
    if requested.is_empty() {
        return Some(Vec::new());
    }

    let statuses =
        pod.pod.status.as_ref().and_then(|status| status.resource_claim_statuses.as_deref()).unwrap_or_default();
    let mut names = Vec::new();
    for claim in requested {
        match (&claim.resource_claim_name, statuses.iter().find(|status| status.name == claim.name)) {
            (Some(name), _) => names.push(name.as_str()),
            // A status without a name means that no claim is needed.
            (None, Some(status)) => names.extend(status.resource_claim_name.as_deref()),
            (None, None) => return None,
        }
    }

    // Several entries may refer to one claim.
    let mut seen = HashSet::new();
    names.retain(|name| seen.insert(*name));
    Some(names)
}

/// Returns whether all of a Pod's claims exist and none is being deleted.
pub fn claims_exist(pod: &PodInfo, devices: &Devices) -> bool {
    let exists = |name: &str| devices.claim(pod, name).is_some_and(|claim| claim.metadata.deletion_timestamp.is_none());
    names(pod).is_some_and(|names| names.into_iter().all(exists))
}

/// Returns the reason, if any, that the Pod's claims rule out every node.
pub fn pre_filter(pod: &PodInfo, devices: &Devices) -> Option<String> {
    for name in names(pod).unwrap_or_default() {
        let Some(claim) = devices.claim(pod, name) else {
            return Some(format!("resourceclaim.resource.k8s.io {name:?} not found"));
        };
        if claim.metadata.deletion_timestamp.is_some() {
            return Some(format!("resourceclaim {name:?} is being deleted"));
        }

        if allocation(claim).is_some() {
            if consumers(claim).count() >= RESERVED_MAX && !is_reserved(claim, pod) {
                return Some("resourceclaim in use".to_owned());
            }
            continue;
        }

        if devices.assumed.contains_key(&(pod.namespace.clone(), name.to_owned())) {
            return Some(format!("resource claim {}/{name} is in the process of being allocated", pod.namespace));
        }
        if let Some((request, class)) = demand::classes(claim).find(|(_, class)| !devices.classes.contains_key(*class))
        {
            return Some(format!("request {request}: device class {class} does not exist"));
        }
    }

    None
}

/// Rejects nodes that cannot access the allocated devices or satisfy the unallocated claims.
pub fn filter(cycle: &Cycle<'_>, node: &NodeInfo) -> Result<(), Rejection> {
    plan(cycle, node).map(drop)
}

/// Returns the claim updates needed to run the Pod on `node`.
///
/// # Errors
/// Returns the rejection if the claims cannot be satisfied there.
pub fn plan(cycle: &Cycle<'_>, node: &NodeInfo) -> Result<Vec<Reservation>, Rejection> {
    let Some(demand) = &cycle.devices else {
        return Ok(Vec::new());
    };
    let generated = extended::claim_on(&demand.extended, node);
    // The API server never clears this status, and the kubelet would wait for the claim that it names.
    let needs_claim =
        cycle.pod.pod.status.as_ref().is_some_and(|status| status.extended_resource_claim_status.is_some());
    if demand.stale.is_some() || (needs_claim && generated.is_none()) {
        return Err(Rejection::unresolvable("cannot schedule extended resource claim"));
    }

    let pending = demand.claims.iter().map(|(_, pending)| pending);
    let pending: Vec<_> = pending.chain(generated.as_ref().map(|(_, pending)| pending)).collect();
    let selections = search::allocate(demand, &pending, node)?;
    if demand.allocated.iter().any(|claim| !is_available(claim, node)) {
        return Err(Rejection::unresolvable("resourceclaim not available on the node"));
    }

    // A claim that is already reserved is included: the cache may be stale, and its devices may not be ready.
    let uid = |claim: &ResourceClaim| claim.uid().unwrap_or_default();
    let allocated = demand.allocated.iter().filter_map(|&claim| {
        let allocation = allocation(claim)?.clone();
        Some(Reservation { claim: claim.name_any(), source: ClaimSource::Allocated(uid(claim)), allocation })
    });

    let sources = demand.claims.iter().map(|&(claim, _)| (claim.name_any(), ClaimSource::Pending(uid(claim))));
    let sources =
        sources.chain(generated.as_ref().map(|(claim, _)| (String::new(), ClaimSource::Generated(claim.clone()))));
    let allocations =
        pending.iter().zip(&selections).map(|(claim, selected)| allocation_result::build(claim, selected, &node.name));
    let new = sources.zip(allocations).map(|((claim, source), allocation)| Reservation { claim, source, allocation });
    Ok(allocated.chain(new).collect())
}

/// Returns whether `node` can access the devices of an allocated claim, and no driver has failed to prepare one.
fn is_available(claim: &ResourceClaim, node: &NodeInfo) -> bool {
    let selector = allocation(claim).and_then(|allocation| allocation.node_selector.as_ref());
    selector.is_none_or(|selector| node_matches(selector, &node.name, &node.labels))
        && !matches!(readiness(claim), Readiness::Failed(_))
}

/// Prefers the nodes that satisfy earlier entries of `firstAvailable`. Returns no scores if no request has a choice.
pub fn score(cycle: &Cycle<'_>, nodes: &[&NodeInfo]) -> Vec<i64> {
    let Some(demand) = &cycle.devices else {
        return Vec::new();
    };
    if demand.claims.iter().flat_map(|(_, pending)| &pending.requests).all(|choices| choices.len() < 2) {
        return Vec::new();
    }

    let score_node = |node: &&NodeInfo| {
        let generated = extended::claim_on(&demand.extended, node);
        let pending = demand.claims.iter().map(|(_, pending)| pending);
        let pending: Vec<_> = pending.chain(generated.as_ref().map(|(_, pending)| pending)).collect();
        let mut score = 0;
        for mut selected in search::allocate(demand, &pending, node).unwrap_or_default() {
            selected.dedup_by(|a, b| a.choice.name == b.choice.name);
            for subrequest in selected.iter().filter(|device| device.choice.name.contains('/')) {
                score += SUBREQUESTS_MAX - i64::try_from(subrequest.rank).unwrap_or(SUBREQUESTS_MAX);
            }
        }
        score
    };
    normalize(nodes.iter().map(score_node).collect(), false)
}

/// Returns a claim worth releasing: one that no other Pod uses and that is unavailable on some node, or else a stale
/// generated one.
pub fn claim_to_release(cycle: &Cycle<'_>) -> Option<Release> {
    let demand = cycle.devices.as_ref()?;
    let unused = |claim: &&&ResourceClaim| consumers(claim).all(|uid| uid == cycle.pod.uid);
    let unavailable = |claim: &&&ResourceClaim| cycle.nodes.iter().any(|node| !is_available(claim, node));
    match demand.allocated.iter().filter(unused).find(unavailable) {
        Some(claim) => Some(Release::Deallocate(claim.name_any())),
        None => demand.stale.map(|claim| Release::Delete(claim.name_any())),
    }
}
