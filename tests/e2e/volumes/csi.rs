//! CSI volumes. The tests stand in for the external-attacher and the external-resizer, and require root.

use std::{net::SocketAddr, path::Path};

use mount_utils::mounts::unmount_under;
use plugin_api::csi::{
    NodePublishVolumeRequest, NodeStageVolumeRequest, NodeUnpublishVolumeRequest, NodeUnstageVolumeRequest,
};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{
    PVC, Unmounter,
    csi_driver::{Driver, NAME},
    mounts_under, run, shell, start_shell,
};
use crate::{cluster::Cluster, http, linux, manifest::Pod};

/// A server and an agent with a kubelet directory of its own, and the PVC `data`.
struct Site {
    cluster: Cluster,
    image: String,
    _mounts: Unmounter,
    dir: TempDir,
}

impl Site {
    fn new(driver_spec: &str, volume_mode: &str) -> Self {
        let dir = tempfile::tempdir().expect("create directory");
        let flag = format!("--kubelet-dir={}", dir.path().display());
        let (cluster, image) = linux::cluster_with(|flags| Cluster::split_with(&[flags, &[&flag]].concat()));
        cluster.import("probe.wasm", "coracle.local/probe:v1");

        let common = format!("accessModes: [ReadWriteOnce], storageClassName: '', volumeMode: {volume_mode}");
        cluster.apply(&format!(
            "apiVersion: storage.k8s.io/v1\nkind: CSIDriver\nmetadata: {{name: {NAME}}}\nspec: {{{driver_spec}}}\n---\n\
             apiVersion: v1\nkind: Secret\nmetadata: {{name: login}}\nstringData: {{password: hidden}}\n---\n\
             apiVersion: v1\nkind: PersistentVolume\nmetadata: {{name: disk}}\n\
             spec: {{{common}, capacity: {{storage: 16Mi}}, csi: {{driver: {NAME}, volumeHandle: disk-1, fsType: ext4, \
             nodeStageSecretRef: {{name: login, namespace: default}}}}}}\n---\n\
             apiVersion: v1\nkind: PersistentVolumeClaim\nmetadata: {{name: data}}\n\
             spec: {{{common}, resources: {{requests: {{storage: 16Mi}}}}}}\n"
        ));
        Self { cluster, image, _mounts: Unmounter(dir.path().to_owned()), dir }
    }

    fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Waits for the VolumeAttachment, sets its status and returns it as `KIND/NAME`.
    fn set_attachment(&self, status: Value) -> String {
        let attachment = self.cluster.poll(|| {
            let names = self.cluster.kubectl(&["get", "volumeattachments", "-o", "name"]);
            names.lines().next().map(str::to_owned).ok_or_else(|| "no VolumeAttachment".to_owned())
        });
        self.patch_status(&attachment, status);
        attachment
    }

    fn attach(&self) -> String {
        self.set_attachment(json!({"attached": true, "attachError": null, "attachmentMetadata": {"lun": "7"}}))
    }

    fn request_node_expansion(&self, size: &str) {
        self.cluster.kubectl(&[
            "patch",
            "pv/disk",
            "-p",
            &json!({"spec": {"capacity": {"storage": size}}}).to_string(),
        ]);
        self.patch_status("pvc/data", json!({"allocatedResourceStatuses": {"storage": "NodeResizePending"}}));
    }

    fn patch_status(&self, object: &str, status: Value) {
        self.cluster.kubectl(&["patch", object, "--subresource=status", "-p", &json!({"status": status}).to_string()]);
    }

    /// Starts the HTTP Pod `web` with the attached volume, and returns the address of its Service.
    fn start_web(&self) -> SocketAddr {
        let cluster = &self.cluster;
        cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");
        cluster.apply(
            "{apiVersion: v1, kind: Service, metadata: {name: web}, \
             spec: {selector: {app: web}, ports: [{port: 8080}]}}",
        );
        cluster.apply(&Pod::http("web").metadata("labels: {app: web}").data(PVC));
        self.attach();
        cluster.wait_for("condition=Ready", "pod/web");
        SocketAddr::new(cluster.field("service/web", ".spec.clusterIP").parse().expect("valid address"), 8080)
    }
}

