//! A device plugin for serial ports. A device's ID is its path on the host.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use futures::StreamExt;
use plugin_api::{Client, Request, device_plugin::*};
use tokio::sync::watch;
use tonic::Status;

use super::{CALL_TIMEOUT, PORT};
use crate::plugin_server::{self, Call, PluginServer, Reply, Requests};

pub const RESOURCE: &str = "example.com/serial";

/// A running plugin.
pub struct Plugin {
    state: Arc<State>,
    server: PluginServer,
    kubelet: Client,
}

struct State {
    devices: watch::Sender<Vec<Device>>,
    requests: Requests,
    /// A directory that containers get with a device. The plugin does not create it.
    cache: PathBuf,
}

impl Plugin {
    /// Starts the plugin with healthy devices, and registers it.
    pub fn start(kubelet_dir: &Path, ids: &[&str]) -> Self {
        let devices = ids.iter().map(|id| Device { id: (*id).to_owned(), health: HEALTHY.to_owned(), topology: None });
        let state = Arc::new(State {
            devices: watch::Sender::new(devices.collect()),
            requests: Requests::default(),
            cache: kubelet_dir.join("cache"),
        });
        let dir = kubelet_dir.join("device-plugins");
        let shared = state.clone();
        let server = PluginServer::start(&dir.join("serial.sock"), move |call| shared.clone().route(call));

        let kubelet = server.runtime.block_on(async { Client::new(dir.join("kubelet.sock")) });
        let plugin = Self { state, server, kubelet };
        plugin.register(VERSION, "serial.sock", RESOURCE).expect("register plugin");
        plugin
    }

    pub fn register(&self, version: &str, endpoint: &str, resource: &str) -> Result<(), Status> {
        let request =
            RegisterRequest { version: version.into(), endpoint: endpoint.into(), resource_name: resource.into() };
        self.server.runtime.block_on(self.kubelet.call(request, CALL_TIMEOUT))
    }

    pub fn set_unhealthy(&self, id: &str) {
        self.state.devices.send_modify(|devices| {
            devices.iter_mut().find(|device| device.id == id).expect("device exists").health = "Unhealthy".to_owned();
        });
    }

    /// Returns the IDs of each `Allocate` call.
    pub fn allocations(&self) -> Vec<Vec<String>> {
        let requests = self.state.requests.of::<AllocateRequest>();
        requests.into_iter().flat_map(|request| request.container_requests).map(|container| container.ids).collect()
    }
}

impl State {
    async fn route(self: Arc<Self>, call: Call) -> Reply {
        let options = DevicePluginOptions { pre_start_required: false, get_preferred_allocation_available: true };
        match call.uri().path() {
            OptionsRequest::PATH => self.requests.serve(call, |_: OptionsRequest| Ok(options.clone())).await,
            ListAndWatchRequest::PATH => plugin_server::stream(call, |_: ListAndWatchRequest| self.lists()).await,
            PreferredAllocationRequest::PATH => self.requests.serve(call, |request| Ok(self.prefer(&request))).await,
            AllocateRequest::PATH => self.requests.serve(call, |request| Ok(allocate(&request, &self.cache))).await,
            other => Status::unimplemented(other).into_http(),
        }
    }

    fn lists(&self) -> futures::stream::BoxStream<'static, ListAndWatchResponse> {
        let mut devices = self.devices.subscribe();
        devices.mark_changed();
        let lists = futures::stream::unfold(devices, |mut devices| async move {
            devices.changed().await.ok()?;
            let list = ListAndWatchResponse { devices: devices.borrow_and_update().clone() };
            Some((list, devices))
        });
        lists.boxed()
    }

    /// Prefers the devices in the order in which the test has listed them.
    fn prefer(&self, request: &PreferredAllocationRequest) -> PreferredAllocationResponse {
        let available = &request.container_requests[0].available_device_ids;
        let ids = self.devices.borrow().iter().map(|device| device.id.clone()).find(|id| available.contains(id));
        PreferredAllocationResponse { container_responses: vec![DeviceIds { ids: ids.into_iter().collect() }] }
    }
}

fn allocate(request: &AllocateRequest, cache: &Path) -> AllocateResponse {
    let id = &request.container_requests[0].ids[0];
    let response = ContainerAllocateResponse {
        envs: [("SERIAL".to_owned(), id.clone())].into(),
        devices: vec![DeviceSpec { container_path: PORT.into(), host_path: id.clone(), permissions: "rw".into() }],
        mounts: vec![Mount {
            container_path: "/cache".into(),
            host_path: cache.display().to_string(),
            read_only: false,
        }],
        ..Default::default()
    };
    AllocateResponse { container_responses: vec![response] }
}
