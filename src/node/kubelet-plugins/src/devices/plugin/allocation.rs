//! Allocates the devices that a Pod requests as extended resources.

use std::{collections::BTreeSet, io, sync::Arc};

use component_helpers::resources::Resources;
use k8s_openapi::api::core::v1::{Container, Pod};
use kubelet_base::{
    pod::{PodExt, is_sidecar},
    rpc::RpcError,
};
use plugin_api::{
    Request,
    device_plugin::{
        AllocateRequest, ContainerPreferredAllocationRequest, DeviceIds, PreStartContainerRequest,
        PreferredAllocationRequest,
    },
};

use super::{CALL_TIMEOUT, Plugin, selection::Selection};
use crate::devices::{
    Devices, State,
    checkpoint::{Allocation, ContainerAllocation},
    dra,
};

#[derive(Debug, thiserror::Error)]
pub enum AllocationError {
    #[error("the device plugin for {0} is not registered")]
    NoPlugin(String),
    #[error("requested number of devices unavailable for {resource}. Requested: {requested}, Available: {available}")]
    Unavailable { resource: String, requested: usize, available: usize },
    #[error("device plugin {method} rpc failed with err: {source}")]
    Call { method: &'static str, source: RpcError },
    #[error("the device plugin for {0} returned no container in its allocation response")]
    EmptyResponse(String),
    #[error("failed to save the device checkpoint: {0}")]
    Checkpoint(#[from] io::Error),
}

/// One container's request for one resource.
struct ContainerRequest<'a> {
    container: &'a str,
    count: usize,
    /// False for an init container that is no sidecar.
    is_long_running: bool,
}

/// Allocates the devices that the Pod lacks.
pub(in crate::devices) async fn allocate(devices: &Devices, pod: &Pod) -> Result<(), AllocationError> {
    let names: Vec<String> = devices.state.borrow().resources.keys().cloned().collect();
    for name in names {
        let requests = requests(pod, &name);
        let is_allocated = || {
            let state = devices.state.borrow();
            recorded(&state, pod, &name).is_some_and(|allocation| allocation.is_confirmed)
        };
        if requests.is_empty() || is_allocated() {
            continue;
        }

        let _lock = devices.locks.lock(&name).await;
        // Another container of the Pod may have held the lock.
        if !is_allocated() {
            let allocation = allocate_resource(devices, pod, &name, &requests).await?;
            record(devices, pod, &name, allocation).await?;
        }
    }
    Ok(())
}

fn requests<'a>(pod: &'a Pod, resource: &str) -> Vec<ContainerRequest<'a>> {
    let init = pod.init_containers().iter().map(|container| (container, is_sidecar(container)));
    let all = init.chain(pod.containers().iter().map(|container| (container, true)));
    let requests = all.filter_map(|(container, is_long_running)| {
        let limits = Resources::from_list(container.resources.as_ref()?.limits.as_ref());
        let count = usize::try_from(limits.get(resource)).ok().filter(|count| *count > 0)?;
        let request = ContainerRequest { container: &container.name, count, is_long_running };
        (!dra::backs_extended_resource(pod, &container.name, resource)).then_some(request)
    });
    requests.collect()
}

fn recorded<'a>(state: &'a State, pod: &Pod, resource: &str) -> Option<&'a Allocation> {
    state.checkpoint.allocations.get(pod.uid())?.get(resource)
}

fn plugin_for(state: &State, resource: &str) -> Result<Arc<Plugin>, AllocationError> {
    let plugin = state.resources.get(resource).and_then(|resource| resource.plugin().cloned());
    plugin.ok_or_else(|| AllocationError::NoPlugin(resource.to_owned()))
}

/// Returns the healthy devices that no other Pod has.
fn available(state: &State, pod: &Pod, resource: &str) -> BTreeSet<String> {
    let others = state.checkpoint.allocations.iter().filter(|(uid, _)| *uid != pod.uid());
    let containers =
        others.filter_map(|(_, allocations)| allocations.get(resource)).flat_map(|it| it.containers.values());
    let in_use: BTreeSet<_> = containers.flat_map(|container| &container.device_ids).collect();

    let healthy = state.resources.get(resource).into_iter().flat_map(|resource| resource.healthy());
    healthy.filter(|id| !in_use.contains(id)).cloned().collect()
}

