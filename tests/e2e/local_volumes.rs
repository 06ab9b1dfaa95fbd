//! Dynamic provisioning of local PersistentVolumes.

use std::path::{Path, PathBuf};

use crate::{cluster::Cluster, linux, pods::probe};

const PVC_MOUNT: &str = "    volumeMounts: [{name: d, mountPath: /data}]\n  \
                       volumes: [{name: d, persistentVolumeClaim: {claimName: data}}]\n";

fn pvc(extra: &str) -> String {
    format!(
        "apiVersion: v1\nkind: PersistentVolumeClaim\nmetadata: {{name: data}}\n\
         spec: {{resources: {{requests: {{storage: 1Mi}}}}, {extra}}}\n"
    )
}

/// Waits for the default StorageClass and creates a PVC that names no class.
fn create_default_pvc(cluster: &Cluster) {
    cluster.wait_for("create", "storageclass/local");
    cluster.apply(&pvc("accessModes: [ReadWriteOnce]"));
}

fn run(cluster: &Cluster, name: &str, arguments: &[&str]) {
    cluster.apply(&probe(name, "Never", arguments, PVC_MOUNT));
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", &format!("pod/{name}"));
}

/// Returns the PVC's bound volume, as `pv/NAME`, and its directory.
fn volume(cluster: &Cluster) -> (String, PathBuf) {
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
fn unsupported_access_mode_fails_provisioning() {
    let cluster = Cluster::up();
    cluster.import("probe.wasm", "coracle.local/probe:v1");
    cluster.wait_for("create", "storageclass/local");
    cluster.apply(&pvc("accessModes: [ReadWriteMany]"));
    cluster.apply(&probe("p", "Never", &["env"], PVC_MOUNT));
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
    let users = "  securityContext: {runAsUser: 1234, runAsGroup: 1234, fsGroup: 4321}\n";
    let script = "echo kept >/data/x && stat -c '%u %g' /data/x";
    cluster.apply(&linux::pod("p", &image, "Never", script, &format!("{PVC_MOUNT}{users}")));
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/p");
    assert_eq!(cluster.kubectl(&["logs", "p"]).trim(), "1234 4321");
}
