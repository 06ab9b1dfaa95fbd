//! Binding conditions: a Pod is bound only after the drivers have prepared its devices, such as by attaching them.

use k8s_openapi::{api::resource::v1::ResourceClaim, apimachinery::pkg::apis::meta::v1::Condition};

use super::{allocation, results};

/// The state of the binding conditions of a claim's devices.
#[derive(Debug, PartialEq)]
pub enum Readiness<'a> {
    /// All binding conditions are true, or there are none.
    Ready,
    /// A binding condition is not yet true.
    Pending,
    /// This binding failure condition is true.
    Failed(&'a Condition),
}

/// Evaluates the conditions that drivers have reported in `status.devices`.
pub fn readiness(claim: &ResourceClaim) -> Readiness<'_> {
    let statuses = claim.status.as_ref().and_then(|status| status.devices.as_deref()).unwrap_or_default();
    let mut readiness = Readiness::Ready;
    for result in allocation(claim).into_iter().flat_map(results) {
        let status = statuses.iter().find(|status| {
            (&status.driver, &status.pool, &status.device) == (&result.driver, &result.pool, &result.device)
                && (status.share_id.is_none() || status.share_id == result.share_id)
        });
        let conditions = status.and_then(|status| status.conditions.as_deref()).unwrap_or_default();
        let find_true =
            |name: &String| conditions.iter().find(|condition| condition.type_ == *name && condition.status == "True");

        if let Some(failed) = result.binding_failure_conditions.iter().flatten().find_map(find_true) {
            return Readiness::Failed(failed);
        }
        if result.binding_conditions.iter().flatten().any(|name| find_true(name).is_none()) {
            readiness = Readiness::Pending;
        }
    }

    readiness
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    /// Builds a claim for two devices, each with the given conditions set to true.
    fn claim(conditions: [&[&str]; 2]) -> ResourceClaim {
        let result = |device: &str| {
            json!({"request": "r", "driver": "d", "pool": "p", "device": device,
                "bindingConditions": ["Attached", "Powered"], "bindingFailureConditions": ["Broken"]})
        };
        let status = |device: &str, conditions: &[&str]| {
            let conditions = conditions.iter().map(|name| {
                json!({"type": name, "status": "True", "reason": "R", "message": "", "lastTransitionTime": "2026-01-01T00:00:00Z"})
            });
            json!({"driver": "d", "pool": "p", "device": device, "conditions": conditions.collect::<Value>()})
        };
        let status = json!({"allocation": {"devices": {"results": [result("a"), result("b")]}},
            "devices": [status("a", conditions[0]), status("b", conditions[1])]});
        from_value(json!({"metadata": {}, "spec": {}, "status": status})).unwrap()
    }

    #[test]
    fn claim_is_ready_once_every_condition_of_every_device_is_true() {
        let both: &[&str] = &["Attached", "Powered"];
        assert_eq!(readiness(&claim([both, &["Attached"]])), Readiness::Pending);
        assert_eq!(readiness(&claim([both, both])), Readiness::Ready);
    }

    #[test]
    fn failure_of_one_device_outweighs_a_pending_one() {
        assert!(matches!(readiness(&claim([&[], &["Broken"]])), Readiness::Failed(_)));
    }
}