/// Maps the PVC `data` as a device.
fn with_device(pod: Pod, path: &str) -> Pod {
    pod.volume("d", PVC).container(format!("volumeDevices: [{{name: d, devicePath: {path}}}]"))
}

#[test]
fn volume_is_attached_staged_once_for_linux_and_wasm_pods_and_released() {
    test_support::require_root!();
    let site = Site::new("", "Filesystem");
    let driver = Driver::start(site.dir());
    let cluster = &site.cluster;
    let with_group = |pod: Pod| pod.data(PVC).spec("securityContext: {runAsUser: 1234, fsGroup: 4321}");
    cluster.apply(&with_group(Pod::shell("linux", &site.image, "Always", "sleep 1000")));

    site.set_attachment(json!({"attached": false, "attachError": {"message": "no free slot"}}));
    cluster
        .wait_for_events(&["linux FailedAttachVolume: AttachVolume.Attach failed for volume \"disk\" : no free slot"]);
    cluster.wait_for("create", "csinode/node");
    cluster.wait_for("jsonpath={.spec.drivers[0].allocatable.count}=5", "csinode/node");
    assert_eq!(cluster.field("node/node", ".metadata.labels.rack"), "r1");
    assert_eq!(mounts_under(site.dir()), 0);

    let attachment = site.attach();
    cluster.wait_for("condition=Ready", "pod/linux");
    assert_eq!(shell(cluster, "linux", "echo kept >/data/x; stat -c %g /data/x"), "4321");
    run(cluster, "wasm", &["cat", "/data/x"]);
    assert_eq!(cluster.kubectl(&["logs", "wasm"]), "kept\n");
    let [stage] = &driver.requests::<NodeStageVolumeRequest>()[..] else { panic!("the volume must be staged once") };
    assert_eq!((&*stage.publish_context["lun"], &*stage.secrets["password"]), ("7", "hidden"));

    let metrics = cluster.poll(|| {
        let metrics = cluster.kubectl(&["get", "--raw", "/api/v1/nodes/node/proxy/metrics"]);
        let line = metrics.lines().find(|line| line.starts_with("kubelet_volume_stats_capacity_bytes"));
        line.map(str::to_owned).ok_or_else(|| "no volume statistics".to_owned())
    });
    assert!(metrics.ends_with("persistentvolumeclaim=\"data\"} 16777216"), "{metrics}");

    // A Pod that has succeeded does not hold the volume.
    assert!(driver.requests::<NodeUnstageVolumeRequest>().is_empty());
    cluster.kubectl(&["delete", "pod/linux", "--timeout=60s"]);
    cluster.wait_for("delete", &attachment);
    assert_eq!(mounts_under(site.dir()), 0);
    for dir in ["pods".to_owned(), format!("plugins/kubernetes.io/csi/{NAME}")] {
        assert_eq!(site.dir().join(&dir).read_dir().expect("drivers may mount it").count(), 0, "{dir}");
    }
    assert_eq!(cluster.field("node/node", ".status['volumesInUse','volumesAttached']"), "");
}

#[test]
fn attachment_is_deleted_when_a_late_csidriver_needs_none() {
    test_support::require_root!();
    let site = Site::new("", "Filesystem");
    let _driver = Driver::start(site.dir());
    let cluster = &site.cluster;
    cluster.kubectl(&["delete", "csidriver", NAME]);
    cluster.apply(&Pod::shell("p", &site.image, "Always", "sleep 1000").data(PVC));
    let attachment = site.set_attachment(json!({"attached": false}));
    cluster.wait_for("jsonpath={.status.volumesInUse}", "node/node");

    cluster.apply(&format!("{{apiVersion: storage.k8s.io/v1, kind: CSIDriver, metadata: {{name: {NAME}}}, spec: {{attachRequired: false}}}}"));
    cluster.wait_for("condition=Ready", "pod/p");
    cluster.wait_for("delete", &attachment);
    cluster.kubectl(&["delete", "pod/p", "--timeout=60s"]);
}

