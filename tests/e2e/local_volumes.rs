//! Volumes that make themselves: a claim is enough.

use std::path::{Path, PathBuf};

use crate::{
    cluster::Cluster,
    linux,
    pods::{probe, until_told},
};

const MOUNTED: &str = "    volumeMounts: [{name: d, mountPath: /data}]\n  \
                       volumes: [{name: d, persistentVolumeClaim: {claimName: data}}]\n";

fn claim(more: &str) -> String {
    format!(
        "apiVersion: v1\nkind: PersistentVolumeClaim\nmetadata: {{name: data}}\n\
         spec: {{resources: {{requests: {{storage: 1Mi}}}}, {more}}}\n"
    )
}

/// A claim that names no class, with the class there that it gets.
fn claim_some(cluster: &Cluster) {
    cluster.wait_for("create", "storageclass/local");
    cluster.apply(&claim("accessModes: [ReadWriteOnce]"));
}

fn run(cluster: &Cluster, name: &str, arguments: &[&str]) {
    cluster.apply(&probe(name, "Never", arguments, MOUNTED));
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", &format!("pod/{name}"));
}

/// The volume of the claim, and its folder.
fn volume(cluster: &Cluster) -> (String, PathBuf) {
    let volume = format!("pv/{}", cluster.field("pvc/data", ".spec.volumeName"));
    let folder = cluster.field(&volume, ".spec.local.path").into();
    (volume, folder)
}

#[test]
fn a_claim_gets_a_volume_that_outlives_its_pods_and_goes_with_it() {
    let cluster = Cluster::up();
    cluster.import("probe.wasm", "coracle.local/probe:v1");
    claim_some(&cluster);
    run(&cluster, "writes", &["write", "/data/x", "kept"]);
    cluster.kubectl(&["delete", "pod", "writes", "--timeout=60s"]);
    run(&cluster, "reads", &["cat", "/data/x"]);
    assert!(cluster.kubectl(&["logs", "reads"]).contains("kept"));
    let (volume, folder) = volume(&cluster);
    assert_eq!(std::fs::read_to_string(folder.join("x")).expect("the file").trim(), "kept");
    let told = ["data Provisioning: ", "data ProvisioningSucceeded: Successfully provisioned volume pvc-"];
    until_told(&cluster, &told);

    // A class that somebody removes comes back.
    cluster.kubectl(&["delete", "storageclass", "local"]);
    cluster.wait_for("create", "storageclass/local");
    cluster.kubectl(&["delete", "pod", "reads", "--timeout=60s"]);
    cluster.kubectl(&["delete", "pvc", "data", "--timeout=60s"]);
    cluster.wait_for("delete", &volume);
    assert!(!folder.exists() && folder.parent().is_some_and(Path::exists));
}

#[test]
fn what_a_folder_cannot_be_is_refused() {
    let cluster = Cluster::up();
    cluster.import("probe.wasm", "coracle.local/probe:v1");
    cluster.wait_for("create", "storageclass/local");
    cluster.apply(&claim("accessModes: [ReadWriteMany]"));
    cluster.apply(&probe("p", "Never", &["env"], MOUNTED));
    let why =
        "data ProvisioningFailed: failed to provision volume with StorageClass \"local\": access mode ReadWriteMany";
    until_told(&cluster, &[why]);
}

#[test]
fn a_node_that_was_away_removes_its_volumes_when_it_is_back() {
    let mut cluster = Cluster::split();
    cluster.import("probe.wasm", "coracle.local/probe:v1");
    claim_some(&cluster);
    run(&cluster, "writes", &["write", "/data/x", "kept"]);
    let (volume, folder) = volume(&cluster);
    cluster.kubectl(&["delete", "pod", "writes", "--timeout=60s"]);
    cluster.stop_agent();
    cluster.kubectl(&["delete", "pvc", "data", "--timeout=60s"]);
    until_told(&cluster, &[&format!("{} VolumeFailedDelete: ", volume.trim_start_matches("pv/"))]);
    assert_eq!((cluster.field(&volume, ".status.phase").as_str(), folder.exists()), ("Released", true));
    cluster.start_agent();
    cluster.wait_for("delete", &volume);
    assert!(!folder.exists());
}

#[test]
fn a_node_that_is_told_so_makes_no_volumes() {
    let cluster = Cluster::up_with(&["--local-volumes=false"]);
    cluster.wait_for("condition=Ready", "node/node");
    assert_eq!(cluster.field("node/node", ".metadata.annotations.coracle\\.dev/local-volumes"), "");
    assert_eq!(cluster.kubectl(&["get", "storageclass", "-o", "name"]), "");
}

#[test]
fn a_volume_is_for_its_containers_whoever_they_are() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    claim_some(&cluster);
    let users = "  securityContext: {runAsUser: 1234, runAsGroup: 1234, fsGroup: 4321}\n";
    let script = "echo kept >/data/x && stat -c '%u %g' /data/x";
    cluster.apply(&linux::pod("p", &image, "Never", script, &format!("{MOUNTED}{users}")));
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/p");
    assert_eq!(cluster.kubectl(&["logs", "p"]).trim(), "1234 4321");
}
