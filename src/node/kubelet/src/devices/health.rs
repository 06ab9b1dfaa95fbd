//! Reports the health of a Pod's devices in its `allocatedResourcesStatus`.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Container, Pod, PodStatus, ResourceHealth, ResourceStatus};

use super::{Devices, State, dra};
use crate::{context::Context, pod::traits::PodExt, pods::Pods};

impl Devices {
    pub fn add_health(&self, pod: &Pod, status: &mut PodStatus) {
        let state = self.state.borrow();
        for status in status.container_statuses.iter_mut().flatten() {
            let container = pod.containers().iter().find(|container| container.name == status.name);
            let resources = container.map(|container| resource_statuses(&state, pod, container));
            status.allocated_resources_status = resources.filter(|resources| !resources.is_empty());
        }
    }
}

fn resource_statuses(state: &State, pod: &Pod, container: &Container) -> Vec<ResourceStatus> {
    let mut statuses = Vec::new();
    for (name, allocation) in state.checkpoint.of_container(pod.uid(), &container.name) {
        let health = |id: &String| ResourceHealth {
            resource_id: id.clone(),
            health: Some(state.resources.get(name).map_or("Unknown", |resource| resource.health(id)).to_owned()),
            message: None,
        };
        let resources = allocation.device_ids.iter().map(health).collect();
        statuses.push(ResourceStatus { name: name.clone(), resources: Some(resources) });
    }

    for request in dra::requests(&state.checkpoint, pod, container) {
        let mut resources: Vec<_> =
            request.devices().map(|(driver, device)| dra::health(state, driver, device)).collect();
        resources.sort_by(|a, b| a.resource_id.cmp(&b.resource_id));
        resources.dedup_by(|a, b| a.resource_id == b.resource_id);
        if let Some(name) = request.status_name.filter(|_| !resources.is_empty()) {
            statuses.push(ResourceStatus { name, resources: Some(resources) });
        }
    }
    statuses
}

/// Makes the Pods with devices report their status after each change, until the task is cancelled.
pub async fn wake_pods_on_change(context: Arc<Context>, pods: Pods) {
    let mut changes = context.devices.subscribe();
    while changes.changed().await.is_ok() {
        for (_, mailbox) in context.devices.pods().iter().filter_map(|uid| pods.by_uid(uid)) {
            mailbox.wake();
        }
    }
}
