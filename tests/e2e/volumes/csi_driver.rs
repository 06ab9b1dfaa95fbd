//! A CSI node plugin and its registrar, served over gRPC. Each volume is an ext4 image on a loop device.

use std::{
    path::{Path, PathBuf},
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use mount_utils::mounts::is_mount_point;
use plugin_api::{Request, csi::*, registration::*};
use tokio::sync::watch;
use tonic::Status;

use crate::plugin_server::{Call, PluginServer, Reply, Requests};

pub const NAME: &str = "loop.example.com";

/// A running driver. Dropping it leaves its mounts, as a crash would.
pub struct Driver {
    state: Arc<State>,
    _server: PluginServer,
}

struct State {
    images: PathBuf,
    requests: Requests,
    is_hung: watch::Sender<bool>,
    rejects_volumes: AtomicBool,
}

impl Driver {
    /// Starts the driver in a kubelet directory.
    pub fn start(kubelet_dir: &Path) -> Self {
        let state = Arc::new(State {
            images: kubelet_dir.to_owned(),
            requests: Requests::default(),
            is_hung: watch::Sender::default(),
            rejects_volumes: AtomicBool::new(false),
        });
        let shared = state.clone();
        let socket = kubelet_dir.join("plugins_registry/loop.sock");
        Self { state, _server: PluginServer::start(&socket, move |call| shared.clone().route(call)) }
    }

    /// Returns the received requests of one method.
    pub fn requests<R: Request + Clone>(&self) -> Vec<R> {
        self.state.requests.of()
    }

    /// Holds back all responses, or releases them.
    pub fn set_hung(&self, is_hung: bool) {
        self.state.is_hung.send_replace(is_hung);
    }

    /// Fails every further operation on a volume with `InvalidArgument`.
    pub fn reject_volumes(&self) {
        self.state.rejects_volumes.store(true, Ordering::Relaxed);
    }
}

impl State {
    async fn route(self: Arc<Self>, request: Call) -> Reply {
        self.is_hung.subscribe().wait_for(|is_hung| !is_hung).await.expect("the sender exists");

        match request.uri().path() {
            InfoRequest::PATH => self.serve(request, Self::plugin_info).await,
            RegistrationStatus::PATH => self.serve(request, |_, _: RegistrationStatus| Ok(())).await,
            NodeGetInfoRequest::PATH => self.serve(request, Self::node_info).await,
            NodeGetCapabilitiesRequest::PATH => self.serve(request, Self::capabilities).await,
            NodeStageVolumeRequest::PATH => self.serve(request, Self::stage).await,
            NodePublishVolumeRequest::PATH => self.serve(request, Self::publish).await,
            NodeUnpublishVolumeRequest::PATH => self.serve(request, Self::unpublish).await,
            NodeUnstageVolumeRequest::PATH => self.serve(request, Self::unstage).await,
            NodeExpandVolumeRequest::PATH => self.serve(request, Self::expand).await,
            NodeGetVolumeStatsRequest::PATH => self.serve(request, Self::stats).await,
            other => Status::unimplemented(other).into_http(),
        }
    }

    async fn serve<R: Request + Clone>(
        &self,
        call: Call,
        method: fn(&Self, R) -> Result<R::Response, Status>,
    ) -> Reply {
        self.requests.serve(call, |request| method(self, request)).await
    }

    fn plugin_info(&self, _: InfoRequest) -> Result<PluginInfo, Status> {
        Ok(PluginInfo {
            kind: CSI_PLUGIN.into(),
            name: NAME.into(),
            endpoint: String::new(),
            supported_versions: vec!["1.0.0".into()],
        })
    }

    fn node_info(&self, _: NodeGetInfoRequest) -> Result<NodeGetInfoResponse, Status> {
        let topology = Topology { segments: [("rack".to_owned(), "r1".to_owned())].into() };
        Ok(NodeGetInfoResponse { node_id: "id-1".into(), max_volumes_per_node: 5, accessible_topology: Some(topology) })
    }

    fn capabilities(&self, _: NodeGetCapabilitiesRequest) -> Result<NodeGetCapabilitiesResponse, Status> {
        let kinds = [Capability::StageUnstageVolume, Capability::GetVolumeStats, Capability::ExpandVolume];
        let capabilities = kinds.map(|kind| NodeServiceCapability { rpc: Some(RpcCapability { kind: kind.into() }) });
        Ok(NodeGetCapabilitiesResponse { capabilities: capabilities.into() })
    }

    fn stage(&self, request: NodeStageVolumeRequest) -> Result<(), Status> {
        self.run(&request.volume_id, "", "[ -e $image ] || mkfs.ext4 -q $image 16M")?;
        // A block volume is mounted too, so that its loop device is freed even if the test is killed.
        self.run(&request.volume_id, &request.staging_target_path, "mountpoint -q $path || mount -o loop $image $path")
    }

    fn publish(&self, request: NodePublishVolumeRequest) -> Result<(), Status> {
        let script = match request.staging_target_path.as_str() {
            _ if is_mount_point(request.target_path.as_ref())? => return Ok(()),
            _ if request.volume_capability.is_some_and(|volume| volume.block.is_some()) => {
                "touch $path; mount --bind $(device) $path".to_owned()
            }
            "" => "mkdir $path; mount -t tmpfs inline $path; echo inline >$path/x".to_owned(),
            staging => format!("mountpoint -q {staging}; mkdir -p $path; mount --bind {staging} $path"),
        };
        self.run(&request.volume_id, &request.target_path, &script)
    }

    fn unpublish(&self, request: NodeUnpublishVolumeRequest) -> Result<(), Status> {
        self.run(&request.volume_id, &request.target_path, "! mountpoint -q $path || umount $path")
    }

    fn unstage(&self, request: NodeUnstageVolumeRequest) -> Result<(), Status> {
        self.run(&request.volume_id, &request.staging_target_path, "! mountpoint -q $path || umount $path")
    }

    fn expand(&self, request: NodeExpandVolumeRequest) -> Result<NodeExpandVolumeResponse, Status> {
        let capacity_bytes = request.capacity_range.unwrap_or_default().required_bytes;
        if capacity_bytes > 1 << 30 {
            return Err(Status::out_of_range("the limit is 1Gi"));
        }
        self.run(&request.volume_id, "", &format!("truncate -s {capacity_bytes} $image; losetup -c $(device)"))?;
        Ok(NodeExpandVolumeResponse { capacity_bytes })
    }

    fn stats(&self, request: NodeGetVolumeStatsRequest) -> Result<NodeGetVolumeStatsResponse, Status> {
        let total = self.images.join(request.volume_id).metadata()?.len().cast_signed();
        Ok(NodeGetVolumeStatsResponse {
            usage: vec![VolumeUsage { total, unit: Unit::Bytes.into(), ..Default::default() }],
        })
    }

    fn run(&self, volume: &str, path: &str, script: &str) -> Result<(), Status> {
        if self.rejects_volumes.load(Ordering::Relaxed) {
            return Err(Status::invalid_argument("malformed volume ID"));
        }

        let script = format!("device() {{ losetup -nO NAME -j $image; }}; {script}");
        let output = Command::new("sh")
            .args(["-ec", &script])
            .env("image", self.images.join(volume))
            .env("path", path)
            .output()?;
        if output.status.success() { Ok(()) } else { Err(Status::internal(String::from_utf8_lossy(&output.stderr))) }
    }
}
