//! The objects from which the ruleset is derived.

use std::collections::HashMap;

use crate::{
    pod::{Labels, PodInfo},
    pod_index::PodIndex,
    policy::{Direction, Policy},
    policy_index::{PolicyId, PolicyIndex},
};

#[derive(Debug, Default)]
pub(crate) struct Cluster {
    pub policies: PolicyIndex,
    pub pods: PodIndex,
    /// The labels of each Namespace.
    pub namespaces: HashMap<String, Labels>,
}

impl Cluster {
    /// The policies that isolate `pod` in one direction, in the order of their names.
    pub fn policies_of(&self, pod: &PodInfo, direction: Direction) -> Vec<(PolicyId, &Policy)> {
        let policies = self.policies.in_namespace(&pod.namespace);
        policies.filter(|(_, policy)| policy.rules(direction).is_some() && policy.selects(pod)).collect()
    }

    pub fn namespace_labels(&self, pod: &PodInfo) -> Option<&Labels> {
        self.namespaces.get(&pod.namespace)
    }
}
