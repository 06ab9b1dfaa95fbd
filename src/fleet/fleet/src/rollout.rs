//! The `Rollout` resource: the version that each site of a channel gets, and the channel's history.

use std::{collections::BTreeSet, fmt};

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};

use crate::{Channel, plan::Plan};

/// A hub's record of one channel. Its name is [`Channel::object_name`]. The registry keeps the versions that it names.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the CRD describes the fields")]
pub struct Rollout {
    pub metadata: ObjectMeta,
    pub channel: Channel,
    #[serde(default)]
    pub status: Status,
}

/// The state of a [`Rollout`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Status {
    /// The version of the channel's tag.
    pub version: Option<Version>,
    /// The progress of `version`.
    pub phase: Phase,
    /// The reason for `phase`.
    pub message: String,
    /// The number of the current wave, or 0 before the first.
    pub wave: usize,
    /// The number of waves.
    pub waves: usize,
    /// The number of sites that have `version` at the end of the current wave.
    pub wave_size: usize,
    /// The options of `version`.
    pub plan: Plan,
    /// The ID of the last [`Request`](crate::plan::Request).
    pub request: String,
    /// The version of every site that is in no group.
    pub baseline: Option<Version>,
    /// The sites that this or an unfinished earlier rollout has reached, and those that have missed a window.
    pub groups: Vec<Group>,
    /// The sites whose state does not count: they were unhealthy before they got `version`, or the rollout was resumed despite them.
    pub excused: BTreeSet<String>,
    /// The latest versions, newest first.
    pub history: Vec<HistoryEntry>,
}

/// A version of one channel.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// The digest of its manifest.
    pub digest: String,
    /// Orders the versions of one tag. It starts from the hub's clock, so that it also grows after the hub has been restored.
    pub number: u64,
}

/// Sites that get another version than the baseline.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the type explains them")]
pub struct Group {
    pub version: Option<Version>,
    pub sites: BTreeSet<String>,
}

/// The progress of a version.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// Sites are applying it, or its wave is soaking.
    Progressing,
    /// The window is closed, or the wave lacks connected and healthy sites.
    Waiting,
    /// Too many sites have failed, and no further one gets it.
    Halted,
    /// All sites have got it at once, and some have failed.
    Failed,
    /// All connected sites have it.
    #[default]
    Complete,
    /// Another version has replaced it before its end. Only the history has this.
    Superseded,
}

/// A version that the channel has had.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryEntry {
    /// Its digest and number.
    #[serde(flatten)]
    pub version: Version,
    /// The digest of its manifests, which a rollback does not change.
    pub content: String,
    /// The user who has moved the tag, or the empty string.
    pub publisher: String,
    /// The time at which the hub saw that.
    pub time: Timestamp,
    /// Its last phase.
    pub outcome: Phase,
    /// The reason for `outcome`.
    pub message: String,
}

impl Status {
    /// Returns the digest of the channel's version.
    pub fn digest(&self) -> Option<&str> {
        self.version.as_ref().map(|version| version.digest.as_str())
    }

    /// Returns the version that a site gets.
    pub fn assigned(&self, site: &str) -> Option<&Version> {
        let group = self.groups.iter().find(|group| group.sites.contains(site));
        group.map_or(&self.baseline, |group| &group.version).as_ref()
    }
}

impl Phase {
    /// The phases that a [`Status`] can have.
    pub const CURRENT: [Self; 5] = [Self::Progressing, Self::Waiting, Self::Halted, Self::Failed, Self::Complete];
}

impl fmt::Display for Phase {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, formatter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_rollout_opens_whole() {
        let stored: serde_json::Value = serde_json::from_str(include_str!("../testdata/rollout-1.json")).unwrap();
        let rollout = Rollout::deserialize(&stored).unwrap();

        assert_eq!(serde_json::json!(rollout.status), stored["status"]);
        assert_eq!(["berlin", "paris"].map(|site| rollout.status.assigned(site).unwrap().number), [2, 1]);
    }
}
