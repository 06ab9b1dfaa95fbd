//! The on-disk record of the Pods' devices, from which a restarted kubelet knows them without a plugin or the API
//! server.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use plugin_api::{device_plugin::ContainerAllocateResponse, dra::Device};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

/// In the kubelet's root directory.
const FILE: &str = "devices.json";

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Checkpoint {
    /// The resource names of device plugins. A Pod that requests one waits for its plugin instead of starting without a
    /// device.
    pub resources: BTreeSet<String>,
    /// By Pod UID and resource name.
    pub allocations: BTreeMap<String, BTreeMap<String, Allocation>>,
    /// By UID.
    pub claims: BTreeMap<String, Claim>,
}

/// One Pod's devices of one device plugin.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Allocation {
    /// By container name.
    pub containers: BTreeMap<String, ContainerAllocation>,
    pub pre_start_required: bool,
    /// Whether it is saved, and known to be from the current boot.
    #[serde(skip)]
    pub is_confirmed: bool,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ContainerAllocation {
    pub device_ids: Vec<String>,
    pub response: ContainerAllocateResponse,
}

/// A ResourceClaim. It is recorded before the first call that can prepare it, and removed after the last one that
/// unprepares it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Claim {
    pub namespace: String,
    pub name: String,
    pub drivers: BTreeSet<String>,
    /// The UIDs of the Pods that use it.
    pub pods: BTreeSet<String>,
    /// By driver. `None` until all drivers have prepared the claim.
    pub devices: Option<BTreeMap<String, Vec<Device>>>,
    /// Whether `devices` is saved, and known to be from the current boot.
    #[serde(skip)]
    pub is_confirmed: bool,
}

impl Checkpoint {
    /// Returns the devices of one container, by resource name.
    pub fn of_container<'a>(
        &'a self,
        pod_uid: &str,
        container: &'a str,
    ) -> impl Iterator<Item = (&'a String, &'a ContainerAllocation)> + use<'a> {
        let allocations = self.allocations.get(pod_uid).into_iter().flatten();
        allocations.filter_map(move |(resource, allocation)| Some((resource, allocation.containers.get(container)?)))
    }

    /// Returns the claims that a Pod uses, with their UIDs.
    pub fn claims_of<'a>(&'a self, pod_uid: &'a str) -> impl Iterator<Item = (&'a String, &'a Claim)> {
        self.claims.iter().filter(move |(_, claim)| claim.pods.contains(pod_uid))
    }
}

pub(super) struct CheckpointFile {
    path: PathBuf,
    writing: Arc<Mutex<()>>,
}

impl CheckpointFile {
    pub fn new(root: &Path) -> Self {
        Self { path: root.join(FILE), writing: Arc::default() }
    }

    /// An unreadable file is reported and counts as empty, because the Pods without devices must still run.
    pub fn load(&self) -> Checkpoint {
        fs_utils::mirror::repair(&self.path, |text| serde_json::from_str::<Checkpoint>(text).is_ok());
        match fs::read(&self.path).and_then(|json| Ok(serde_json::from_slice(&json)?)) {
            Ok(checkpoint) => return checkpoint,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => tracing::error!(
                %error,
                path = %self.path.display(),
                "failed to read the device checkpoint; re-create the Pods that use devices"
            ),
        }
        Checkpoint::default()
    }

    /// Writes are ordered like their calls of `encode`, even if their futures are dropped.
    pub async fn save(&self, encode: impl FnOnce() -> serde_json::Result<Vec<u8>>) -> io::Result<()> {
        let guard = self.writing.clone().lock_owned().await;
        let json = encode()?;
        let path = self.path.clone();
        let write = move || {
            let _guard = guard;
            fs_utils::mirror::write(&path, &json)
        };
        component_base::blocking::run(write).await
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    /// A checkpoint as released versions write it. Never change it.
    const SAMPLE: &str = r#"{
        "resources": ["example.com/serial"],
        "allocations": {"pod": {"example.com/serial": {"preStartRequired": true, "containers": {"c": {"deviceIds": ["a"], "response": {
            "envs": {"PORT": "a"}, "annotations": {"k": "v"}, "cdiDevices": [{"name": "example.com/serial=a"}],
            "mounts": [{"containerPath": "/lib/a", "hostPath": "/opt/a", "readOnly": true}],
            "devices": [{"containerPath": "/dev/a", "hostPath": "/dev/ttyUSB0", "permissions": "rw"}]}}}}}},
        "claims": {"claim": {"namespace": "default", "name": "gpu", "drivers": ["d"], "pods": ["pod"], "devices": {"d": [
            {"requestNames": ["r"], "poolName": "p", "deviceName": "0", "cdiDeviceIds": ["example.com/gpu=0"], "shareId": "s"}]}}}
    }"#;

    #[tokio::test]
    async fn released_checkpoint_loads_whole() {
        let root = tempfile::tempdir().expect("a temporary directory");
        let file = CheckpointFile::new(root.path());
        file.save(|| Ok(SAMPLE.into())).await.expect("save succeeds");

        assert_eq!(serde_json::json!(file.load()), serde_json::from_str::<Value>(SAMPLE).expect("JSON"));
    }
}
