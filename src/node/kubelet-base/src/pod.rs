//! Convenience accessors for Pods.

use std::{
    borrow::Cow,
    path::{Path, PathBuf},
};

use cri::labels;
use k8s_openapi::api::core::v1::{Container, EphemeralContainer, Pod, PodSpec};

/// The `kubernetes.io/config.source` of Pods from the API server.
pub const API_SOURCE: &str = "api";
/// The priority at and above which a Pod is system-critical.
const CRITICAL_PRIORITY: i32 = 2_000_000_000;

/// Accessors that hide the `Option`s in a [`Pod`] and apply API defaults.
pub trait PodExt {
    /// Returns the name, or an empty string.
    fn name(&self) -> &str;
    /// Returns the namespace, or `default`.
    fn namespace(&self) -> &str;
    /// Returns the UID, or an empty string.
    fn uid(&self) -> &str;
    /// Returns the spec, which every validated Pod has.
    fn pod_spec(&self) -> Option<&PodSpec>;
    /// Returns the regular containers.
    fn containers(&self) -> &[Container];
    /// Returns the init containers, including sidecars.
    fn init_containers(&self) -> &[Container];
    /// Returns the ephemeral (debug) containers.
    fn ephemeral_containers(&self) -> &[EphemeralContainer];
    /// Returns `Always`, `OnFailure` or `Never`.
    fn restart_policy(&self) -> &str;
    /// Returns `name_namespace(uid)`, the upstream kubelet's format.
    fn display(&self) -> String;
    /// Returns whether the Pod has a deletion timestamp.
    fn is_deleted(&self) -> bool;
    /// Returns whether the Pod uses the host's network namespace.
    fn is_host_network(&self) -> bool;
    /// Returns the named container and its field path for events.
    fn find_container(&self, name: &str) -> Option<(Cow<'_, Container>, String)>;
    /// Returns the deletion grace period if the Pod is being deleted, and otherwise the one in its spec.
    fn termination_grace_seconds(&self) -> i64;
    /// Returns whether the phase is `Succeeded` or `Failed`.
    fn is_terminal(&self) -> bool;
    /// Returns whether the `Ready` condition is true.
    fn is_ready(&self) -> bool;
    /// Returns whether the Pod comes from a manifest on this node.
    fn is_static(&self) -> bool;
    /// Returns whether the Pod is static or has system-critical priority.
    fn is_critical(&self) -> bool;
}

impl PodExt for Pod {
    fn name(&self) -> &str {
        self.metadata.name.as_deref().unwrap_or_default()
    }

    fn namespace(&self) -> &str {
        self.metadata.namespace.as_deref().unwrap_or("default")
    }

    fn uid(&self) -> &str {
        self.metadata.uid.as_deref().unwrap_or_default()
    }

    fn pod_spec(&self) -> Option<&PodSpec> {
        self.spec.as_ref()
    }

    fn containers(&self) -> &[Container] {
        self.spec.as_ref().map(|spec| spec.containers.as_slice()).unwrap_or_default()
    }

    fn init_containers(&self) -> &[Container] {
        self.spec.as_ref().and_then(|spec| spec.init_containers.as_deref()).unwrap_or_default()
    }

    fn ephemeral_containers(&self) -> &[EphemeralContainer] {
        self.spec.as_ref().and_then(|spec| spec.ephemeral_containers.as_deref()).unwrap_or_default()
    }

    fn restart_policy(&self) -> &str {
        self.spec.as_ref().and_then(|spec| spec.restart_policy.as_deref()).unwrap_or("Always")
    }

    fn display(&self) -> String {
        format!("{}_{}({})", self.name(), self.namespace(), self.uid())
    }

    fn is_deleted(&self) -> bool {
        self.metadata.deletion_timestamp.is_some()
    }

    fn is_host_network(&self) -> bool {
        self.spec.as_ref().and_then(|spec| spec.host_network).unwrap_or(false)
    }

    fn find_container(&self, name: &str) -> Option<(Cow<'_, Container>, String)> {
        let among = |containers: &'static str, list| {
            let find = |container: &&Container| container.name == name;
            <[Container]>::iter(list)
                .find(find)
                .map(|container| (Cow::Borrowed(container), format!("spec.{containers}{{{name}}}")))
        };

        let ephemeral = || {
            let found = self.ephemeral_containers().iter().find(|container| container.name == name)?;
            Some((Cow::Owned(as_container(found)), format!("spec.ephemeralContainers{{{name}}}")))
        };
        among("containers", self.containers())
            .or_else(|| among("initContainers", self.init_containers()))
            .or_else(ephemeral)
    }

    fn termination_grace_seconds(&self) -> i64 {
        let spec = self.spec.as_ref().and_then(|spec| spec.termination_grace_period_seconds).unwrap_or(30);
        self.metadata.deletion_grace_period_seconds.filter(|_| self.is_deleted()).unwrap_or(spec)
    }

    fn is_terminal(&self) -> bool {
        let phase = self.status.as_ref().and_then(|status| status.phase.as_deref());
        matches!(phase, Some("Succeeded" | "Failed"))
    }

    fn is_ready(&self) -> bool {
        let mut conditions = self.status.iter().flat_map(|status| status.conditions.iter().flatten());
        conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
    }

    fn is_static(&self) -> bool {
        let source = self.metadata.annotations.as_ref().and_then(|all| all.get(labels::CONFIG_SOURCE));
        source.is_some_and(|source| source != API_SOURCE)
    }

    fn is_critical(&self) -> bool {
        let priority = self.spec.as_ref().and_then(|spec| spec.priority);
        self.is_static() || priority.is_some_and(|priority| priority >= CRITICAL_PRIORITY)
    }
}

/// Converts an ephemeral container to a regular one, dropping `targetContainerName`.
pub fn as_container(ephemeral: &EphemeralContainer) -> Container {
    let fields = serde_json::to_value(ephemeral).expect("an API object always serializes");
    serde_json::from_value(fields).expect("an ephemeral container has the fields of a container")
}

/// Returns whether an init container is a sidecar, which keeps running beside the regular containers.
pub fn is_sidecar(container: &Container) -> bool {
    container.restart_policy.as_deref() == Some("Always")
}

/// Returns the directory of a Pod's volumes and termination messages.
pub fn pod_directory(root: &Path, uid: &str) -> PathBuf {
    root.join("pods").join(uid)
}
