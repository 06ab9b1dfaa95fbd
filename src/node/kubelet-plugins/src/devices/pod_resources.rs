//! The pod resources API, from which monitoring agents and network plugins learn which container has which device.

use std::{future::ready, sync::Arc};

use k8s_openapi::api::core::v1::{Container, Pod};
use kubelet_base::pod::{PodExt, is_sidecar};
use plugin_api::{
    Request,
    device_plugin::CdiDevice,
    pod_resources::{
        AllocatableRequest, AllocatableResponse, ClaimResource, ContainerDevices, ContainerResources, DynamicResource,
        GetRequest, GetResponse, ListRequest, ListResponse, PodResources,
    },
    server::{self, Call, Reply},
};
use tonic::Status;

use super::{Devices, State, dra};
use crate::Plugins;

/// The node's Pods that have not terminated.
pub trait ActivePods: Clone + Send + Sync + 'static {
    /// Returns all of them.
    fn active(&self) -> Vec<Arc<Pod>>;

    /// Returns the newest Pod with this name, unless it has terminated.
    fn find_active(&self, namespace: &str, name: &str) -> Option<Arc<Pod>>;
}

pub async fn route(plugins: Arc<Plugins>, pods: impl ActivePods, call: Call) -> Reply {
    let devices = &plugins.devices;
    match call.uri().path() {
        ListRequest::PATH => server::unary(call, |_: ListRequest| ready(Ok(list(devices, &pods)))).await,
        GetRequest::PATH => server::unary(call, |request| ready(get(devices, &pods, &request))).await,
        AllocatableRequest::PATH => server::unary(call, |_: AllocatableRequest| ready(Ok(allocatable(devices)))).await,
        _ => server::unimplemented(&call),
    }
}

fn list(devices: &Devices, pods: &impl ActivePods) -> ListResponse {
    let active = pods.active();
    ListResponse { pod_resources: active.iter().map(|pod| of_pod(&devices.state.borrow(), pod)).collect() }
}

fn get(devices: &Devices, pods: &impl ActivePods, request: &GetRequest) -> Result<GetResponse, Status> {
    let GetRequest { pod_name, pod_namespace } = request;
    let pod = pods.find_active(pod_namespace, pod_name);
    let pod = pod.ok_or_else(|| Status::unknown(format!("pod {pod_name} in namespace {pod_namespace} not found")))?;
    Ok(GetResponse { pod_resources: Some(of_pod(&devices.state.borrow(), &pod)) })
}

fn allocatable(devices: &Devices) -> AllocatableResponse {
    let state = devices.state.borrow();
    let healthy = state.resources.iter().flat_map(|(name, resource)| resource.healthy().map(move |id| (name, id)));
    AllocatableResponse { devices: healthy.map(|(name, id)| describe(&state, name, id)).collect() }
}

fn of_pod(state: &State, pod: &Pod) -> PodResources {
    let sidecars = pod.init_containers().iter().filter(|container| is_sidecar(container));
    PodResources {
        name: pod.name().to_owned(),
        namespace: pod.namespace().to_owned(),
        containers: sidecars.chain(pod.containers()).map(|container| of_container(state, pod, container)).collect(),
    }
}

fn of_container(state: &State, pod: &Pod, container: &Container) -> ContainerResources {
    let allocations = state.checkpoint.of_container(pod.uid(), &container.name);
    let devices = allocations.flat_map(|(name, allocation)| allocation.device_ids.iter().map(move |id| (name, id)));

    let claims = dra::requests(&state.checkpoint, pod, container).into_iter().map(|request| {
        let resources = request.devices().map(|(driver, device)| ClaimResource {
            cdi_devices: device.cdi_device_ids.iter().map(|name| CdiDevice { name: name.clone() }).collect(),
            driver_name: driver.to_owned(),
            pool_name: device.pool_name.clone(),
            device_name: device.device_name.clone(),
            share_id: device.share_id.clone(),
        });
        DynamicResource {
            claim_name: request.claim.name.clone(),
            claim_namespace: request.claim.namespace.clone(),
            claim_resources: resources.collect(),
        }
    });

    ContainerResources {
        name: container.name.clone(),
        devices: devices.map(|(name, id)| describe(state, name, id)).collect(),
        dynamic_resources: claims.collect(),
    }
}

/// Each device has an entry of its own, because an entry has one topology.
fn describe(state: &State, resource: &str, id: &str) -> ContainerDevices {
    ContainerDevices {
        resource_name: resource.to_owned(),
        device_ids: vec![id.to_owned()],
        topology: state.resources.get(resource).and_then(|resource| resource.topology(id)),
    }
}
