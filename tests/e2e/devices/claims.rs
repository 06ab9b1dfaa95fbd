//! ResourceClaims, with a DRA driver that hands over a device through CDI.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use futures::{StreamExt, stream};
use plugin_api::{Request, dra::*, registration::*};
use serde_json::json;
use test_support::Pty;
use tonic::Status;

use super::{PORT, assert_echoes, linux_echo, pod_resources, wait_for_health, wait_for_log, wasm_echo};
use crate::{
    cluster::Cluster,
    linux,
    manifest::Pod,
    plugin_server::{self, Call, PluginServer, Reply, Requests},
};

const NAME: &str = "serial.example.com";
fn with_claim(pod: Pod) -> Pod {
    pod.container("resources: {claims: [{name: port}]}").spec("resourceClaims: [{name: port, resourceClaimName: port}]")
}

struct Driver {
    spec: PathBuf,
    device: PathBuf,
    requests: Requests,
}

impl Driver {
    fn start(self: &Arc<Self>, kubelet_dir: &Path) -> PluginServer {
        let driver = self.clone();
        PluginServer::start(&kubelet_dir.join("plugins_registry/serial.sock"), move |call| driver.clone().route(call))
    }

    async fn route(self: Arc<Self>, call: Call) -> Reply {
        let info = PluginInfo {
            kind: DRA_PLUGIN.into(),
            name: NAME.into(),
            endpoint: String::new(),
            supported_versions: vec![V1.into()],
        };
        match call.uri().path() {
            InfoRequest::PATH => self.requests.serve(call, |_: InfoRequest| Ok(info.clone())).await,
            RegistrationStatus::PATH => self.requests.serve(call, |_: RegistrationStatus| Ok(())).await,
            NodePrepareResourcesRequest::PATH => self.requests.serve(call, |request| self.prepare(request)).await,
            NodeUnprepareResourcesRequest::PATH => self.requests.serve(call, |request| self.unprepare(request)).await,
            NodeWatchResourcesRequest::PATH => {
                plugin_server::stream(call, |_: NodeWatchResourcesRequest| {
                    stream::iter([health()]).chain(stream::pending())
                })
                .await
            }
            other => Status::unimplemented(other).into_http(),
        }
    }

    fn prepare(&self, mut request: NodePrepareResourcesRequest) -> Result<NodePrepareResourcesResponse, Status> {
        let edits = json!({"deviceNodes": [{"path": PORT, "hostPath": self.device}]});
        let spec = json!({"cdiVersion": "0.7.0", "kind": "example.com/serial", "devices": [{"name": "first", "containerEdits": edits}]});
        fs::write(&self.spec, spec.to_string())?;

        let device = Device {
            request_names: vec!["r".into()],
            pool_name: "pool".into(),
            device_name: "first".into(),
            cdi_device_ids: vec!["example.com/serial=first".into()],
            share_id: None,
        };
        let result = NodePrepareResourceResponse { devices: vec![device], error: String::new() };
        Ok(NodePrepareResourcesResponse { claims: [(request.claims.remove(0).uid, result)].into() })
    }

    fn unprepare(&self, mut request: NodeUnprepareResourcesRequest) -> Result<NodeUnprepareResourcesResponse, Status> {
        fs::remove_file(&self.spec)?;
        Ok(NodeUnprepareResourcesResponse { claims: [(request.claims.remove(0).uid, Default::default())].into() })
    }
}

fn health() -> NodeWatchResourcesResponse {
    let device = DeviceHealth {
        device: Some(DeviceIdentifier { pool_name: "pool".into(), device_name: "first".into() }),
        health: HealthStatus::Healthy.into(),
        health_check_timeout_seconds: 3600,
        message: String::new(),
    };
    NodeWatchResourcesResponse { devices: vec![device] }
}

#[test]
fn shared_claim_is_prepared_before_its_first_pod_and_unprepared_after_its_last() {
    test_support::require_root!();
    let dir = tempfile::tempdir().expect("create directory");
    let kubelet_dir = dir.path().join("kubelet");
    // A driver's Pod would make the node claim the directory.
    fs::create_dir_all(kubelet_dir.join("plugins_registry")).expect("create directory");
    let script = format!("mount -t tmpfs run /run; ln -s {} /run/cdi", dir.path().display());
    let flag = format!("--kubelet-dir={}", kubelet_dir.display());
    let (mut cluster, image) =
        linux::cluster_with(|flags| Cluster::up_after_script(&script, &[flags, &[&flag]].concat()));
    cluster.import("probe.wasm", "coracle.local/probe:v1");

    let node = cluster.kubectl(&["get", "nodes", "-o", "jsonpath={.items[0].metadata.name}"]);
    cluster.apply(&format!(
        "apiVersion: resource.k8s.io/v1\nkind: DeviceClass\nmetadata: {{name: serial}}\nspec: {{}}\n---\n\
         apiVersion: resource.k8s.io/v1\nkind: ResourceSlice\nmetadata: {{name: ports}}\n\
         spec: {{driver: {NAME}, nodeName: {node}, pool: {{name: pool, generation: 1, resourceSliceCount: 1}}, devices: [{{name: first}}]}}\n---\n\
         apiVersion: resource.k8s.io/v1\nkind: ResourceClaim\nmetadata: {{name: port}}\n\
         spec: {{devices: {{requests: [{{name: r, exactly: {{deviceClassName: serial}}}}]}}}}\n"
    ));
    cluster.apply(&with_claim(wasm_echo("wasm", "Always")));
    cluster.wait_for_events(&[&format!(
        "wasm FailedPrepareDynamicResources: Failed to prepare dynamic resources: DRA driver {NAME} is not"
    )]);
    assert_eq!(cluster.field("pod/wasm", ".status.phase"), "Pending");

    let pty = Pty::open();
    let driver = Arc::new(Driver {
        spec: dir.path().join("serial.json"),
        device: pty.path().to_owned(),
        requests: Requests::default(),
    });
    let server = driver.start(&kubelet_dir);
    assert_echoes(&cluster, "wasm", &pty);
    wait_for_health(&cluster, "wasm", "Healthy");
    let claim = pod_resources(&kubelet_dir, "wasm").dynamic_resources.remove(0);
    assert_eq!((&*claim.claim_name, &*claim.claim_resources[0].device_name), ("port", "first"));

    cluster.apply(&with_claim(linux_echo("linux", &image)));
    wait_for_log(&cluster, "linux", "opened");
    cluster.kubectl(&["delete", "pod/wasm", "--timeout=60s"]);
    assert_echoes(&cluster, "linux", &pty);
    assert_eq!(driver.requests.of::<NodePrepareResourcesRequest>().len(), 1);
    assert!(driver.spec.exists());

    // The last Pod keeps the claim allocated until the driver is back, also across a restart.
    drop(server);
    cluster.kubectl(&["delete", "pod/linux", "--wait=false"]);
    cluster.wait_for_events(&["linux FailedKillPod: Failed to unprepare dynamic resources"]);
    cluster.kill();
    cluster.start();
    assert_eq!(cluster.field("pod/linux", ".status.phase"), "Running");
    assert_eq!(cluster.field("resourceclaim/port", ".status.reservedFor[*].name"), "linux");

    let _server = driver.start(&kubelet_dir);
    cluster.wait_for("delete", "pod/linux");
    assert!(!driver.spec.exists());
}
