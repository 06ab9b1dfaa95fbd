//! Dynamic provisioning of local PersistentVolumes.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use super::{PVC, Unmounter, mounts_under, resize, run, shell, start_shell, with_pvc};
use crate::{cluster::Cluster, linux, manifest::Pod};

pub(super) fn pvc(extra: &str) -> String {
    format!(
        "apiVersion: v1\nkind: PersistentVolumeClaim\nmetadata: {{name: data}}\n\
         spec: {{resources: {{requests: {{storage: 1Mi}}}}, {extra}}}\n"
    )
}

/// Waits for the default StorageClass and creates a PVC that names no class.
pub(super) fn create_default_pvc(cluster: &Cluster) {
    cluster.wait_for("create", "storageclass/local");
    cluster.apply(&pvc("accessModes: [ReadWriteOnce]"));
}

/// Returns the PVC's bound volume, as `pv/NAME`, and its directory.
pub(super) fn volume(cluster: &Cluster) -> (String, PathBuf) {
    let volume = format!("pv/{}", cluster.field("pvc/data", ".spec.volumeName"));
    let dir = cluster.field(&volume, ".spec.local.path").into();
    (volume, dir)
}

#[test]
fn provisioned_volume_outlives_pods_and_is_deleted_with_its_pvc() {
    let cluster = Cluster::up();
    cluster.import("probe.wasm", "coracle.local/probe:v1");
    create_default_pvc(&cluster);
    run(&cluster, "writes", &["write", "/data/x", "kept"]);
    cluster.kubectl(&["delete", "pod", "writes", "--timeout=60s"]);
    run(&cluster, "reads", &["cat", "/data/x"]);
    assert!(cluster.kubectl(&["logs", "reads"]).contains("kept"));

    let (volume, dir) = volume(&cluster);
    assert_eq!(std::fs::read_to_string(dir.join("x")).expect("read file").trim(), "kept");
    let events = ["data Provisioning: ", "data ProvisioningSucceeded: Successfully provisioned volume pvc-"];
    cluster.wait_for_events(&events);

    // A deleted StorageClass is re-created.
    cluster.kubectl(&["delete", "storageclass", "local"]);
    cluster.wait_for("create", "storageclass/local");
    cluster.kubectl(&["delete", "pod", "reads", "--timeout=60s"]);
    cluster.kubectl(&["delete", "pvc", "data", "--timeout=60s"]);
    cluster.wait_for("delete", &volume);
    assert!(!dir.exists() && dir.parent().is_some_and(Path::exists));
}

#[test]
fn immediate_binding_provisions_without_a_pod_once_a_node_is_usable() {
    let cluster = Cluster::up();
    cluster.wait_for("create", "storageclass/local");
    cluster.kubectl(&["taint", "nodes", "--all", "busy:NoSchedule"]);
    cluster.apply(
        "{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: now}, provisioner: coracle.dev/local}",
    );
    cluster.apply(&pvc("accessModes: [ReadWriteOnce], storageClassName: now"));
    cluster.wait_for_events(&[
        "data ProvisioningFailed: failed to provision volume with StorageClass \"now\": no ready node",
    ]);

    cluster.kubectl(&["taint", "nodes", "--all", "busy-"]);
    cluster.wait_for("jsonpath={.status.phase}=Bound", "pvc/data");
    // No Pod has made the node create the directory.
    let (volume, _) = volume(&cluster);
    cluster.kubectl(&["delete", "pvc", "data", "--timeout=60s"]);
    cluster.wait_for("delete", &volume);
}

#[test]
fn class_of_local_path_provisioner_is_served_unless_that_is_installed() {
    let cluster = Cluster::up();
    cluster.wait_for("create", "storageclass/local");
    cluster.kubectl(&[
        "create",
        "deployment",
        "real",
        "--image=coracle.local/local-path-provisioner:v1",
        "--replicas=0",
    ]);
    // The Deployment controller shares its informer with the provisioner.
    cluster.wait_for("jsonpath={.status.observedGeneration}=1", "deployment/real");
    cluster.apply("{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: k3s}, provisioner: rancher.io/local-path}");
    cluster.apply(&pvc("accessModes: [ReadWriteOnce], storageClassName: k3s"));
    cluster.wait_for_events(&["data ExternalProvisioning: "]);

    // The only worker has handled the first PVC once it has provisioned a later one.
    cluster.apply(
        "{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: now}, provisioner: coracle.dev/local}",
    );
    cluster.apply(&pvc("accessModes: [ReadWriteOnce], storageClassName: now").replace("name: data", "name: later"));
    cluster.wait_for("jsonpath={.status.phase}=Bound", "pvc/later");
    assert_eq!(cluster.field("pvc/data", ".status.phase"), "Pending");

    cluster.kubectl(&["delete", "deployment", "real"]);
    cluster.wait_for("jsonpath={.status.phase}=Bound", "pvc/data");
    let (volume, _) = volume(&cluster);
    cluster.kubectl(&["delete", "pvc", "data", "--timeout=60s"]);
    cluster.wait_for("delete", &volume);
}