#[test]
fn block_volume_is_mapped_and_expanded_online() {
    test_support::require_root!();
    let site = Site::new("attachRequired: false", "Block");
    let _driver = Driver::start(site.dir());
    let cluster = &site.cluster;
    start_shell(cluster, &site.image, "plain", |pod| with_device(pod, "/dev/data"));
    start_shell(cluster, &site.image, "privileged", |pod| {
        with_device(pod.container("securityContext: {privileged: true}"), "/dev/data")
    });

    site.request_node_expansion("2Gi");
    cluster.wait_for("jsonpath={.status.allocatedResourceStatuses.storage}=NodeResizeInfeasible", "pvc/data");
    site.request_node_expansion("32Mi");
    cluster.wait_for("jsonpath={.status.capacity.storage}=32Mi", "pvc/data");
    for pod in ["plain", "privileged"] {
        assert_eq!(shell(cluster, pod, "blockdev --getsize64 /dev/data"), "33554432", "{pod}");
    }

    cluster.kubectl(&["delete", "pods", "--all", "--timeout=60s"]);
    assert_eq!(mounts_under(site.dir()), 0);
}

#[test]
fn block_volume_is_mapped_outside_dev() {
    test_support::require_root!();
    let site = Site::new("attachRequired: false", "Block");
    let _driver = Driver::start(site.dir());
    let cluster = &site.cluster;

    for (pod, path, security) in [
        ("plain", "/opt/disks/0", ""),
        ("privileged", "/devices", "privileged: true"),
        ("read-only-root", "/disk", "readOnlyRootFilesystem: true"),
    ] {
        start_shell(cluster, &site.image, pod, |pod| {
            with_device(pod.container(format!("securityContext: {{{security}}}")), path)
        });
        assert_eq!(shell(cluster, pod, &format!("blockdev --getsize64 {path}")), "16777216", "{pod}");
    }
    cluster.kubectl(&["delete", "pods", "--all", "--timeout=60s"]);
}

#[test]
fn volume_used_in_the_wrong_mode_fails_to_mount() {
    test_support::require_root!();
    for (mode, field) in [("Block", "volumeMounts"), ("Filesystem", "volumeDevices")] {
        let site = Site::new("attachRequired: false", mode);
        let driver = Driver::start(site.dir());
        let pod = Pod::shell("p", &site.image, "Never", "true");
        site.cluster.apply(&if field == "volumeMounts" { pod.data(PVC) } else { with_device(pod, "/dev/data") });

        site.cluster.wait_for_events(&[&format!(
            "p FailedMount: MountVolume.SetUp failed for volume \"d\" : volume d has volumeMode {mode}, but is specified in {field}"
        )]);
        assert!(driver.requests::<NodeStageVolumeRequest>().is_empty(), "{mode}");
    }
}

#[test]
fn unused_volumes_are_not_set_up_until_a_container_mounts_them() {
    test_support::require_root!();
    let site = Site::new("attachRequired: false", "Filesystem");
    let driver = Driver::start(site.dir());
    let cluster = &site.cluster;
    start_shell(cluster, &site.image, "p", |pod| {
        pod.volume("d", PVC)
            .volume("login", "secret: {secretName: login}")
            .volume("absent", "secret: {secretName: absent}")
    });
    assert!(driver.requests::<NodeStageVolumeRequest>().is_empty());

    let debugger = json!({
        "name": "debugger", "image": site.image, "command": ["sh", "-c", "ls /data; cat /login/password"],
        "volumeMounts": [{"name": "d", "mountPath": "/data"}, {"name": "login", "mountPath": "/login"}],
    });
    let patch = json!({"spec": {"ephemeralContainers": [debugger]}}).to_string();
    cluster.kubectl(&["patch", "pod/p", "--subresource=ephemeralcontainers", "-p", &patch]);
    cluster.wait_for("jsonpath={.status.ephemeralContainerStatuses[0].state.terminated.reason}=Completed", "pod/p");
    assert_eq!(cluster.kubectl(&["logs", "p", "-c", "debugger"]).trim(), "lost+found\nhidden");

    cluster.kubectl(&["delete", "pod/p", "--timeout=60s"]);
    assert_eq!(mounts_under(site.dir()), 0);
}

