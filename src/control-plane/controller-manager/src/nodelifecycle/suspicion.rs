//! The controller's side of [fast failure detection](api_client::failure_detection). It performs no I/O.

use std::collections::HashMap;

use api_client::failure_detection::{Challenge, Outage};
use jiff::{SignedDuration, Timestamp};

/// A Lease is renewed every 10 s.
const LEASE_OVERDUE_AFTER: SignedDuration = SignedDuration::from_secs(12);
const WITNESSES_MAX: usize = 3;
/// More suspects than this are a mass failure in a cluster of any size.
const SUSPECTS_MAX: usize = 16;
/// The interval at which a suspect is evaluated again, because its verdict depends on all other nodes.
const RECHECK_INTERVAL: SignedDuration = SignedDuration::from_secs(1);
/// The minimum time between two failures of a node. It doubles with each one, which damps a flapping link.
const HOLD_DOWN: SignedDuration = SignedDuration::from_secs(5);
const HOLD_DOWN_DOUBLINGS_MAX: u32 = 10;
/// A node that has been ready for this long has stopped flapping.
const STABLE_AFTER: SignedDuration = SignedDuration::from_secs(20);

/// The state of another node that takes part in the protocol.
#[derive(Debug, Clone)]
pub struct Peer {
    pub name: String,
    /// False for a node that has recently become not ready. Those that have been down for longer are left out.
    pub is_ready: bool,
    /// Its report about the evaluated node.
    pub report: Option<Outage>,
}

/// The result of evaluating a ready node.
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The Node should have `challenge`, and be evaluated again at `recheck_at`.
    Alive { challenge: Option<Challenge>, recheck_at: Timestamp },
    /// These witnesses have lost the node.
    Failed(Vec<String>),
}

/// The suspects and the recent failures, by node name.
#[derive(Debug, Default)]
pub struct Suspicions {
    suspects: HashMap<String, Suspect>,
    failures: HashMap<String, Failures>,
}

#[derive(Debug, Default)]
struct Suspect {
    /// With the time at which it was issued.
    challenge: Option<(Challenge, Timestamp)>,
    /// Whether a peer caused the suspicion. Otherwise any heartbeat ends it.
    is_reported: bool,
}

#[derive(Debug, Default)]
struct Failures {
    count: u32,
    held_until: Timestamp,
    ready_since: Option<Timestamp>,
}

impl Suspicions {
    /// Records that a peer has newly reported the node.
    pub fn report(&mut self, name: &str) {
        self.suspects.entry(name.to_owned()).or_default().is_reported = true;
    }

    /// Drops the suspicion of a node that is not ready or does not take part.
    pub fn dismiss(&mut self, name: &str) {
        self.suspects.remove(name);
    }

    /// Forgets a deleted node.
    pub fn remove(&mut self, name: &str) {
        self.suspects.remove(name);
        self.failures.remove(name);
    }

    /// Records that a [`Verdict::Failed`] has been written to the Node.
    pub fn record_failure(&mut self, name: &str, now: Timestamp) {
        self.dismiss(name);
        let failures = self.failures.entry(name.to_owned()).or_default();
        failures.held_until = after(now, HOLD_DOWN * (1 << failures.count.min(HOLD_DOWN_DOUBLINGS_MAX)));
        failures.count += 1;
        failures.ready_since = None;
    }

