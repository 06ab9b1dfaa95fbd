//! Resolves Pods' resource claims and decides when to reserve, deallocate and delete a ResourceClaim.

use k8s_openapi::{
    api::{
        core::v1::{Pod, PodResourceClaim, PodResourceClaimStatus},
        resource::v1::{ResourceClaim, ResourceClaimConsumerReference, ResourceClaimStatus, ResourceClaimTemplate},
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};

use crate::{
    framework::{controller_of, controller_ref},
    pods,
};

/// The annotation on a generated claim that holds its name in the Pod's `spec.resourceClaims`.
const POD_CLAIM: &str = "resource.kubernetes.io/pod-claim-name";
/// The finalizer that keeps a claim while it has an allocation.
pub const FINALIZER: &str = "resource.kubernetes.io/delete-protection";
/// Maximum number of entries in `status.reservedFor`.
const MAX_RESERVATIONS: usize = 256;

/// Returns the Pod's `spec.resourceClaims`.
pub fn claims(pod: &Pod) -> &[PodResourceClaim] {
    pod.spec.as_ref().and_then(|spec| spec.resource_claims.as_deref()).unwrap_or_default()
}

/// Returns whether the Pod has finished or is being deleted without ever having been scheduled.
pub fn is_done(pod: &Pod) -> bool {
    pods::is_finished(pod) || (pods::is_deleting(pod) && pods::node_name(pod).is_empty())
}

/// The ResourceClaim behind an entry of a Pod's `spec.resourceClaims`.
#[derive(Debug, Clone, PartialEq)]
pub enum ResolvedClaim {
    /// The claim has this name. `None` means that the Pod needs no claim for this entry.
    Named(Option<String>),
    /// The claim must be created from the template with this name.
    FromTemplate(String),
}

/// Resolves one of a Pod's claims. `candidates` are searched for a generated claim that is not yet in the Pod's status.
pub fn find<'a>(
    pod: &Pod,
    claim: &PodResourceClaim,
    candidates: impl IntoIterator<Item = &'a ResourceClaim>,
) -> Option<ResolvedClaim> {
    if let Some(name) = &claim.resource_claim_name {
        return Some(ResolvedClaim::Named(Some(name.clone())));
    }

    let template = claim.resource_claim_template_name.as_ref()?;
    let mut statuses = pod.status.iter().flat_map(|status| status.resource_claim_statuses.iter().flatten());
    if let Some(status) = statuses.find(|status| status.name == claim.name) {
        return Some(ResolvedClaim::Named(status.resource_claim_name.clone()));
    }

    let existing = candidates.into_iter().find(|candidate| {
        let pod_claim_name = candidate.metadata.annotations.as_ref().and_then(|all| all.get(POD_CLAIM));
        pod_claim_name == Some(&claim.name) && owner_uid(candidate) == pod.metadata.uid.as_deref()
    });
    Some(match existing {
        Some(existing) => ResolvedClaim::Named(existing.metadata.name.clone()),
        None => ResolvedClaim::FromTemplate(template.clone()),
    })
}

/// Returns the UID of the Pod that a claim was generated for.
pub fn owner_uid(claim: &ResourceClaim) -> Option<&str> {
    controller_of(claim)
        .filter(|owner| owner.kind == "Pod" && owner.api_version == "v1")
        .map(|owner| owner.uid.as_str())
}

/// Builds the ResourceClaim for a Pod's `claim` entry from its template.
pub fn generate(pod: &Pod, claim: &PodResourceClaim, template: &ResourceClaimTemplate) -> ResourceClaim {
    let meta = template.spec.metadata.clone().unwrap_or_default();
    let mut annotations = meta.annotations.unwrap_or_default();
    annotations.insert(POD_CLAIM.to_owned(), claim.name.clone());

    ResourceClaim {
        metadata: ObjectMeta {
            generate_name: Some(format!("{}-{}-", pod.metadata.name.as_deref().unwrap_or_default(), claim.name)),
            labels: meta.labels,
            annotations: Some(annotations),
            owner_references: Some(vec![controller_ref(pod)]),
            ..ObjectMeta::default()
        },
        spec: template.spec.spec.clone(),
        status: None,
    }
}

