//! The CRI `RuntimeService`, backed by [`Pods`].

use std::{sync::Arc, time::Duration};

use cri::{
    extensions::{Extensions, wants_initial_events},
    v1::{self, runtime_service_server::RuntimeService},
};
use cri_streaming::StreamingServer;
use futures::{StreamExt, stream};
use tonic::{Request, Response, Status};

use crate::{
    deferred_files::create_log_for_client,
    events::EventStream,
    pods::{Pods, metric_descriptors},
    validation::RUNTIME_HANDLERS,
};

const API_VERSION: &str = "v1";

/// The `RuntimeService` implementation.
#[derive(Clone)]
pub struct CriRuntime {
    /// The node's sandboxes and containers.
    pub pods: Arc<Pods>,
    /// The streaming server for exec, attach and port-forward.
    pub streams: Arc<StreamingServer>,
    /// Whether the socket for probes is open.
    pub serves_probes: bool,
}

type RpcResult<T> = Result<Response<T>, Status>;

fn respond<T>(value: T) -> RpcResult<T> {
    Ok(Response::new(value))
}

fn unimplemented<T>(feature: &str) -> RpcResult<T> {
    Err(Status::unimplemented(format!("{feature} is not available yet")))
}

#[async_trait::async_trait]
impl RuntimeService for CriRuntime {
    async fn version(&self, _: Request<v1::VersionRequest>) -> RpcResult<v1::VersionResponse> {
        respond(v1::VersionResponse {
            version: "0.1.0".to_owned(),
            runtime_name: cri::RUNTIME_NAME.to_owned(),
            runtime_version: env!("CARGO_PKG_VERSION").to_owned(),
            runtime_api_version: API_VERSION.to_owned(),
        })
    }

    async fn status(&self, request: Request<v1::StatusRequest>) -> RpcResult<v1::StatusResponse> {
        if let Some(reason) = request.metadata().get(cri::capacity::WAIT_WHILE_REASON) {
            self.pods.wait_while_shortage(reason.to_str().unwrap_or_default()).await?;
        }

        let cidr = self.pods.pod_cidr();
        let condition = |kind: &str, fault: Option<(&str, &str)>| v1::RuntimeCondition {
            r#type: kind.to_owned(),
            status: fault.is_none(),
            reason: fault.map(|(reason, _)| reason.to_owned()).unwrap_or_default(),
            message: fault.map(|(_, message)| message.to_owned()).unwrap_or_default(),
        };

        let shutdown = self.pods.shutdown.is_cancelled().then_some(("RuntimeEnding", "the runtime is shutting down"));
        let no_cidr = cidr.is_none().then_some(("NoPodCIDR", "the Pod CIDR is not known yet"));
        let shortage = self.pods.check_capacity().map(|shortage| (shortage.reason(), shortage.to_string()));
        let conditions = vec![
            condition("RuntimeReady", shutdown),
            condition("NetworkReady", no_cidr),
            condition(cri::capacity::CONDITION, shortage.as_ref().map(|(reason, message)| (*reason, message.as_str()))),
        ];
        let user_namespaces = std::path::Path::new("/proc/self/ns/user").exists();
        let handlers = RUNTIME_HANDLERS.iter().map(|name| v1::RuntimeHandler {
            name: (*name).to_owned(),
            features: Some(v1::RuntimeHandlerFeatures { recursive_read_only_mounts: true, user_namespaces }),
        });

        let info = if request.into_inner().verbose { self.pods.info() } else { Vec::new() };
        respond(v1::StatusResponse {
            status: Some(v1::RuntimeStatus { conditions }),
            info: info.into_iter().collect(),
            runtime_handlers: handlers.collect(),
            features: Some(v1::RuntimeFeatures { supplemental_groups_policy: true }),
        })
    }

    async fn run_pod_sandbox(
        &self,
        request: Request<v1::RunPodSandboxRequest>,
    ) -> RpcResult<v1::RunPodSandboxResponse> {
        let v1::RunPodSandboxRequest { config, runtime_handler } = request.into_inner();
        let config = config.ok_or_else(|| Status::invalid_argument("the request has no config"))?;
        let pod_sandbox_id = self.pods.run_sandbox(config, runtime_handler).await?;
        respond(v1::RunPodSandboxResponse { pod_sandbox_id })
    }

    async fn stop_pod_sandbox(
        &self,
        request: Request<v1::StopPodSandboxRequest>,
    ) -> RpcResult<v1::StopPodSandboxResponse> {
        self.pods.stop_sandbox(&request.into_inner().pod_sandbox_id).await?;
        respond(v1::StopPodSandboxResponse {})
    }

    async fn remove_pod_sandbox(
        &self,
        request: Request<v1::RemovePodSandboxRequest>,
    ) -> RpcResult<v1::RemovePodSandboxResponse> {
        self.pods.remove_sandbox(&request.into_inner().pod_sandbox_id).await?;
        respond(v1::RemovePodSandboxResponse {})
    }

