//! Reports the health of a Pod's devices in its `allocatedResourcesStatus`.

use k8s_openapi::api::core::v1::{Container, Pod, PodStatus, ResourceHealth, ResourceStatus};
use kubelet_base::pod::PodExt;

use super::{Devices, State, dra};

impl Devices {
    /// Sets the `allocatedResourcesStatus` of the containers in `status`.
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
