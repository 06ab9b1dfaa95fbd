//! Detects another controller that removes this one's IPs without assigning its own, as MetalLB does while it has no address
//! pool. Restoring the IPs each time would make both controllers write in a loop.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use k8s_openapi::api::core::v1::Service;
use kube::ResourceExt;

use super::plan;

/// A change of type also removes the IPs, so a single removal proves nothing.
const REMOVALS_MAX: usize = 3;

/// The resource versions at which the IPs of a Service were found removed, by its UID.
#[derive(Default)]
pub struct Contention(HashMap<String, BTreeSet<String>>);

impl Contention {
    /// Records the removals in `services`, and drops the records of Services that are no longer among them.
    pub fn observe(&mut self, services: &[Arc<Service>]) {
        self.0.retain(|uid, _| services.iter().any(|service| service.metadata.uid.as_ref() == Some(uid)));
        for service in services.iter().filter(|service| plan::has_lost_ingress(service)) {
            let versions = self.0.entry(service.uid().unwrap_or_default()).or_default();
            versions.insert(service.resource_version().unwrap_or_default());
        }
    }

    /// Whether the Service must be left to the other controller.
    pub fn is_contested(&self, service: &Service) -> bool {
        let versions = service.metadata.uid.as_ref().and_then(|uid| self.0.get(uid));
        versions.is_some_and(|versions| versions.len() >= REMOVALS_MAX)
    }
}

#[cfg(test)]
mod tests {
    use apimachinery::load_balancer::CONDITION;
    use serde_json::{from_value, json};

    use super::*;

    fn emptied(version: &str) -> Arc<Service> {
        let condition = json!({
            "type": CONDITION, "status": "True", "reason": "Ensured", "message": "", "lastTransitionTime": "2026-01-01T00:00:00Z",
        });
        let service = json!({
            "metadata": {"uid": "u", "resourceVersion": version},
            "spec": {"type": "LoadBalancer"},
            "status": {"conditions": [condition]},
        });
        Arc::new(from_value(service).expect("a Service"))
    }

    #[test]
    fn service_is_contested_after_three_distinct_removals() {
        let mut contention = Contention::default();
        let contested = ["1", "1", "1", "3", "5"].map(|version| {
            contention.observe(&[emptied(version)]);
            contention.is_contested(&emptied(version))
        });
        assert_eq!(contested, [false, false, false, false, true]);

        contention.observe(&[]);
        assert!(!contention.is_contested(&emptied("5")));
    }
}