#[test]
fn unsupported_access_mode_fails_provisioning() {
    let cluster = Cluster::up();
    cluster.import("probe.wasm", "coracle.local/probe:v1");
    cluster.wait_for("create", "storageclass/local");
    cluster.apply(&pvc("accessModes: [ReadWriteMany]"));
    cluster.apply(&Pod::probe("p", &["env"]).data(PVC));
    let message =
        "data ProvisioningFailed: failed to provision volume with StorageClass \"local\": access mode ReadWriteMany";
    cluster.wait_for_events(&[message]);
}

#[test]
fn released_volume_is_deleted_when_its_node_returns() {
    let mut cluster = Cluster::split();
    cluster.import("probe.wasm", "coracle.local/probe:v1");
    create_default_pvc(&cluster);
    run(&cluster, "writes", &["write", "/data/x", "kept"]);
    let (volume, dir) = volume(&cluster);
    cluster.kubectl(&["delete", "pod", "writes", "--timeout=60s"]);
    cluster.stop_agent();
    cluster.kubectl(&["delete", "pvc", "data", "--timeout=60s"]);
    cluster.wait_for_events(&[&format!("{} VolumeFailedDelete: ", volume.trim_start_matches("pv/"))]);
    assert_eq!((cluster.field(&volume, ".status.phase").as_str(), dir.exists()), ("Released", true));

    cluster.start_agent();
    cluster.wait_for("delete", &volume);
    assert!(!dir.exists());
}

#[test]
fn local_volumes_can_be_disabled() {
    let cluster = Cluster::up_with(&["--local-volumes=false"]);
    cluster.wait_for("condition=Ready", "node/node");
    assert_eq!(cluster.field("node/node", ".metadata.annotations.coracle\\.dev/local-volumes"), "");
    assert_eq!(cluster.kubectl(&["get", "storageclass", "-o", "name"]), "");
}

#[test]
fn volume_is_writable_by_non_root_containers() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    create_default_pvc(&cluster);
    let users = "securityContext: {runAsUser: 1234, runAsGroup: 1234, fsGroup: 4321}";
    let script = "echo kept >/data/x && stat -c '%u %g' /data/x";
    cluster.apply(&Pod::shell("p", &image, "Never", script).data(PVC).spec(users));
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/p");
    assert_eq!(cluster.kubectl(&["logs", "p"]).trim(), "1234 4321");
}

#[test]
fn fs_group_applies_to_existing_files_unless_another_pod_uses_them() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    create_default_pvc(&cluster);
    start_shell(&cluster, &image, "root", with_pvc);
    shell(&cluster, "root", "umask 077; mkdir /data/dir; echo kept >/data/dir/x");

    let with_group = |pod: Pod| pod.data(PVC).spec("securityContext: {runAsUser: 1234, fsGroup: 4321}");
    start_shell(&cluster, &image, "beside", with_group);
    assert_eq!(shell(&cluster, "beside", "stat -c '%g %a' /data/dir"), "0 700");

    cluster.kubectl(&["delete", "pods", "--all", "--timeout=60s"]);
    start_shell(&cluster, &image, "after", with_group);
    assert_eq!(shell(&cluster, "after", "cat /data/dir/x; stat -c '%g %a' /data/dir/x"), "kept\n4321 660");
}

/// A loop device, which is detached on drop.
struct Disk(String);