#[test]
fn inline_volume_gets_the_identity_secret_and_token_of_its_pod() {
    test_support::require_root!();
    let site = Site::new(
        "volumeLifecycleModes: [Ephemeral], podInfoOnMount: true, tokenRequests: [{audience: vault}]",
        "Filesystem",
    );
    let driver = Driver::start(site.dir());
    let cluster = &site.cluster;
    let source = format!("csi: {{driver: {NAME}, nodePublishSecretRef: {{name: login}}}}");
    cluster.apply(&Pod::probe("inline", &["cat", "/data/x"]).data(source));
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/inline");
    assert_eq!(cluster.kubectl(&["logs", "inline"]), "inline\n");

    let request = driver.requests::<NodePublishVolumeRequest>().remove(0);
    let context = |key: &str| request.volume_context[&format!("csi.storage.k8s.io/{key}")].as_str();
    assert_eq!([context("pod.name"), context("ephemeral"), &request.secrets["password"]], ["inline", "true", "hidden"]);
    let tokens: Value = serde_json::from_str(context("serviceAccount.tokens")).expect("valid JSON");
    let spec = json!({"token": tokens["vault"]["token"], "audiences": ["vault"]});
    let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": spec}).to_string();
    let user = cluster
        .kubectl_with(&["create", "--validate=false", "-f", "-", "-o", "jsonpath={.status.user.username}"], &review);
    assert_eq!(user, "system:serviceaccount:default:default");

    cluster.apply(&Pod::probe("persistent", &["env"]).data(PVC));
    cluster.wait_for_events(&["volume mode \"Persistent\" not supported by driver"]);
}

#[test]
fn pod_whose_volumes_the_driver_rejects_can_be_deleted() {
    test_support::require_root!();
    let site = Site::new("attachRequired: false, volumeLifecycleModes: [Persistent, Ephemeral]", "Filesystem");
    let driver = Driver::start(site.dir());
    driver.reject_volumes();
    let cluster = &site.cluster;
    let inline = format!("csi: {{driver: {NAME}}}");
    cluster.apply(&Pod::probe("staged", &["env"]).data(PVC));
    cluster.apply(&Pod::probe("inline", &["env"]).data(inline));
    cluster.wait_for_events(&[
        "staged FailedMount: MountVolume.MountDevice failed for volume \"disk\" : rpc error: code = InvalidArgument",
        "inline FailedMount: MountVolume.SetUp failed for volume \"d\" : rpc error: code = InvalidArgument",
    ]);

    cluster.kubectl(&["delete", "pods", "--all", "--timeout=30s"]);
    assert!(driver.requests::<NodeUnpublishVolumeRequest>().is_empty());
    assert!(driver.requests::<NodeUnstageVolumeRequest>().is_empty());
}