/// A Pod keeps its previous devices if they are healthy, but their paths may have changed.
async fn allocate_resource(
    devices: &Devices,
    pod: &Pod,
    resource: &str,
    requests: &[ContainerRequest<'_>],
) -> Result<Allocation, AllocationError> {
    let plugin = plugin_for(&devices.state.borrow(), resource)?;
    let previous = recorded(&devices.state.borrow(), pod, resource).cloned().unwrap_or_default();
    let mut selection = Selection::new(available(&devices.state.borrow(), pod, resource));

    let mut allocation = Allocation { pre_start_required: plugin.options.pre_start_required, ..Allocation::default() };
    for &ContainerRequest { container, count, is_long_running } in requests {
        let previous = previous.containers.get(container).map(|previous| &previous.device_ids[..]).unwrap_or_default();
        let mut preferred = selection.required(previous, count);
        let available = selection.available().len();
        if plugin.options.get_preferred_allocation_available && preferred.len() < count && count <= available {
            preferred.extend(plugin.preferred(&selection, preferred.clone(), count).await?);
        }

        let unavailable =
            || AllocationError::Unavailable { resource: resource.to_owned(), requested: count, available };
        let device_ids = selection.take(&preferred, count, is_long_running).ok_or_else(unavailable)?;
        let request = AllocateRequest { container_requests: vec![DeviceIds { ids: device_ids.clone() }] };
        let response = plugin.call(request).await?.container_responses.into_iter().next();
        let response = response.ok_or_else(|| AllocationError::EmptyResponse(resource.to_owned()))?;
        allocation.containers.insert(container.to_owned(), ContainerAllocation { device_ids, response });
    }
    Ok(allocation)
}

async fn record(devices: &Devices, pod: &Pod, resource: &str, allocation: Allocation) -> io::Result<()> {
    let previous = recorded(&devices.state.borrow(), pod, resource).map(|previous| previous.containers.clone());
    let is_saved = previous.as_ref() == Some(&allocation.containers);
    let set = |allocation: Option<Allocation>, notify: bool| {
        devices.state.send_if_modified(|state| {
            let allocations = state.checkpoint.allocations.entry(pod.uid().to_owned()).or_default();
            match allocation {
                Some(allocation) => allocations.insert(resource.to_owned(), allocation),
                None => allocations.remove(resource),
            };
            notify
        });
    };

    // An unchanged allocation needs no write, so a Pod also restarts on a full disk.
    if !is_saved {
        set(Some(allocation.clone()), false);
        if let Err(error) = devices.save().await {
            set(None, false);
            return Err(error);
        }
    }
    set(Some(Allocation { is_confirmed: true, ..allocation }), true);
    Ok(())
}

/// Calls the plugins that initialize their devices before each start of a container.
pub async fn pre_start(devices: &Devices, pod: &Pod, container: &Container) -> Result<(), AllocationError> {
    let allocations = devices.state.borrow().checkpoint.allocations.get(pod.uid()).cloned().unwrap_or_default();
    for (resource, mut allocation) in allocations.into_iter().filter(|(_, allocation)| allocation.pre_start_required) {
        if let Some(ContainerAllocation { device_ids, .. }) = allocation.containers.remove(&container.name) {
            let plugin = plugin_for(&devices.state.borrow(), &resource)?;
            plugin.call(PreStartContainerRequest { device_ids }).await?;
        }
    }
    Ok(())
}

impl Plugin {
    async fn preferred(
        &self,
        selection: &Selection,
        required: Vec<String>,
        count: usize,
    ) -> Result<Vec<String>, AllocationError> {
        let request = ContainerPreferredAllocationRequest {
            available_device_ids: selection.available().iter().cloned().collect(),
            must_include_device_ids: required,
            allocation_size: count.try_into().unwrap_or(i32::MAX),
        };
        let response = self.call(PreferredAllocationRequest { container_requests: vec![request] }).await?;
        Ok(response.container_responses.into_iter().next().unwrap_or_default().ids)
    }

    async fn call<R: Request>(&self, request: R) -> Result<R::Response, AllocationError> {
        let method = R::PATH.rsplit('/').next().unwrap_or_default();
        let response = self.client.call(request, CALL_TIMEOUT).await;
        response.map_err(|status| AllocationError::Call { method, source: RpcError(status) })
    }
}
