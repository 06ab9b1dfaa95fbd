//! The state of a site on a channel. The command line, the hub's rollouts, metrics and Events, and the dashboard all use this.

use std::{collections::BTreeMap, fmt};

use jiff::Timestamp;
use serde::Serialize;

use crate::{Channel, ChannelState, ChannelStatus, Site, rollout};

/// The message of a site in a [conflict](crate::SiteStatus::conflict).
pub const CONFLICT_MESSAGE: &str =
    "several devices connect as this site, so it gets no values; clone only disk images that have not enrolled";

/// The state of a site as users see it, from worst to best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub enum SiteState {
    /// The version was rejected, could not be stored or did not become healthy.
    Failed,
    /// The version was applied, but a workload, a node or the store does not work now.
    Degraded,
    /// The site is not connected, so its state is unknown.
    Offline,
    /// The site has not reported on its version yet.
    Pending,
    /// The site is copying the version into its registry.
    Downloading,
    /// The version is rolling out at the site.
    Applying,
    /// The rollout has not reached the site, which keeps an earlier version.
    Waiting,
    /// The hub or someone on site holds the site at its version.
    Held,
    /// The channel has no version.
    Empty,
    /// The version works.
    Current,
}

/// One site's progress on one channel.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Progress {
    /// The name of the site.
    pub name: String,
    /// Its state.
    pub state: SiteState,
    /// The reason for `state`.
    pub message: String,
    /// The digest of the version that served at the last report.
    pub applied: Option<String>,
    /// Whether the site is connected.
    pub connected: bool,
    /// See [`SiteStatus::last_seen`](crate::SiteStatus::last_seen).
    pub last_seen: Option<Timestamp>,
    /// Like `state`, but according to the last report if the site is offline.
    #[serde(skip)]
    pub last_state: SiteState,
}

impl SiteState {
    /// All states.
    pub const ALL: [Self; 10] = [
        Self::Failed,
        Self::Degraded,
        Self::Offline,
        Self::Pending,
        Self::Downloading,
        Self::Applying,
        Self::Waiting,
        Self::Held,
        Self::Empty,
        Self::Current,
    ];

    /// Whether it is `Failed` or `Degraded`.
    pub fn is_unhealthy(self) -> bool {
        matches!(self, Self::Failed | Self::Degraded)
    }

    /// Whether the site is still at work on its version.
    pub fn is_busy(self) -> bool {
        matches!(self, Self::Pending | Self::Downloading | Self::Applying)
    }
}

impl Progress {
    /// Returns the progress towards the version that `rollout` assigns to the site.
    pub fn in_rollout(site: &Site, channel: &Channel, rollout: &rollout::Status) -> Self {
        let assigned = rollout.assigned(site.metadata.name.as_deref().unwrap_or_default()).map(|it| it.digest.as_str());
        let mut progress = Self::towards(site, channel, assigned);
        if matches!(progress.state, SiteState::Current | SiteState::Empty) && assigned != rollout.digest() {
            progress.state = SiteState::Waiting;
            progress.message.clear();
        }
        progress
    }

    /// Returns the progress towards the version `digest`. A report from before the last `coracle site resume` does not count.
    pub fn towards(site: &Site, channel: &Channel, digest: Option<&str>) -> Self {
        let status = site.status.report.channels.iter().find(|status| status.channel == *channel);
        let is_current =
            |status: &&ChannelStatus| status.target.as_deref() == digest && status.retry == site.spec.retry;
        let applied = status.and_then(|status| status.applied.clone());
        Self { applied, ..Self::reported(site, status.filter(is_current)) }
    }

    /// Describes a site that follows no channel.
    pub fn without_channel(site: &Site) -> Self {
        let progress = Self::reported(site, None);
        Self { state: if progress.state.is_busy() { SiteState::Empty } else { progress.state }, ..progress }
    }

    /// Returns the progress towards whichever version `status` is about.
    pub fn reported(site: &Site, status: Option<&ChannelStatus>) -> Self {
        let (last_state, message) = match status {
            _ if site.status.conflict => (SiteState::Degraded, CONFLICT_MESSAGE),
            None => (SiteState::Pending, ""),
            Some(ChannelStatus { state, message, problem, .. }) => match state {
                ChannelState::Current | ChannelState::Held if !problem.is_empty() => {
                    (SiteState::Degraded, problem.as_str())
                }
                ChannelState::Current => (SiteState::Current, message.as_str()),
                ChannelState::Held => (SiteState::Held, message.as_str()),
                ChannelState::Failed => (SiteState::Failed, message.as_str()),
                ChannelState::Downloading => (SiteState::Downloading, message.as_str()),
                ChannelState::Applying => (SiteState::Applying, message.as_str()),
                ChannelState::Empty => (SiteState::Empty, message.as_str()),
            },
        };

        let connected = site.status.connected;
        let message = match last_state {
            _ if connected => message.to_owned(),
            SiteState::Pending => String::new(),
            _ if message.is_empty() => format!("was {last_state}"),
            _ => format!("was {last_state}: {message}"),
        };
        Self {
            name: site.metadata.name.clone().unwrap_or_default(),
            state: if connected { last_state } else { SiteState::Offline },
            message,
            applied: status.and_then(|status| status.applied.clone()),
            connected,
            last_seen: site.status.last_seen,
            last_state,
        }
    }
}

/// Counts the sites in each state that has any.
pub fn count<'a>(sites: impl IntoIterator<Item = &'a Progress>) -> BTreeMap<SiteState, usize> {
    let mut counts = BTreeMap::new();
    for site in sites {
        *counts.entry(site.state).or_default() += 1;
    }
    counts
}

impl fmt::Display for SiteState {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, formatter)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn state(connected: bool, mut channel: Value) -> (SiteState, String) {
        channel["channel"] = "shop:stable".into();
        let site = serde_json::from_value(json!({"status": {"connected": connected, "channels": [channel]}})).unwrap();
        let progress = Progress::towards(&site, &"shop:stable".parse().unwrap(), Some("new"));
        (progress.state, progress.message)
    }

    #[test]
    fn site_is_current_only_while_it_is_connected_and_has_no_problem() {
        let current = json!({"target": "new", "state": "Current"});
        let broken = json!({"target": "new", "state": "Current", "problem": "no Pod"});

        assert_eq!(state(true, current.clone()), (SiteState::Current, String::new()));
        assert_eq!(state(false, current), (SiteState::Offline, "was Current".to_owned()));
        assert_eq!(state(true, broken.clone()), (SiteState::Degraded, "no Pod".to_owned()));
        assert_eq!(state(false, broken), (SiteState::Offline, "was Degraded: no Pod".to_owned()));
        assert_eq!(state(true, json!({"target": "old", "state": "Failed"})).0, SiteState::Pending);
    }
}