    /// Evaluates a ready node whose last heartbeat arrived at `heartbeat`. It has `grace` to refute a challenge. `peers` is called
    /// only for a suspect.
    pub fn evaluate(
        &mut self,
        name: &str,
        heartbeat: Timestamp,
        grace: SignedDuration,
        now: Timestamp,
        peers: impl FnOnce() -> Vec<Peer>,
    ) -> Verdict {
        let overdue_at = after(heartbeat, LEASE_OVERDUE_AFTER);
        let previous = self.suspects.remove(name).unwrap_or_default();
        let is_refuted = previous.challenge.as_ref().is_some_and(|(_, issued_at)| heartbeat > *issued_at);
        let mut suspect = if is_refuted { Suspect::default() } else { previous };
        if suspect.challenge.is_none() {
            self.end_flapping_if_stable(name, now);
        }

        let is_overdue = now >= overdue_at;
        let peers = if suspect.is_reported || is_overdue { peers() } else { Vec::new() };
        if !is_overdue && peers.iter().all(|peer| !peer.is_ready || peer.report.is_none()) {
            return Verdict::Alive { challenge: None, recheck_at: overdue_at };
        }

        // A witness that has failed itself will never report.
        let is_ready = |witness: &String| peers.iter().any(|peer| peer.name == *witness && peer.is_ready);
        suspect.challenge.take_if(|(challenge, _)| !challenge.witnesses.iter().all(is_ready));
        if suspect.challenge.is_none() && self.suspects.len() < SUSPECTS_MAX {
            suspect.challenge = self.challenge(&peers, now).map(|challenge| (challenge, now));
        }

        let verdict = self.judge(name, &suspect, &peers, grace, now);
        self.suspects.insert(name.to_owned(), suspect);
        verdict
    }

    fn end_flapping_if_stable(&mut self, name: &str, now: Timestamp) {
        let ready_since = self.failures.get_mut(name).map(|failures| *failures.ready_since.get_or_insert(now));
        if ready_since.is_some_and(|since| now >= after(since, STABLE_AFTER)) {
            self.failures.remove(name);
        }
    }

    /// Prefers witnesses that are not suspects themselves, and then those that are already probing the node.
    fn challenge(&self, peers: &[Peer], now: Timestamp) -> Option<Challenge> {
        let mut candidates: Vec<_> = peers.iter().filter(|peer| peer.is_ready).collect();
        candidates.sort_by_key(|peer| (self.suspects.contains_key(&peer.name), peer.report.is_none()));

        let witnesses: Vec<_> = candidates.iter().take(WITNESSES_MAX).map(|peer| peer.name.clone()).collect();
        (!witnesses.is_empty()).then(|| Challenge { id: now.as_millisecond(), witnesses })
    }

    fn judge(
        &mut self,
        name: &str,
        suspect: &Suspect,
        peers: &[Peer],
        grace: SignedDuration,
        now: Timestamp,
    ) -> Verdict {
        let recheck_at = after(now, RECHECK_INTERVAL);
        let Some((challenge, issued_at)) = &suspect.challenge else {
            return Verdict::Alive { challenge: None, recheck_at };
        };
        let pending = |recheck_at| Verdict::Alive { challenge: Some(challenge.clone()), recheck_at };
        let deadline = after(*issued_at, grace);
        if now < deadline {
            return pending(deadline);
        }

        let confirming = peers.iter().filter(|peer| peer.report == Some(Outage::Lost)).map(|peer| &peer.name);
        let confirming: Vec<_> = confirming.filter(|name| challenge.witnesses.contains(name)).cloned().collect();
        if confirming.len() * 2 <= challenge.witnesses.len() || self.is_mass_failure(peers) {
            return pending(recheck_at);
        }

        match self.failures.get_mut(name).filter(|failures| now < failures.held_until) {
            Some(failures) => {
                failures.ready_since = None;
                pending(recheck_at)
            }
            None => Verdict::Failed(confirming),
        }
    }

    /// If most nodes vanish at once, the control plane's own network is the likely cause.
    fn is_mass_failure(&self, peers: &[Peer]) -> bool {
        let vanished = peers.iter().filter(|peer| !peer.is_ready || self.suspects.contains_key(&peer.name)).count() + 1;
        vanished > SUSPECTS_MAX || vanished * 2 > peers.len() + 1
    }
}

