//! The on-disk record of a mount, from which a restarted kubelet adopts, repeats or undoes it without the API server.
//!
//! A record is written before the first operation that can mount anything, and deleted after the last unmount. It holds
//! no secrets.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use fs_utils::{files, mirror};
use k8s_openapi::api::storage::v1::CSIDriverSpec;
use serde::{Deserialize, Serialize};

use super::{
    Error, host,
    spec::{Location, sha256},
};

/// The directory of the records, in the kubelet's root directory.
const RECORDS_DIR: &str = "mount-records";

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Record {
    #[serde(flatten)]
    pub location: Location,
    pub csi: Option<CsiSettings>,
    /// Whether every step has succeeded. A reboot leaves it set, so the mount table must be checked too.
    pub is_complete: bool,
}

/// The inputs of a CSI mount that come from objects which the offline cache lacks.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct CsiSettings {
    /// Empty if there is no CSIDriver.
    pub driver: CSIDriverSpec,
    /// The VolumeAttachment's metadata, or `None` if the volume needs no attachment.
    pub publish_context: Option<BTreeMap<String, String>>,
}

impl Record {
    /// Reads all records. An unreadable one is reported, and its volume is left as it is.
    pub fn load_all(root: &Path) -> Vec<Self> {
        let read = |path: &Path| -> io::Result<Self> { Ok(serde_json::from_slice(&fs::read(path)?)?) };
        let entries = fs::read_dir(root.join(RECORDS_DIR)).into_iter().flatten().flatten();
        // Repairs change the directory, so it is listed first.
        let mut paths = Vec::from_iter(entries.map(|entry| entry.path()));
        // A copy without its record is ignored: an earlier release leaves one when it unmounts the volume.
        paths.retain(|path| path.extension().is_some_and(|extension| extension == "json"));

        let mut records = Vec::new();
        for path in paths {
            mirror::repair(&path, |text| serde_json::from_str::<Self>(text).is_ok());
            match read(&path) {
                Ok(record) => records.push(record),
                Err(error) => tracing::error!(%error, path = %path.display(), "failed to read a mount record"),
            }
        }
        records
    }

    pub fn is_attached(&self) -> bool {
        self.csi.as_ref().is_some_and(|csi| csi.publish_context.is_some())
    }

    pub async fn save(&self, root: &Path) -> Result<(), Error> {
        let dir = root.join(RECORDS_DIR);
        let record = self.clone();
        host::blocking("write", &self.path(root), move |path| {
            files::create_private_dir(&dir)?;
            mirror::write(path, &serde_json::to_vec(&record)?)
        })
        .await
    }

    pub async fn delete(&self, root: &Path) -> Result<(), Error> {
        host::blocking("delete", &self.path(root), mirror::remove).await
    }

    fn path(&self, root: &Path) -> PathBuf {
        // A PV's name can be almost as long as a file name.
        root.join(RECORDS_DIR).join(format!("{}_{}.json", self.location.pod_uid, sha256(&self.location.name)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records as released versions write them. Never change these.
    const SAMPLES: [&str; 3] = [
        r#"{"podUid":"u","name":"pv","volume":{"csi":{"driver":"d","handle":"h"}},"target":"/t","staging":"/s",
            "csi":{"driver":{"podInfoOnMount":true},"publishContext":{"lun":"1"}},"isComplete":true}"#,
        r#"{"podUid":"u","name":"n","volume":{"nfs":{"server":"s","path":"/"}},"target":"/t","staging":null,"csi":null,"isComplete":false}"#,
        r#"{"podUid":"u","name":"pv","volume":{"image":{"name":"pv"}},"target":"/t","staging":"/s","csi":null,"isComplete":true}"#,
    ];

    #[tokio::test]
    async fn released_records_load_whole_beside_a_corrupt_one() {
        let root = tempfile::tempdir().expect("a temporary directory");
        for sample in SAMPLES {
            let record: Record = serde_json::from_str(sample).expect("a record");
            record.save(root.path()).await.expect("save succeeds");
            fs::write(root.path().join(RECORDS_DIR).join("corrupt.json"), "{").expect("write succeeds");

            let expected: serde_json::Value = serde_json::from_str(sample).expect("JSON");
            assert_eq!(serde_json::json!(Record::load_all(root.path())), serde_json::json!([expected]));
            record.delete(root.path()).await.expect("delete succeeds");
        }
    }

    #[tokio::test]
    async fn record_that_an_earlier_release_deleted_is_not_restored() {
        let root = tempfile::tempdir().expect("a temporary directory");
        let record: Record = serde_json::from_str(SAMPLES[0]).expect("a record");
        record.save(root.path()).await.expect("save succeeds");

        fs::remove_file(record.path(root.path())).expect("removal succeeds");

        assert!(Record::load_all(root.path()).is_empty());
    }
}
