//! The `Site` resource.

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::{Resource, apimachinery::pkg::apis::meta::v1::ObjectMeta};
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
    pub removals: Vec<Removal>,
    pub hold: bool,
    pub retry: String,
}

/// The request to delete the objects of a channel that a site no longer follows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Removal {
    /// The channel.
    pub channel: Channel,
    /// A site performs each ID once, so a restored hub cannot delete newer data.
    pub id: String,
    /// Whether the data of its apps is deleted too.
    #[serde(default)]
    pub delete_data: bool,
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
    /// The [instance](crate::protocol::INSTANCE_HEADER) that has opened it.
    pub instance: String,
    /// The instances before that one, newest first.
    pub earlier_instances: Vec<String>,
    /// Whether several devices connect as this site.
    pub conflict: bool,
    /// The channels and their states, for `kubectl get`.
    pub summary: String,
    /// The number of degraded channels, unready workloads and warnings, for `kubectl get`.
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
    /// The workloads that do not work, with the reasons.
    pub unready: Vec<String>,
    /// The warnings and failures of `coracle doctor`.
    pub warnings: Vec<String>,
}

/// A site's progress on one channel.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ChannelStatus {
    /// The channel.
    pub channel: Channel,
    /// The digest of the version that serves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub applied: Option<String>,
    /// The digest of the version to which `state` applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// The value of the Site's `retry` that the site has seen, or the ID of the channel's [`Removal`].
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub retry: String,
    /// The progress towards `target`.
    pub state: ChannelState,
    /// The reason for `state`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// The reason that the applied version does not work now.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub problem: String,
    /// The [revision](crate::grants::Grants::revision) of the site's values that the site has seen.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub values: String,
    /// The time of the applied version, if the site verifies signatures. It accepts no earlier one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signed_at: Option<Timestamp>,
}

/// See [`ChannelStatus::state`]. Other releases read it, so new variants are not possible. Users see a
/// [`SiteState`](crate::progress::SiteState).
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
    /// The Site that the token's holder takes over, instead of creating one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replaces: Option<Replacement>,
}

/// A Site that waits for new hardware.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replacement {
    /// Its name.
    pub name: String,
    /// Its random `certificateDigest` meanwhile. Enrollment replaces that, so the token works once.
    pub placeholder: String,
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