#[test]
fn missing_or_hung_driver_is_reported_and_blocks_no_other_pod() {
    test_support::require_root!();
    let site = Site::new("attachRequired: false", "Filesystem");
    let cluster = &site.cluster;
    cluster.apply(&Pod::probe("early", &["env"]).data(PVC));
    cluster.wait_for_events(&[&format!("driver name {NAME} not found in the list of registered CSI drivers")]);
    cluster.kubectl(&["delete", "pod/early", "--timeout=60s"]);

    let driver = Driver::start(site.dir());
    cluster.wait_for("create", "csinode/node");
    cluster.wait_for("jsonpath={.spec.drivers[0].nodeID}=id-1", "csinode/node");
    driver.set_hung(true);
    cluster.apply(&Pod::probe("waits", &["write", "/data/x", "x"]).data(PVC));
    cluster.wait_for_events(&["waits SlowVolumeOperation: Still waiting to mount volume \"disk\""]);
    cluster.apply(&Pod::probe("other", &["env"]));
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/other");

    driver.set_hung(false);
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/waits");
}

#[test]
fn volume_of_a_pod_deleted_during_a_restart_stays_attached_until_it_is_unmounted() {
    test_support::require_root!();
    let mut site = Site::new("", "Filesystem");
    let driver = Driver::start(site.dir());
    site.start_web();
    run(&site.cluster, "writes", &["write", "/data/x", "kept"]);
    let attachment = site.attach();

    drop(driver);
    site.cluster.kill_agent();
    site.cluster.kubectl(&["delete", "pods", "--all", "--force"]);
    site.cluster.start_agent();
    site.cluster.wait_for_events(&["node FailedUnmount: UnmountVolume.TearDown failed for volume \"disk\""]);
    assert_eq!(site.cluster.field(&attachment, ".status.attached"), "true");

    let _driver = Driver::start(site.dir());
    site.cluster.wait_for("delete", &attachment);
    assert_eq!(mounts_under(site.dir()), 0);
    assert_eq!(http::get_until_ok(site.start_web(), "/cat/data/x").0.body, "kept");
    site.cluster.kubectl(&["delete", "pod/web", "--timeout=60s"]);
    assert_eq!(mounts_under(site.dir()), 0);
}

#[test]
fn node_remounts_its_volumes_after_a_reboot_without_a_server() {
    test_support::require_root!();
    let mut site = Site::new("", "Filesystem");
    let driver = Driver::start(site.dir());
    let service = site.start_web();
    run(&site.cluster, "writes", &["write", "/data/x", "kept"]);
    site.cluster.kubectl(&["delete", "pod/writes", "--timeout=60s"]);
    http::get_until_ok(service, "/");

    site.cluster.kill();
    site.cluster.shut_down_node();
    drop(driver);
    unmount_under(site.dir()).expect("unmount volumes");
    site.cluster.start_agent();
    let driver = Driver::start(site.dir());

    assert_eq!(http::get_until_ok(service, "/cat/data/x").0.body, "kept");
    let stage = driver.requests::<NodeStageVolumeRequest>().remove(0);
    assert_eq!((&*stage.publish_context["lun"], &*stage.secrets["password"]), ("7", "hidden"));
    assert!(driver.requests::<NodeUnpublishVolumeRequest>().is_empty());
}

#[test]
fn mounts_of_a_driver_pod_reach_a_host_with_private_mounts() {
    test_support::require_root!();
    let temp = tempfile::tempdir().expect("create directory");
    let dir = temp.path().join("kubelet");
    let flag = format!("--kubelet-dir={}", dir.display());
    let (cluster, image) =
        linux::cluster_with(|flags| Cluster::up_after_script("mount --make-rprivate /", &[flags, &[&flag]].concat()));
    assert!(!dir.join("pods").exists(), "a node without drivers does not claim the kubelet directory");

    start_shell(&cluster, &image, "driver", |pod| {
        pod.container("securityContext: {privileged: true}")
            .volume("d", format!("hostPath: {{path: {}/pods, type: Directory}}", dir.display()))
            .mount("name: d, mountPath: /pods, mountPropagation: Bidirectional")
    });
    shell(&cluster, "driver", "mkdir /pods/v; mount -t tmpfs v /pods/v; touch /pods/v/x");
    assert!(Path::new(&format!("/proc/{}/root{}/pods/v/x", cluster.pid(), dir.display())).exists());
}
