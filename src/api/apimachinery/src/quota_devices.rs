//! The usage of a ResourceClaim against the quotas of extended resources that DeviceClasses provide.
//!
//! A device counts towards `requests.NAME` whether a Pod or a claim requests it. The claim that the scheduler generates
//! for a Pod is charged only for the devices that the Pod has not been charged for.

use std::borrow::Borrow;

use serde_json::Value;

use crate::{
    json::{array_at, str_at},
    meta,
    pod_resources::{Resources, add},
    quota_usage::{DEVICE_CLASS_SUFFIX, usage},
};

/// Every DeviceClass provides the extended resource with this prefix and its own name.
pub const IMPLICIT_RESOURCE_PREFIX: &str = "deviceclass.resource.kubernetes.io/";
/// The annotation, with the value `true`, of the claim that the scheduler generates for a Pod's extended resources.
pub const EXTENDED_CLAIM_ANNOTATION: &str = "resource.kubernetes.io/extended-resource-claim";

/// Returns whether the quota resource `name` limits an extended resource.
pub fn limits_extended_resource(name: &str) -> bool {
    name.starts_with("requests.") && name.contains('/')
}

/// Returns the name and UID of the Pod for whose extended resources `claim` was generated.
pub fn owner(claim: &Value) -> Option<(&str, &str)> {
    if claim["metadata"]["annotations"][EXTENDED_CLAIM_ANNOTATION] != "true" {
        return None;
    }

    let is_pod = |owner: &&Value| owner["controller"] == true && owner["apiVersion"] == "v1" && owner["kind"] == "Pod";
    let owner = array_at(claim, "/metadata/ownerReferences").iter().find(is_pod)?;
    Some((str_at(owner, "/name"), str_at(owner, "/uid")))
}

/// Returns the usage of `claim` under the explicit and implicit names of those `classes` that have an explicit name.
/// `pod` is the Pod that [`owner`] names, and `claims` are the stored claims of the namespace.
pub fn extended_usage<T: Borrow<Value>>(claim: &Value, classes: &[T], pod: Option<&Value>, claims: &[T]) -> Resources {
    let devices = usage("resource.k8s.io", "resourceclaims", claim);
    let mut used = Resources::new();
    for class in classes.iter().map(T::borrow) {
        let name = meta::name(class);
        let resource = str_at(class, "/spec/extendedResourceName");
        if let Some(count) = devices.get(&format!("{name}{DEVICE_CLASS_SUFFIX}")).filter(|_| !resource.is_empty()) {
            let limits = [format!("requests.{resource}"), format!("requests.{IMPLICIT_RESOURCE_PREFIX}{name}")];
            add(&mut used, &limits.map(|limit| (limit, count.clone())).into());
        }
    }

    if let Some(pod) = pod.filter(|pod| is_generated_for(claim, pod, claims)) {
        for (name, charged) in usage("", "pods", pod) {
            used.entry(name).and_modify(|quantity| quantity.sub(&charged));
        }
        used.retain(|_, quantity| quantity.sign() > 0);
    }
    used
}

/// Returns whether `claim` is the generated claim of `pod`. Users can set the annotation too, so only one claim per Pod
/// qualifies: the one in its status, or else the oldest.
fn is_generated_for<T: Borrow<Value>>(claim: &Value, pod: &Value, claims: &[T]) -> bool {
    let is_owned = |claim: &Value| owner(claim).is_some_and(|(_, uid)| uid == str_at(pod, "/metadata/uid"));
    let recorded = str_at(pod, "/status/extendedResourceClaimStatus/resourceClaimName");
    let owned = claims.iter().map(T::borrow).filter(|other| is_owned(other));
    let first = owned.min_by_key(|&other| {
        (meta::name(other) != recorded, str_at(other, "/metadata/creationTimestamp"), meta::name(other))
    });
    is_owned(claim) && first.is_none_or(|first| meta::name(first) == meta::name(claim))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn generated(name: &str, count: i64) -> Value {
        let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "1", "controller": true});
        let request = json!({"exactly": {"deviceClassName": "gpu", "allocationMode": "ExactCount", "count": count}});
        json!({"metadata": {"name": name, "annotations": {EXTENDED_CLAIM_ANNOTATION: "true"}, "ownerReferences": [owner]},
            "spec": {"devices": {"requests": [request]}}})
    }

    fn pod(uid: &str) -> Value {
        json!({"metadata": {"uid": uid}, "spec": {"containers": [{"resources": {"requests": {"a.test/gpu": "2"}}}]}})
    }

    /// Returns the usage under the explicit and the implicit name.
    fn charged(claim: &Value, pod: &Value, claims: &[Value]) -> [i64; 2] {
        let class = json!({"metadata": {"name": "gpu"}, "spec": {"extendedResourceName": "a.test/gpu"}});
        let used = extended_usage(claim, &[class], Some(pod), claims);
        ["requests.a.test/gpu", "requests.deviceclass.resource.kubernetes.io/gpu"]
            .map(|limit| used.get(limit).map_or(0, crate::quantity::Quantity::value))
    }

    #[test]
    fn generated_claim_is_charged_only_beyond_the_requests_of_its_pod() {
        assert_eq!(charged(&generated("a", 2), &pod("1"), &[]), [0, 2]);
        assert_eq!(charged(&generated("a", 3), &pod("1"), &[]), [1, 3]);
        assert_eq!(charged(&generated("a", 3), &pod("re-created"), &[]), [3, 3]);
    }

    #[test]
    fn only_one_claim_per_pod_is_discounted() {
        let claims = [generated("a", 2), generated("b", 2)];
        let mut pod = pod("1");
        assert_eq!(claims.each_ref().map(|claim| charged(claim, &pod, &claims)[0]), [0, 2]);
        assert_eq!(charged(&generated("0", 2), &pod, &claims)[0], 2, "a new claim does not displace a stored one");

        pod["status"] = json!({"extendedResourceClaimStatus": {"resourceClaimName": "b"}});
        assert_eq!(claims.each_ref().map(|claim| charged(claim, &pod, &claims)[0]), [2, 0]);
    }
}