impl Disk {
    fn blank(file: &Path) -> Self {
        std::fs::File::create(file).and_then(|file| file.set_len(16 << 20)).expect("create file");
        let output = Command::new("losetup").args(["--find", "--show"]).arg(file).output().expect("run losetup");
        assert!(output.status.success(), "{output:?}");
        Self(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // The test may be panicking already.
        let _ = Command::new("losetup").args(["--detach", &self.0]).status();
    }
}

#[test]
fn blank_disk_is_formatted_once_and_one_with_a_partition_table_never() {
    test_support::require_root!();
    let cluster = Cluster::up();
    cluster.import("probe.wasm", "coracle.local/probe:v1");
    let disk = Disk::blank(&cluster.data().join("disk"));
    let mounts = Unmounter(cluster.data().join("agent/kubelet/mounts"));
    // The kernel rejects writes while one of the kubelet's attempts to mount the device holds it.
    let write_sector =
        |sector: &[u8]| cluster.poll(|| std::fs::write(&disk.0, sector).map_err(|error| error.to_string()));

    // An MBR with one Linux partition.
    let mut mbr = [0; 512];
    mbr[446..462].copy_from_slice(&[0, 0, 2, 0, 0x83, 0, 9, 0, 1, 0, 0, 0, 8, 0, 0, 0]);
    mbr[510..].copy_from_slice(&[0x55, 0xaa]);
    write_sector(&mbr);

    let common = "accessModes: [ReadWriteOnce], storageClassName: ''";
    let any_node = "{nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/os, operator: Exists}]}]}";
    cluster.apply(&format!(
        "apiVersion: v1\nkind: PersistentVolume\nmetadata: {{name: disk}}\n\
         spec: {{{common}, capacity: {{storage: 16Mi}}, local: {{path: {}}}, nodeAffinity: {{required: {any_node}}}}}\n---\n{}",
        disk.0,
        pvc(common)
    ));
    cluster.apply(&Pod::probe("writes", &["write", "/data/x", "kept"]).data(PVC));
    cluster.wait_for_events(&["writes FailedMount: MountVolume.MountDevice failed for volume \"disk\" : mount failed"]);
    assert!(std::fs::read(&disk.0).expect("read the disk").starts_with(&mbr));

    write_sector(&[0; 512]);
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/writes");
    cluster.kubectl(&["delete", "pod/writes", "--timeout=60s"]);
    assert_eq!(mounts_under(&mounts.0), 0);

    run(&cluster, "reads", &["cat", "/data/x"]);
    assert_eq!(cluster.kubectl(&["logs", "reads"]).trim(), "kept");
}

#[test]
fn class_name_of_k3s_is_provisioned_and_can_be_expanded() {
    let cluster = Cluster::up();
    cluster.import("probe.wasm", "coracle.local/probe:v1");
    cluster.apply(&pvc("accessModes: [ReadWriteOnce], storageClassName: local-path"));
    run(&cluster, "writes", &["write", "/data/x", "kept"]);

    cluster.kubectl(&["patch", "storageclass/local-path", "-p", r#"{"allowVolumeExpansion": true}"#]);
    resize(&cluster, "2Mi");
    cluster.wait_for("jsonpath={.status.capacity.storage}=2Mi", "pvc/data");
    assert_eq!(cluster.field(&volume(&cluster).0, ".spec.capacity.storage"), "2Mi");
}

/// Creates a PVC whose size is enforced, and a Linux Pod `linux` that uses it.
pub(super) fn with_sized_volume() -> (Cluster, Unmounter) {
    let (cluster, image) = linux::cluster();
    cluster.apply(
        "apiVersion: storage.k8s.io/v1\nkind: StorageClass\nmetadata: {name: sized}\nprovisioner: coracle.dev/local\n\
         volumeBindingMode: WaitForFirstConsumer\nallowVolumeExpansion: true\nparameters: {enforceSize: 'true'}\n",
    );
    cluster.apply(&pvc("accessModes: [ReadWriteOnce], storageClassName: sized"));

    let mounts = Unmounter(cluster.data().join("agent/kubelet/mounts"));
    start_shell(&cluster, &image, "linux", with_pvc);
    (cluster, mounts)
}

#[test]
fn full_sized_volume_rejects_writes_and_keeps_its_data() {
    test_support::require_root!();
    let (cluster, mounts) = with_sized_volume();
    cluster.import("probe.wasm", "coracle.local/probe:v1");
    assert_eq!(cluster.field("pvc/data", ".status.capacity.storage"), "16Mi", "the minimum size");
    assert_eq!(shell(&cluster, "linux", "ls -A /data; stat -c %a /data"), "777");
    run(&cluster, "writes", &["write", "/data/x", "kept"]);

    let output = shell(&cluster, "linux", "! dd if=/dev/zero of=/data/large bs=1M count=17 2>&1");
    assert!(output.contains("No space left on device"), "{output}");
    cluster.kubectl(&["delete", "pods", "--all", "--timeout=60s"]);
    assert_eq!(mounts_under(&mounts.0), 0);
    run(&cluster, "reads", &["cat", "/data/x"]);
    assert!(cluster.kubectl(&["logs", "reads"]).contains("kept"));

    let (volume, image) = volume(&cluster);
    assert_eq!(image.metadata().expect("the image exists").len(), 16 << 20);
    cluster.kubectl(&["delete", "pod/reads", "pvc/data", "--timeout=60s"]);
    cluster.wait_for("delete", &volume);
    assert!(!image.exists());
}

#[test]
fn sized_volume_is_expanded_online_or_reports_why_not() {
    use rustix::thread::{CapabilitySet, capabilities};

    test_support::require_root!();
    let (cluster, _mounts) = with_sized_volume();
    shell(&cluster, "linux", "echo kept >/data/x");
    resize(&cluster, "1Pi");
    cluster.wait_for_events(&["linux FileSystemResizeFailed: ", "failed to allocate the volume"]);

    resize(&cluster, "64Mi");
    // The kernel resizes ext4 only with this capability, which sandboxes often lack.
    if capabilities(None).expect("read capabilities").effective.contains(CapabilitySet::SYS_RESOURCE) {
        cluster.wait_for("jsonpath={.status.capacity.storage}=64Mi", "pvc/data");
        shell(&cluster, "linux", "dd if=/dev/zero of=/data/large bs=1M count=40");
    } else {
        cluster.wait_for_events(&["resize2fs failed"]);
        assert_eq!(cluster.field("pvc/data", ".status.capacity.storage"), "16Mi");
    }
    assert_eq!(shell(&cluster, "linux", "cat /data/x"), "kept");
}
