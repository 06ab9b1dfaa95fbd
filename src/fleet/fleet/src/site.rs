//! The `Site` resource. Its CRD is created with a hub's first site token, so other clusters do not have it.

use std::{collections::BTreeMap, fmt};

use jiff::Timestamp;
use k8s_openapi::{ClusterResourceScope, Resource, apimachinery::pkg::apis::meta::v1::ObjectMeta};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::Channel;

/// While a site has a ConfigMap with this name in `kube-system`, it is held.
pub const LOCAL_HOLD: &str = "coracle-site-hold";
/// The ConfigMap in `kube-system` in which a site records its state.
pub const LOCAL_STATE: &str = "coracle-site";
/// The key of [`LOCAL_STATE`] with the reason that the site is not connected to its hub, or the empty string.
pub const CONNECTION_PROBLEM: &str = "connection-problem";

/// A hub's record of one site.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[expect(missing_docs, reason = "every object has them")]
pub struct Site {
    pub metadata: ObjectMeta,
    pub spec: SiteSpec,
    pub status: SiteStatus,
}

/// The desired state of a site.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[expect(missing_docs, reason = "the CRD describes the fields")]
pub struct SiteSpec {
    pub certificate_digest: String,
    pub channels: Vec<Channel>,
    pub hold: bool,
    pub retry: String,
}

/// The status of a site. Only the hub writes it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SiteStatus {
    /// Whether the site has a connection to a server of the hub.
    pub connected: bool,
    /// The end of the last connection, or the time of the last report of the current one.
    pub last_seen: Option<Timestamp>,
    /// The member ID of the server that has, or last had, the connection.
    pub server: u64,
    /// Identifies that connection.
    pub session: String,
    /// The channels and their states, for `kubectl get`.
    pub summary: String,
    /// The number of unready workloads and warnings, for `kubectl get`.
    pub problems: usize,
    /// The site's last report.
    #[serde(flatten)]
    pub report: Report,
}

/// A site's description of itself, which it sends when it connects and on every change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// The release of Coracle on its leader.
    pub version: String,
    /// Those of its hosts, by their Debian names.
    pub architectures: Vec<String>,
    /// One entry for each channel that it follows.
    pub channels: Vec<ChannelStatus>,
    /// The Deployments, StatefulSets and DaemonSets that lack available Pods.
    pub unready: Vec<String>,
    /// The warnings and failures of `coracle doctor`.
    pub warnings: Vec<String>,
}

/// A site's progress on one channel.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChannelStatus {
    /// The channel.
    pub channel: Channel,
    /// The digest of the version that serves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub applied: Option<String>,
    /// The digest of the version to which `state` applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// The value of the Site's `retry` that the site has seen.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub retry: String,
    /// The progress towards `target`.
    pub state: ChannelState,
    /// The reason for `state`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
}

/// See [`ChannelStatus::state`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ChannelState {
    /// The version was rejected, could not be stored or did not become healthy.
    Failed,
    /// The site is copying the version into its registry.
    Downloading,
    /// The version is rolling out.
    Applying,
    /// The hub or someone on site holds the site at its version.
    Held,
    /// The version serves.
    Current,
    /// The channel has no version.
    Empty,
}

/// The initial labels and channels of the sites that enroll with a token.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[expect(missing_docs, reason = "they are those of a Site")]
pub struct SiteTemplate {
    pub labels: BTreeMap<String, String>,
    pub channels: Vec<Channel>,
}

impl SiteTemplate {
    /// The key of the token's Secret that has the template, as JSON.
    pub const KEY: &str = "site";

    /// Returns a new Site.
    pub fn manifest(&self, name: &str, certificate_digest: &str) -> Value {
        json!({
            "apiVersion": Site::API_VERSION,
            "kind": Site::KIND,
            "metadata": {"name": name, "labels": self.labels},
            "spec": {"certificateDigest": certificate_digest, "channels": self.channels},
        })
    }
}

impl Site {
    /// The CustomResourceDefinition, as JSON.
    pub const CRD: &str = include_str!("site.json");
    /// The name of that.
    pub const CRD_NAME: &str = "sites.fleet.coracle.dev";
}

impl Resource for Site {
    const API_VERSION: &str = "fleet.coracle.dev/v1";
    const GROUP: &str = "fleet.coracle.dev";
    const KIND: &str = "Site";
    const VERSION: &str = "v1";
    const URL_PATH_SEGMENT: &str = "sites";
    type Scope = ClusterResourceScope;
}

impl k8s_openapi::Metadata for Site {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

impl fmt::Display for ChannelState {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, formatter)
    }
}
