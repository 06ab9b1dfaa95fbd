//! Persistent volumes.

mod backup;
mod csi;
mod csi_driver;
mod local;
mod off_site_docs;
mod unresponsive;

use std::path::{Path, PathBuf};

use mount_utils::mounts::{mount_table, unmount_under};
use serde_json::json;

use crate::{cluster::Cluster, manifest::Pod};

/// The volume source of the PVC `data`.
const PVC: &str = "persistentVolumeClaim: {claimName: data}";

/// Unmounts everything under a temporary directory before that is removed.
pub struct Unmounter(pub PathBuf);

impl Drop for Unmounter {
    fn drop(&mut self) {
        // The test's mount namespace ends with its process anyway.
        let _ = unmount_under(&self.0);
    }
}

fn mounts_under(dir: &Path) -> usize {
    mount_table().expect("read mount table").iter().filter(|mount| mount.mount_point.starts_with(dir)).count()
}

/// Runs the Wasm guest `probe` with the PVC `data` until it succeeds.
fn run(cluster: &Cluster, name: &str, arguments: &[&str]) {
    cluster.apply(&Pod::probe(name, arguments).data(PVC));
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", &format!("pod/{name}"));
}

/// Starts a Linux Pod for [`shell`].
fn start_shell(cluster: &Cluster, image: &str, name: &str, configure: impl FnOnce(Pod) -> Pod) {
    cluster.apply(&configure(Pod::shell(name, image, "Always", "sleep 1000")));
    cluster.wait_for("condition=Ready", &format!("pod/{name}"));
}

fn with_pvc(pod: Pod) -> Pod {
    pod.data(PVC)
}

fn shell(cluster: &Cluster, pod: &str, script: &str) -> String {
    cluster.kubectl(&["exec", pod, "--", "sh", "-ec", script]).trim().to_owned()
}

/// Changes the request of the PVC `data`.
fn resize(cluster: &Cluster, size: &str) {
    let patch = json!({"spec": {"resources": {"requests": {"storage": size}}}});
    cluster.kubectl(&["patch", "pvc/data", "-p", &patch.to_string()]);
}
