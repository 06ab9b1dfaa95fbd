//! The ConfigMap that names the latest snapshot outside the cluster, for `coracle doctor`.

use encryption::KeyId;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{
    Api, Client,
    api::{Patch, PatchParams},
};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::Header;

const NAMESPACE: &str = "kube-system";
const NAME: &str = "coracle-backup";

/// A snapshot that has left its server. The fields are the ConfigMap's keys.
#[derive(Debug, Serialize, Deserialize)]
pub struct BackupRecord {
    /// An `s3://` URL, or a path.
    pub location: String,
    /// The time of the snapshot.
    pub created: Timestamp,
    /// The key that a restore needs.
    pub key: KeyId,
}

impl BackupRecord {
    /// Returns `None` if the ConfigMap is missing or malformed.
    pub async fn read(client: &Client) -> kube::Result<Option<Self>> {
        let map = Api::<ConfigMap>::namespaced(client.clone(), NAMESPACE).get_opt(NAME).await?;
        Ok(map.and_then(|map| serde_json::from_value(json!(map.data)).ok()))
    }

    /// Records that the snapshot with `header` is at `location`.
    pub async fn write(client: &Client, location: String, header: &Header) -> kube::Result<()> {
        let data = Self { location, created: header.created, key: header.key };
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": NAME}, "data": data});
        let maps = Api::<ConfigMap>::namespaced(client.clone(), NAMESPACE);
        maps.patch(NAME, &PatchParams::apply("coracle").force(), &Patch::Apply(map)).await?;
        Ok(())
    }
}