/// Returns the Pod's `resourceClaimStatuses` with the `found` claims added, or `None` if it already has them.
pub fn statuses(pod: &Pod, found: &[(String, Option<String>)]) -> Option<Vec<PodResourceClaimStatus>> {
    let current = pod.status.as_ref().and_then(|status| status.resource_claim_statuses.clone()).unwrap_or_default();
    let mut statuses = current.clone();
    for (name, claim) in found {
        if !statuses.iter().any(|status| status.name == *name) {
            statuses.push(PodResourceClaimStatus { name: name.clone(), resource_claim_name: claim.clone() });
        }
    }
    (statuses != current).then_some(statuses)
}

/// Returns the claim's status with a reservation for `pod` added. Returns `None` if the claim is unallocated, being
/// deleted, already reserved for the Pod, or at its reservation limit.
pub fn reserve(claim: &ResourceClaim, pod: &Pod) -> Option<ResourceClaimStatus> {
    let is_live = claim.metadata.deletion_timestamp.is_none();
    let mut status = claim.status.clone().filter(|status| is_live && status.allocation.is_some())?;
    let reserved = status.reserved_for.get_or_insert_default();
    let uid = pod.metadata.uid.clone().unwrap_or_default();
    if reserved.len() >= MAX_RESERVATIONS || reserved.iter().any(|entry| entry.uid == uid) {
        return None;
    }

    reserved.push(ResourceClaimConsumerReference {
        api_group: None,
        name: pod.metadata.name.clone().unwrap_or_default(),
        resource: "pods".to_owned(),
        uid,
    });
    Some(status)
}

/// The action to take on a claim.
#[derive(Debug, Clone, PartialEq)]
pub enum Step {
    /// Leave the claim unchanged.
    Keep,
    /// Write this status.
    Status(Box<ResourceClaimStatus>),
    /// Remove the finalizer.
    RemoveFinalizer,
    /// Delete a generated claim that its Pod no longer needs.
    Delete,
}

