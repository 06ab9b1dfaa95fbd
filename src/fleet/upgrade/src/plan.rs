//! Decides which hosts may upgrade. Servers go first, one at a time and the leader last, then the agents in batches.

use std::{collections::BTreeSet, fmt};

use jiff::Timestamp;

use crate::{Hold, Host, HostId, Outcome, Phase, Progress, Spec, Status};

/// A message names this many hosts, because every host receives it.
const NAMES_MAX: usize = 5;
/// A host's reason is cut to this many characters for the same cause.
const REASON_CHARS_MAX: usize = 500;

/// A host's part in a rollout.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HostState {
    /// It has no `--upgrade-key-file`.
    Disabled,
    /// The release lacks its architecture.
    NoPackage,
    /// It runs a newer version than the release.
    Newer,
    /// An object holds it back.
    Held(Hold),
    /// It is not available.
    Offline,
    /// It waits for its turn, or downloads the package.
    Queued,
    /// It has started, and may be unreachable meanwhile.
    Started(Outcome),
}

impl fmt::Display for HostState {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Disabled => write!(formatter, "skipped: no --upgrade-key-file"),
            Self::NoPackage => write!(formatter, "skipped: no package for its architecture"),
            Self::Newer => write!(formatter, "skipped: it runs a newer version"),
            Self::Held(Hold::Node) => write!(formatter, "held by its Node"),
            Self::Held(Hold::Pod(pod)) => write!(formatter, "held by Pod {pod}"),
            Self::Offline => write!(formatter, "offline"),
            Self::Queued => write!(formatter, "queued"),
            Self::Started(Outcome::Upgrading) => write!(formatter, "upgrading"),
            Self::Started(Outcome::Upgraded) => write!(formatter, "upgraded"),
            Self::Started(Outcome::Failed(reason)) => write!(formatter, "failed: {reason:.REASON_CHARS_MAX$}"),
        }
    }
}

/// Classifies a host for the rollout of `spec`.
pub fn host_state(host: &Host, spec: &Spec) -> HostState {
    let Some(report) = &host.report else { return HostState::Disabled };
    // The trial of a replaced rollout still occupies its host.
    let is_current = |progress: &&Progress| progress.id == spec.id || progress.outcome == Outcome::Upgrading;
    let outcome = report.progress.as_ref().filter(is_current).map(|progress| &progress.outcome);

    match (outcome, &host.hold) {
        // This lets the administrator continue without an agent that never returns from its trial.
        (Some(Outcome::Upgrading), Some(Hold::Node)) if !host.is_server() => return HostState::Held(Hold::Node),
        (Some(outcome), _) => return HostState::Started(outcome.clone()),
        (None, _) => {}
    }

    match (spec.release.package_for(&report.architecture), &host.hold) {
        (None, _) => HostState::NoPackage,
        (Some(package), _) if package.version < report.version && !spec.allow_downgrade => HostState::Newer,
        (_, Some(hold)) => HostState::Held(hold.clone()),
        _ if !host.is_available => HostState::Offline,
        _ => HostState::Queued,
    }
}

/// Returns the next status. `previous` is the last turn, which hosts keep while they download.
pub(crate) fn plan(spec: &Spec, hosts: &[Host], previous: &BTreeSet<HostId>, now: Timestamp) -> Status {
    let status = |phase, message, turn: &[&Host]| Status {
        id: spec.id.clone(),
        phase,
        message,
        turn: turn.iter().map(|host| host.id.clone()).collect(),
    };
    let states = Vec::from_iter(hosts.iter().map(|host| (host, host_state(host, spec))));
    let select = |matches: fn(&HostState) -> bool| {
        Vec::from_iter(states.iter().filter(|(_, state)| matches(state)).map(|(host, _)| *host))
    };
    let describe = |hosts: &[&Host]| list(hosts, |host| format!("{} ({})", host.name, host_state(host, spec)));

    let failed = select(|state| matches!(state, HostState::Started(Outcome::Failed(_))));
    if let Some(host) = failed.first() {
        return status(Phase::Failed, format!("{} {}", host.name, host_state(host, spec)), &[]);
    }

    let mut turn = select(|state| *state == HostState::Started(Outcome::Upgrading));
    let mut queued = select(|state| *state == HostState::Queued);
    let mut blocked = select(|state| matches!(state, HostState::Held(_) | HostState::Offline));
    let servers_remain = [&turn, &queued, &blocked].into_iter().flatten().any(|host| host.is_server());
    if servers_remain {
        queued.retain(|host| host.is_server());
        blocked.retain(|host| host.is_server());
    }

    // A trial may take the server down for minutes, so the quorum needs all other voters.
    let missing_voters = Vec::from_iter(hosts.iter().filter(|host| host.is_voter && !host.is_available));
    let obstacle = if servers_remain && !missing_voters.is_empty() {
        Some(format!("waiting for {} to be in service", list(&missing_voters, |host| host.name.clone())))
    } else {
        spec.window.as_ref().and_then(|window| window.obstacle(now))
    };

    if obstacle.is_none() {
        let capacity = if servers_remain { 1 } else { spec.batch_size.get() };
        queued.sort_by_key(|host| (!previous.contains(&host.id), host.is_leader));
        turn.extend(queued.iter().take(capacity.saturating_sub(turn.len())));
    }

    match obstacle {
        _ if !turn.is_empty() => {
            status(Phase::Progressing, format!("upgrading {}", list(&turn, |host| host.name.clone())), &turn)
        }
        Some(obstacle) if !queued.is_empty() => status(Phase::Waiting, obstacle, &[]),
        _ if blocked.is_empty() => status(Phase::Complete, "the upgrade is complete".to_owned(), &[]),
        _ => {
            let phase = if servers_remain { Phase::Waiting } else { Phase::Pending };
            status(phase, format!("waiting for {}", describe(&blocked)), &[])
        }
    }
}

fn list(hosts: &[&Host], describe: impl Fn(&Host) -> String) -> String {
    let named = Vec::from_iter(hosts.iter().take(NAMES_MAX).map(|host| describe(host))).join(", ");
    match hosts.len().saturating_sub(NAMES_MAX) {
        0 => named,
        others => format!("{named} and {others} more"),
    }
}

#[cfg(test)]
mod tests;
