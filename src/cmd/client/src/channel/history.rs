//! `coracle channel history`, and the version to which a rollback returns.

use apimachinery::duration;
use cli_base::output::{Format, print_json};
use component_base::{Clock, SystemClock};
use fleet::{
    Channel, Rollout,
    rollout::{HistoryEntry, Phase, Status},
};
use kube::{Api, Client};
use serde_json::json;

use super::ChannelError;
use crate::{ClientError, table::print_table};

pub async fn print(client: &Client, channel: &Channel, format: Format) -> Result<(), ClientError> {
    let rollout = Api::<Rollout>::all(client.clone()).get_opt(&channel.object_name()).await?;
    let history = rollout.ok_or_else(|| ChannelError::NoHistory(channel.clone()))?.status.history;

    if format.is_json() {
        let versions = history.iter().map(|HistoryEntry { version, publisher, time, outcome, message, .. }| {
            json!({"digest": version.digest, "publisher": publisher, "time": time, "outcome": outcome, "message": message})
        });
        print_json(&json!({"channel": channel, "versions": Vec::from_iter(versions)}));
        return Ok(());
    }

    let row = |HistoryEntry { version, publisher, time, outcome, message, .. }| {
        let age = duration::human(SystemClock.now().duration_since(time).as_secs().max(0));
        [format!("{}@{}", channel.name, version.digest), age, publisher, outcome.to_string(), message]
    };
    print_table(&["VERSION", "AGE", "PUBLISHER", "OUTCOME", "MESSAGE"], history.into_iter().map(row));
    Ok(())
}

/// Returns the digest for a rollback. That is `previous`, unless it has not reached all sites.
pub fn rollback_target(rollout: &Status, previous: Option<String>) -> Option<String> {
    if let Some(baseline) = rollout.baseline.as_ref().filter(|baseline| rollout.version.as_ref() != Some(baseline)) {
        return Some(baseline.digest.clone());
    }

    let entry = rollout.history.iter().find(|entry| Some(&entry.version.digest) == previous.as_ref());
    if entry.is_none_or(|entry| entry.outcome != Phase::Halted) {
        return previous;
    }
    let (current, earlier) = rollout.history.split_first()?;
    // Repeating the rollback of a halted version must not take the fleet further back.
    let complete = earlier.iter().find(|entry| entry.outcome == Phase::Complete);
    complete.filter(|entry| entry.content != current.content).map(|entry| entry.version.digest.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The digest of each version is its index, and `0` is the current one. An outcome may be followed by the content.
    fn target(outcomes: &[&str], baseline: usize) -> Option<String> {
        let version = |index: usize| json!({"digest": index.to_string(), "number": 9 - index});
        let history = outcomes.iter().enumerate().map(|(index, outcome)| {
            json!({"digest": index.to_string(), "number": 9 - index, "content": outcome.split_once(' ').map_or(index.to_string(), |it| it.1.to_owned()), "publisher": "",
                "time": "2027-01-01T00:00:00Z", "outcome": outcome.split(' ').next(), "message": ""})
        });
        let status = json!({"version": version(0), "baseline": version(baseline), "history": Vec::from_iter(history)});
        rollback_target(&serde_json::from_value(status).unwrap(), Some("1".to_owned()))
    }

    #[test]
    fn rollback_skips_the_versions_that_have_halted() {
        assert_eq!(target(&["Complete", "Complete", "Complete"], 0).as_deref(), Some("1"));
        assert_eq!(target(&["Halted", "Halted", "Complete"], 2).as_deref(), Some("2"));
        assert_eq!(target(&["Complete", "Halted", "Complete"], 0).as_deref(), Some("2"));
        assert_eq!(target(&["Complete", "Halted"], 0), None);
        assert_eq!(target(&["Complete same", "Halted", "Complete same", "Complete"], 0), None);
    }
}
