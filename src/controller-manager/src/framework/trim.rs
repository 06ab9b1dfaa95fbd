//! Removes fields that no controller reads before objects are cached, to save memory.

use std::any::Any;

use k8s_openapi::api::core::v1::{Container, Node, Pod};
use kube::Resource;

/// Removes `managedFields` from any object, and unused parts of Pods and Nodes.
pub(super) fn trim<K: Resource + 'static>(object: &mut K) {
    object.meta_mut().managed_fields = None;
    if let Some(pod) = (object as &mut dyn Any).downcast_mut::<Pod>() {
        trim_pod(pod);
    }
    // The image list is most of a Node's size.
    if let Some(status) = (object as &mut dyn Any).downcast_mut::<Node>().and_then(|node| node.status.as_mut()) {
        status.images = None;
    }
}

/// Keeps a Pod's metadata, status, resources, ports, scheduling fields and PVC-backed volumes.
fn trim_pod(pod: &mut Pod) {
    let Some(spec) = &mut pod.spec else { return };
    let containers = spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten());
    containers.for_each(trim_container);
    if let Some(volumes) = &mut spec.volumes {
        volumes.retain(|volume| volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some());
        volumes.shrink_to_fit();
    }

    spec.ephemeral_containers = None;
    spec.security_context = None;
    spec.dns_config = None;
    spec.host_aliases = None;
    spec.containers.shrink_to_fit();
}

fn trim_container(container: &mut Container) {
    container.args = None;
    container.command = None;
    container.env = None;
    container.env_from = None;
    container.lifecycle = None;
    container.liveness_probe = None;
    container.readiness_probe = None;
    container.startup_probe = None;
    container.security_context = None;
    container.volume_mounts = None;
    container.volume_devices = None;
    container.termination_message_path = None;
    container.termination_message_policy = None;
    container.working_dir = None;
}