fn after(time: Timestamp, duration: SignedDuration) -> Timestamp {
    time.checked_add(duration).unwrap_or(Timestamp::MAX)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const GRACE: SignedDuration = SignedDuration::from_secs(2);
    const LOST: Option<Outage> = Some(Outage::Lost);

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).expect("a time")
    }

    /// Evaluates the node `n`, whose peers `0`, `1` and so on have these reports about it.
    fn evaluate(suspicions: &mut Suspicions, heartbeat: i64, now: i64, reports: &[Option<Outage>]) -> Verdict {
        let peers = reports.iter().enumerate();
        let peers = peers.map(|(index, report)| Peer { name: index.to_string(), is_ready: true, report: *report });
        suspicions.evaluate("n", at(heartbeat), GRACE, at(now), || peers.collect())
    }

    /// Reports `n` at `now`, and returns whether it has failed after the grace period.
    fn fails(suspicions: &mut Suspicions, now: i64, reports: &[Option<Outage>]) -> bool {
        suspicions.report("n");
        assert!(matches!(evaluate(suspicions, now, now, reports), Verdict::Alive { .. }));
        matches!(evaluate(suspicions, now, now + 2, reports), Verdict::Failed(_))
    }

    #[test]
    fn failure_needs_a_majority_of_the_witnesses() {
        for (reports, expected) in [
            (&[LOST][..], true),
            (&[LOST, None], false),
            (&[LOST, Some(Outage::Unreachable)], false),
            (&[None, None, LOST, LOST], true),
            (&[], false),
        ] {
            assert_eq!(fails(&mut Suspicions::default(), 0, reports), expected, "{reports:?}");
        }
    }

    #[test]
    fn overdue_lease_is_challenged_without_a_report() {
        let mut suspicions = Suspicions::default();
        assert_eq!(evaluate(&mut suspicions, 0, 1, &[None]), Verdict::Alive { challenge: None, recheck_at: at(12) });
        assert!(matches!(evaluate(&mut suspicions, 0, 12, &[None]), Verdict::Alive { challenge: Some(_), .. }));
        assert_eq!(evaluate(&mut suspicions, 0, 14, &[LOST]), Verdict::Failed(vec!["0".to_owned()]));
    }

    #[test]
    fn no_node_fails_when_most_vanish_at_once() {
        let mut suspicions = Suspicions::default();
        suspicions.report("2");
        suspicions.report("3");
        assert!(!fails(&mut suspicions, 0, &[LOST, LOST, None, None]));

        suspicions.dismiss("3");
        assert!(matches!(evaluate(&mut suspicions, 0, 3, &[LOST, LOST, None, None]), Verdict::Failed(_)));
    }

    proptest! {
        #[test]
        fn node_that_refutes_its_challenges_never_fails(rounds in prop::collection::vec(any::<[bool; 4]>(), 1..100)) {
            let mut suspicions = Suspicions::default();
            let mut heartbeat = 0;
            let mut is_challenged = false;

            for (now, [is_reported, reports @ ..]) in (0..).zip(rounds) {
                if is_challenged {
                    heartbeat = now;
                }
                if is_reported {
                    suspicions.report("n");
                }

                let reports = reports.map(|is_lost| LOST.filter(|_| is_lost));
                match evaluate(&mut suspicions, heartbeat, now, &reports) {
                    Verdict::Alive { challenge, .. } => is_challenged = challenge.is_some(),
                    failed => prop_assert!(false, "{failed:?}"),
                }
            }
        }

        #[test]
        fn flapping_node_fails_at_most_ten_times_an_hour(period in 4..20_usize) {
            let mut suspicions = Suspicions::default();
            let mut failures = 0;

            for now in (0..3600).step_by(period) {
                if fails(&mut suspicions, now, &[LOST, LOST]) {
                    suspicions.record_failure("n", at(now + 2));
                    failures += 1;
                }
                evaluate(&mut suspicions, now + 3, now + 3, &[None, None]);
            }
            prop_assert!((1..=10).contains(&failures), "{failures}");
        }
    }
}