    async fn pod_sandbox_status(
        &self,
        request: Request<v1::PodSandboxStatusRequest>,
    ) -> RpcResult<v1::PodSandboxStatusResponse> {
        let status = self.pods.sandbox_status(&request.into_inner().pod_sandbox_id)?;
        respond(v1::PodSandboxStatusResponse { status: Some(status), ..Default::default() })
    }

    async fn list_pod_sandbox(
        &self,
        request: Request<v1::ListPodSandboxRequest>,
    ) -> RpcResult<v1::ListPodSandboxResponse> {
        let filter = request.into_inner().filter.unwrap_or_default();
        respond(v1::ListPodSandboxResponse { items: self.pods.list_sandboxes(&filter) })
    }

    async fn create_container(
        &self,
        request: Request<v1::CreateContainerRequest>,
    ) -> RpcResult<v1::CreateContainerResponse> {
        let v1::CreateContainerRequest { pod_sandbox_id, config, .. } = request.into_inner();
        let config = config.ok_or_else(|| Status::invalid_argument("the request has no config"))?;
        let container_id = self.pods.create_container(&pod_sandbox_id, config).await?;
        respond(v1::CreateContainerResponse { container_id })
    }

    async fn start_container(
        &self,
        request: Request<v1::StartContainerRequest>,
    ) -> RpcResult<v1::StartContainerResponse> {
        let events = self.pods.start_container(&request.into_inner().container_id).await?;
        let mut response = Response::new(v1::StartContainerResponse {});
        cri::start_events::encode(&events, response.metadata_mut());
        Ok(response)
    }

    async fn stop_container(&self, request: Request<v1::StopContainerRequest>) -> RpcResult<v1::StopContainerResponse> {
        let v1::StopContainerRequest { container_id, timeout } = request.into_inner();
        let grace = Duration::from_secs(u64::try_from(timeout).unwrap_or(0));
        self.pods.stop_container(&container_id, grace).await?;
        respond(v1::StopContainerResponse {})
    }

    async fn remove_container(
        &self,
        request: Request<v1::RemoveContainerRequest>,
    ) -> RpcResult<v1::RemoveContainerResponse> {
        self.pods.remove_container(&request.into_inner().container_id).await?;
        respond(v1::RemoveContainerResponse {})
    }

    async fn list_containers(
        &self,
        request: Request<v1::ListContainersRequest>,
    ) -> RpcResult<v1::ListContainersResponse> {
        let filter = request.into_inner().filter.unwrap_or_default();
        respond(v1::ListContainersResponse { containers: self.pods.list_containers(&filter) })
    }

    async fn container_status(
        &self,
        request: Request<v1::ContainerStatusRequest>,
    ) -> RpcResult<v1::ContainerStatusResponse> {
        let status = self.pods.container_status(&request.get_ref().container_id)?;
        create_log_for_client(request.metadata(), &status);
        respond(v1::ContainerStatusResponse { status: Some(status), ..Default::default() })
    }

    async fn update_container_resources(
        &self,
        request: Request<v1::UpdateContainerResourcesRequest>,
    ) -> RpcResult<v1::UpdateContainerResourcesResponse> {
        let v1::UpdateContainerResourcesRequest { container_id, linux, windows, .. } = request.into_inner();
        if windows.is_some() {
            return Err(Status::invalid_argument("this is not a Windows node"));
        }
        self.pods.update_resources(&container_id, linux.unwrap_or_default()).await?;
        respond(v1::UpdateContainerResourcesResponse {})
    }

    async fn reopen_container_log(
        &self,
        request: Request<v1::ReopenContainerLogRequest>,
    ) -> RpcResult<v1::ReopenContainerLogResponse> {
        self.pods.reopen_log(&request.into_inner().container_id).await?;
        respond(v1::ReopenContainerLogResponse {})
    }

    async fn exec_sync(&self, request: Request<v1::ExecSyncRequest>) -> RpcResult<v1::ExecSyncResponse> {
        let v1::ExecSyncRequest { container_id, cmd, timeout } = request.into_inner();
        let limit = u64::try_from(timeout).ok().filter(|seconds| *seconds > 0).map(Duration::from_secs);
        let runtime_oci::Output { stdout, stderr, code } = self.pods.exec(&container_id, cmd, limit).await?;
        respond(v1::ExecSyncResponse { stdout, stderr, exit_code: code })
    }

    async fn exec(&self, request: Request<v1::ExecRequest>) -> RpcResult<v1::ExecResponse> {
        let request = request.into_inner();
        self.pods.check_streams(&request.container_id)?;
        self.streams.exec(request).and_then(respond)
    }