/// Returns the action for a claim. `uses` reports whether a consumer still uses it, and `needed` whether the Pod that
/// it was generated for still needs it.
pub fn plan(claim: &ResourceClaim, uses: impl Fn(&ResourceClaimConsumerReference) -> bool, needed: bool) -> Step {
    let status = claim.status.clone().unwrap_or_default();
    let reserved = status.reserved_for.clone().unwrap_or_default();
    let valid: Vec<_> = reserved.iter().filter(|entry| uses(entry)).cloned().collect();
    let protected = claim.metadata.finalizers.iter().flatten().any(|entry| entry == FINALIZER);
    let deleting = claim.metadata.deletion_timestamp.is_some();
    let unreserved = valid.is_empty();
    let has_stale = valid.len() < reserved.len();
    let release = unreserved && protected && status.allocation.is_some() && (has_stale || deleting || !needed);
    if has_stale || release {
        let allocation = if release { None } else { status.allocation };
        let reserved_for = (!unreserved).then_some(valid);
        return Step::Status(Box::new(ResourceClaimStatus { allocation, reserved_for, ..status }));
    }

    if unreserved && protected && status.allocation.is_none() {
        return Step::RemoveFinalizer;
    }
    if unreserved && !needed && !deleting { Step::Delete } else { Step::Keep }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn pod(status: Value) -> Pod {
        let claims =
            json!([{"name": "gpu", "resourceClaimTemplateName": "t"}, {"name": "shared", "resourceClaimName": "s"}]);
        from_value(json!({"metadata": {"name": "p", "uid": "1"}, "spec": {"containers": [], "resourceClaims": claims}, "status": status}))
            .expect("a pod")
    }

    fn claim(change: impl Fn(&mut Value)) -> ResourceClaim {
        let mut claim = json!({"metadata": {"name": "c"}, "spec": {}});
        change(&mut claim);
        from_value(claim).expect("a claim")
    }

    #[test]
    fn claim_is_generated_once_and_recorded_in_pod_status() {
        let template = from_value(json!({"metadata": {"name": "t"}, "spec": {"metadata": {"labels": {"a": "b"}},
            "spec": {"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "d"}}]}}}}))
        .expect("a template");
        let new = pod(json!({}));
        let [gpu, shared] = claims(&new) else { panic!("two claims") };
        assert_eq!(find(&new, shared, []), Some(ResolvedClaim::Named(Some("s".to_owned()))));
        assert_eq!(find(&new, gpu, []), Some(ResolvedClaim::FromTemplate("t".to_owned())));

        let mut generated = generate(&new, gpu, &template);
        assert_eq!(generated.metadata.generate_name.as_deref(), Some("p-gpu-"));
        assert_eq!(generated.metadata.annotations.as_ref().map(|all| all[POD_CLAIM].as_str()), Some("gpu"));

        generated.metadata.name = Some("p-gpu-x".to_owned());
        let named = ResolvedClaim::Named(Some("p-gpu-x".to_owned()));
        assert_eq!(
            find(&new, gpu, [&generated]),
            Some(named.clone()),
            "an existing claim is found before the status is written"
        );

        let found = [("gpu".to_owned(), generated.metadata.name.clone())];
        let new_statuses = statuses(&new, &found).expect("the status needs an update");
        let known = pod(json!({"resourceClaimStatuses": new_statuses}));
        assert_eq!(statuses(&known, &found), None);
        assert_eq!(find(&known, gpu, []), Some(named));
    }

    #[test]
    fn finished_pods_lose_reservations_and_last_one_deallocates() {
        let by = |uid: &str| json!({"resource": "pods", "name": uid, "uid": uid});
        let reserved = |uids: &[&str]| {
            claim(|claim| {
                claim["metadata"]["finalizers"] = json!([FINALIZER]);
                claim["status"] =
                    json!({"allocation": {}, "reservedFor": uids.iter().map(|uid| by(uid)).collect::<Vec<_>>()});
            })
        };
        let lives = |entry: &ResourceClaimConsumerReference| entry.uid == "lives";
        assert_eq!(plan(&reserved(&["lives"]), lives, true), Step::Keep);

        let Step::Status(status) = plan(&reserved(&["lives", "ended"]), lives, true) else {
            panic!("expected a status update")
        };
        assert_eq!(json!(status), json!({"allocation": {}, "reservedFor": [by("lives")]}));

        let Step::Status(status) = plan(&reserved(&["ended"]), lives, true) else { panic!("expected a status update") };
        assert_eq!(json!(status), json!({}));
        assert_eq!(plan(&reserved(&[]), lives, true), Step::Keep, "the scheduler may be about to reserve it");
        let released = claim(|claim| claim["metadata"]["finalizers"] = json!([FINALIZER]));
        assert_eq!(plan(&released, lives, true), Step::RemoveFinalizer);
        assert_eq!(plan(&claim(|_| ()), lives, true), Step::Keep);
        assert_eq!(plan(&claim(|_| ()), lives, false), Step::Delete);
    }

    #[test]
    fn bound_pod_reserves_allocated_claim() {
        let allocated = claim(|claim| claim["status"] = json!({"allocation": {}}));
        let status = reserve(&allocated, &pod(json!({}))).expect("it is not yet reserved");
        assert_eq!(json!(status.reserved_for), json!([{"resource": "pods", "name": "p", "uid": "1"}]));
        assert_eq!(reserve(&ResourceClaim { status: Some(status), ..allocated }, &pod(json!({}))), None);
        assert_eq!(reserve(&claim(|_| ()), &pod(json!({}))), None);
    }
}
