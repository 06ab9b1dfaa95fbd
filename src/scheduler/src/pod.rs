//! A Pod with its scheduling-relevant fields precomputed.

use std::{collections::BTreeSet, sync::Arc};

use component_helpers::{host_ports::HostPort, labels::Labels, resources::Requests};
use k8s_openapi::api::core::v1::{
    NodeSelector, Pod, PodAffinityTerm, PreferredSchedulingTerm, Toleration, TopologySpreadConstraint,
    WeightedPodAffinityTerm,
};
use kube::ResourceExt;

use crate::{label_groups::GroupId, resize::effective_spec};

/// A Pod as the scheduling plugins see it.
#[derive(Debug, Clone)]
pub struct PodInfo {
    /// The API object.
    pub pod: Arc<Pod>,
    /// The UID, which differs between Pods re-created under the same name.
    pub uid: String,
    /// The Pod's `metadata.namespace`.
    pub namespace: String,
    /// The Pod's `metadata.name`.
    pub name: String,
    /// The Pods with the same namespace and labels.
    pub group: GroupId,
    /// The effective requests, accounting for an in-place resize.
    pub requests: Requests,
    /// The host ports that the Pod binds.
    pub host_ports: BTreeSet<HostPort>,
    /// The Pod's `spec.priority`, or zero.
    pub priority: i32,
}

impl PodInfo {
    /// Precomputes the fields of `pod`.
    pub fn new(pod: Arc<Pod>) -> Self {
        let spec = pod.spec.as_ref();
        let requests = effective_spec(&pod).map(|spec| Requests::of(&spec)).unwrap_or_default();
        Self {
            uid: pod.uid().unwrap_or_default(),
            namespace: pod.namespace().unwrap_or_default(),
            name: pod.name_any(),
            group: GroupId::new(pod.metadata.namespace.as_deref().unwrap_or_default(), pod.labels()),
            priority: spec.and_then(|spec| spec.priority).unwrap_or_default(),
            requests,
            host_ports: spec.map(HostPort::all_of).unwrap_or_default(),
            pod,
        }
    }

    /// Returns the Pod's `metadata.labels`.
    pub fn labels(&self) -> &Labels {
        self.pod.labels()
    }

    /// Returns `namespace/name`.
    pub fn key(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }

    /// Returns whether the Pod has a deletion timestamp.
    pub fn terminating(&self) -> bool {
        self.pod.metadata.deletion_timestamp.is_some()
    }

    /// Returns whether the Pod is terminating because the scheduler preempted it.
    pub fn is_preempted(&self) -> bool {
        let conditions = self.pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
        let mut disrupted = conditions.filter(|condition| condition.type_ == "DisruptionTarget");
        self.terminating()
            && disrupted.any(|condition| {
                condition.status == "True" && condition.reason.as_deref() == Some("PreemptionByScheduler")
            })
    }

    /// Returns `status.nominatedNodeName`, if set.
    pub fn nominated_node(&self) -> Option<&str> {
        self.pod.status.as_ref()?.nominated_node_name.as_deref().filter(|name| !name.is_empty())
    }

    /// Returns the node that the Pod is bound to.
    pub fn node_name(&self) -> Option<&str> {
        self.pod.spec.as_ref()?.node_name.as_deref().filter(|name| !name.is_empty())
    }

    /// Returns whether the Pod is in a terminal phase and so holds no resources.
    pub fn is_terminal(&self) -> bool {
        let phase = self.pod.status.as_ref().and_then(|status| status.phase.as_deref());
        matches!(phase, Some("Succeeded" | "Failed"))
    }

    /// Required node affinity.
    pub fn node_affinity(&self) -> Option<&NodeSelector> {
        let affinity = self.pod.spec.as_ref()?.affinity.as_ref()?.node_affinity.as_ref()?;
        affinity.required_during_scheduling_ignored_during_execution.as_ref()
    }

    /// Preferred node affinity.
    pub fn preferred_nodes(&self) -> &[PreferredSchedulingTerm] {
        let affinity = self.pod.spec.as_ref().and_then(|spec| spec.affinity.as_ref()?.node_affinity.as_ref());
        affinity
            .and_then(|node| node.preferred_during_scheduling_ignored_during_execution.as_deref())
            .unwrap_or_default()
    }

    /// Required pod affinity.
    pub fn affinity(&self) -> &[PodAffinityTerm] {
        let affinity = self.pod.spec.as_ref().and_then(|spec| spec.affinity.as_ref()?.pod_affinity.as_ref());
        affinity.and_then(|pod| pod.required_during_scheduling_ignored_during_execution.as_deref()).unwrap_or_default()
    }

    /// Required pod anti-affinity.
    pub fn anti_affinity(&self) -> &[PodAffinityTerm] {
        let affinity = self.pod.spec.as_ref().and_then(|spec| spec.affinity.as_ref()?.pod_anti_affinity.as_ref());
        affinity.and_then(|pod| pod.required_during_scheduling_ignored_during_execution.as_deref()).unwrap_or_default()
    }

    /// Preferred pod affinity.
    pub fn preferred_affinity(&self) -> &[WeightedPodAffinityTerm] {
        let affinity = self.pod.spec.as_ref().and_then(|spec| spec.affinity.as_ref()?.pod_affinity.as_ref());
        affinity.and_then(|pod| pod.preferred_during_scheduling_ignored_during_execution.as_deref()).unwrap_or_default()
    }

    /// Preferred pod anti-affinity.
    pub fn preferred_anti_affinity(&self) -> &[WeightedPodAffinityTerm] {
        let affinity = self.pod.spec.as_ref().and_then(|spec| spec.affinity.as_ref()?.pod_anti_affinity.as_ref());
        affinity.and_then(|pod| pod.preferred_during_scheduling_ignored_during_execution.as_deref()).unwrap_or_default()
    }

    /// Returns whether the Pod specifies any Pod affinity or anti-affinity.
    pub fn has_pod_affinity(&self) -> bool {
        self.pod
            .spec
            .as_ref()
            .and_then(|spec| spec.affinity.as_ref())
            .is_some_and(|affinity| affinity.pod_affinity.is_some() || affinity.pod_anti_affinity.is_some())
    }

    /// Returns `spec.tolerations`.
    pub fn tolerations(&self) -> &[Toleration] {
        self.pod.spec.as_ref().and_then(|spec| spec.tolerations.as_deref()).unwrap_or_default()
    }

    /// Returns `spec.topologySpreadConstraints`.
    pub fn spread(&self) -> &[TopologySpreadConstraint] {
        self.pod.spec.as_ref().and_then(|spec| spec.topology_spread_constraints.as_deref()).unwrap_or_default()
    }
}