    async fn attach(&self, request: Request<v1::AttachRequest>) -> RpcResult<v1::AttachResponse> {
        let request = request.into_inner();
        self.pods.check_streams(&request.container_id)?;
        self.streams.attach(request).and_then(respond)
    }

    async fn port_forward(&self, request: Request<v1::PortForwardRequest>) -> RpcResult<v1::PortForwardResponse> {
        let request = request.into_inner();
        self.pods.check_ports(&request.pod_sandbox_id)?;
        self.streams.port_forward(request).and_then(respond)
    }

    async fn container_stats(
        &self,
        request: Request<v1::ContainerStatsRequest>,
    ) -> RpcResult<v1::ContainerStatsResponse> {
        let id = request.into_inner().container_id;
        let mut stats = self.pods.container_stats(&id).await?;
        stats.writable_layer = self.pods.clone().writable_layer_usage(&id).await?;
        respond(v1::ContainerStatsResponse { stats: Some(stats) })
    }

    async fn list_container_stats(
        &self,
        request: Request<v1::ListContainerStatsRequest>,
    ) -> RpcResult<v1::ListContainerStatsResponse> {
        let filter = request.into_inner().filter.unwrap_or_default();
        respond(v1::ListContainerStatsResponse { stats: self.pods.list_container_stats(&filter).await })
    }

    async fn pod_sandbox_stats(
        &self,
        request: Request<v1::PodSandboxStatsRequest>,
    ) -> RpcResult<v1::PodSandboxStatsResponse> {
        let stats = self.pods.sandbox_stats(&request.into_inner().pod_sandbox_id).await?;
        respond(v1::PodSandboxStatsResponse { stats: Some(stats) })
    }

    async fn list_pod_sandbox_stats(
        &self,
        request: Request<v1::ListPodSandboxStatsRequest>,
    ) -> RpcResult<v1::ListPodSandboxStatsResponse> {
        let filter = request.into_inner().filter.unwrap_or_default();
        respond(v1::ListPodSandboxStatsResponse { stats: self.pods.list_sandbox_stats(&filter).await })
    }

    async fn update_runtime_config(
        &self,
        request: Request<v1::UpdateRuntimeConfigRequest>,
    ) -> RpcResult<v1::UpdateRuntimeConfigResponse> {
        let network = request.into_inner().runtime_config.and_then(|config| config.network_config);
        if let Some(network) = network.filter(|network| !network.pod_cidr.is_empty()) {
            self.pods.set_pod_cidr(&network.pod_cidr).map_err(|error| Status::invalid_argument(error.to_string()))?;
        }
        respond(v1::UpdateRuntimeConfigResponse {})
    }

    async fn checkpoint_container(
        &self,
        _: Request<v1::CheckpointContainerRequest>,
    ) -> RpcResult<v1::CheckpointContainerResponse> {
        unimplemented("checkpoint")
    }

    type GetContainerEventsStream = EventStream;

    async fn get_container_events(&self, request: Request<v1::GetEventsRequest>) -> RpcResult<EventStream> {
        // Subscribe first, so that no change after the initial state is missed.
        let events = self.pods.events.subscribe(self.pods.shutdown.clone());
        if !wants_initial_events(request.metadata()) {
            return respond(events);
        }

        let initial = self.pods.clone().initial_events();
        let extensions = Extensions {
            initial_events: Some(initial.len()),
            probes: self.serves_probes,
            service_env: true,
            deferred_files: true,
        };
        let mut response = Response::new(stream::iter(initial.map(Ok)).chain(events).boxed());
        extensions.encode(response.metadata_mut());
        Ok(response)
    }

    async fn list_metric_descriptors(
        &self,
        _: Request<v1::ListMetricDescriptorsRequest>,
    ) -> RpcResult<v1::ListMetricDescriptorsResponse> {
        respond(v1::ListMetricDescriptorsResponse { descriptors: metric_descriptors() })
    }

    async fn list_pod_sandbox_metrics(
        &self,
        request: Request<v1::ListPodSandboxMetricsRequest>,
    ) -> RpcResult<v1::ListPodSandboxMetricsResponse> {
        let metadata = request.metadata();
        let pod_uids = metadata.get(service_traffic::stats::CRI_PODS_KEY).and_then(|uids| uids.to_str().ok());
        let only_http = metadata.contains_key(cri::extensions::ONLY_HTTP_METRICS);
        let pod_metrics = self.pods.list_metrics(pod_uids, only_http).await;
        respond(v1::ListPodSandboxMetricsResponse { pod_metrics })
    }

    async fn runtime_config(&self, _: Request<v1::RuntimeConfigRequest>) -> RpcResult<v1::RuntimeConfigResponse> {
        // The runtime writes to cgroupfs directly and does not use systemd.
        let linux = v1::LinuxRuntimeConfiguration { cgroup_driver: v1::CgroupDriver::Cgroupfs as i32 };
        respond(v1::RuntimeConfigResponse { linux: Some(linux) })
    }
}
