//! The site's record of its connection, and of each channel that it has ever followed, in a ConfigMap.

use std::collections::BTreeMap;

use fleet::{CONNECTION_PROBLEM, LOCAL_STATE};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{
    Api, Client,
    api::{Patch, PatchParams},
};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::Mutex;

use crate::NAMESPACE;

const KEY: &str = "channels.json";
/// A [`List`] drops its oldest entries beyond this, so that the ConfigMap stays within its size limit.
const LIST_BYTES_MAX: usize = 256 << 10;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// The version that serves.
    pub applied: Option<Version>,
    /// The version that may be applied in part. It is whole in the registry.
    pub pending: Option<Version>,
    /// The last version that did not become healthy.
    pub failure: Option<Failure>,
    /// Whether `applied` has its [`fleet::image_grants`]. 0.2.0 applies a version without them, and then omits this field.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_image_grants: bool,
    /// The IDs of the removals that have been performed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub removals: Vec<String>,
    /// The digest of the version that the last removal has deleted. A later one may delete its data.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub removed: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    pub digest: String,
    pub created: Timestamp,
    /// Those for which the registry has its images.
    pub architectures: Vec<String>,
    /// The value of the Site's `retry` when it was downloaded.
    pub retry: String,
    /// Its tag, and its [number](fleet::rollout::Version::number) in that tag.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub order: Option<(String, u64)>,
    /// `None` if the hub has sent no values.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inputs: Option<Inputs>,
    /// A remark for the report.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub note: String,
}

/// The values from the hub with which a version is applied.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inputs {
    /// The site's name and labels.
    pub variables: BTreeMap<String, String>,
    /// A hash of the secrets, or the empty string if there are none.
    pub secrets: String,
}

/// A list that all channels share.
#[derive(Clone, Copy)]
pub enum List {
    SucceededJobs,
    DownloadedImages,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    pub digest: String,
    pub retry: String,
    pub attempts: u32,
    pub message: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inputs: Option<Inputs>,
}

impl List {
    fn key(self) -> &'static str {
        match self {
            Self::SucceededJobs => "succeeded-jobs",
            Self::DownloadedImages => "downloaded-images",
        }
    }
}

/// The records by the names of their channels, without tags.
pub struct Records {
    api: Api<ConfigMap>,
    stored: Mutex<BTreeMap<String, Record>>,
}

impl Records {
    pub async fn read(client: &Client) -> kube::Result<Self> {
        let api = Api::<ConfigMap>::namespaced(client.clone(), NAMESPACE);
        let json = api.get_opt(LOCAL_STATE).await?.and_then(|map| map.data?.remove(KEY));
        let stored = json.map(|json| serde_json::from_str(&json)).transpose().map_err(kube::Error::SerdeError)?;
        Ok(Self { api, stored: Mutex::new(stored.unwrap_or_default()) })
    }

    pub async fn names(&self) -> Vec<String> {
        self.stored.lock().await.keys().cloned().collect()
    }

    pub async fn get(&self, name: &str) -> Record {
        self.stored.lock().await.get(name).cloned().unwrap_or_default()
    }

    pub async fn set(&self, name: &str, record: Record) -> kube::Result<()> {
        let mut stored = self.stored.lock().await;
        let mut next = stored.clone();
        next.insert(name.to_owned(), record);

        write(&self.api, KEY, &format!("{:#}", json!(next))).await?;
        *stored = next;
        Ok(())
    }

    /// Returns the entries, oldest first.
    pub async fn list(&self, list: List) -> kube::Result<Vec<String>> {
        let text = self.api.get_opt(LOCAL_STATE).await?.and_then(|map| map.data?.remove(list.key()));
        Ok(text.unwrap_or_default().lines().map(str::to_owned).collect())
    }

    /// Appends the entries that the list lacks.
    pub async fn extend(&self, list: List, mut entries: Vec<String>) -> kube::Result<()> {
        if entries.is_empty() {
            return Ok(());
        }
        let _guard = self.stored.lock().await;
        let mut all = self.list(list).await?;
        entries.retain(|entry| !all.contains(entry));
        if entries.is_empty() {
            return Ok(());
        }

        all.extend(entries);
        while all.iter().map(String::len).sum::<usize>() > LIST_BYTES_MAX {
            all.remove(0);
        }
        write(&self.api, list.key(), &all.join("\n")).await
    }
}

/// Returns the reason that the site is not connected, or the empty string.
pub async fn connection_problem(client: &Client) -> kube::Result<String> {
    let map = Api::<ConfigMap>::namespaced(client.clone(), NAMESPACE).get_opt(LOCAL_STATE).await?;
    Ok(map.and_then(|map| map.data?.remove(CONNECTION_PROBLEM)).unwrap_or_default())
}

/// Records why the site is not connected, for `coracle doctor`. `problem` is empty once it is.
pub async fn set_connection_problem(client: &Client, problem: &str) {
    if let Err(error) = write(&Api::namespaced(client.clone(), NAMESPACE), CONNECTION_PROBLEM, problem).await {
        tracing::warn!(%error, "failed to record the state of the connection to the hub");
    }
}

/// Each key has its own field manager, so the others stay.
async fn write(api: &Api<ConfigMap>, key: &str, value: &str) -> kube::Result<()> {
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": LOCAL_STATE}, "data": {key: value}});
    let parameters = PatchParams::apply(&format!("{LOCAL_STATE}-{key}")).force();
    api.patch(LOCAL_STATE, &parameters, &Patch::Apply(map)).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_record_opens_whole() {
        let version =
            json!({"digest": "sha256:a", "created": "2027-01-01T00:00:00Z", "architectures": ["arm64"], "retry": ""});
        let failure = json!({"digest": "sha256:b", "retry": "", "attempts": 2, "message": "shop has crashed"});
        let stored = json!({"applied": version, "pending": version, "failure": failure});
        assert_eq!(json!(serde_json::from_value::<Record>(stored.clone()).unwrap()), stored);

        let mut stored = stored;
        stored["applied"]["order"] = json!(["stable", 7]);
        stored["applied"]["inputs"] = json!({"variables": {"CORACLE_SITE": "berlin"}, "secrets": "0123"});
        stored["removals"] = json!(["1"]);
        stored["removed"] = "sha256:c".into();
        assert_eq!(json!(serde_json::from_value::<Record>(stored.clone()).unwrap()), stored);
    }
}
