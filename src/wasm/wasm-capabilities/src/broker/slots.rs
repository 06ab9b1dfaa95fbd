//! The rules by which replicas choose among their workload's sessions.
//!
//! Most subscriptions have only session 0, and all replicas but its holder stand by. It outlasts its replica, so it collects messages
//! while no Pod runs. A shared subscription, or one that every replica is to receive, has a numbered session for each replica. Those
//! above 0 are emptied and deleted: on a plain topic by their replica when that stops, and otherwise by another.
//!
//! A Pod of a new revision gets the session of an old one, as [`Sharing`] describes. So a rolling update neither leaves a gap nor receives
//! each message twice. The old Pod keeps its connection until the broker closes it, so a revision that cannot connect disturbs nothing.

use serde::{Deserialize, Serialize};

use crate::keyvalue::{Holder, Lease};

/// The data of the lease on a session, whose key is the client ID.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Session {
    /// Identifies the subscription within its container.
    pub name: String,
    pub slot: u16,
    /// The revision of the holder's Pod template.
    pub revision: String,
    /// The URL, without credentials.
    pub broker: String,
    /// The Spin component's ID, or empty.
    pub component: String,
    /// Every filter to which the session may be subscribed.
    pub filters: Vec<String>,
    /// Whether the broker has accepted the holder.
    pub is_subscribed: bool,
}

/// How the replicas divide a subscription.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Sharing {
    /// Each has a session, which a Pod of a new revision takes when it starts.
    SessionPerReplica,
    /// There is only session 0, which a Pod of a new revision takes when it starts. That leaves no gap, but the broker repeats
    /// the messages whose handlers are running.
    Takeover,
    /// There is only session 0, which a subscribed holder keeps until it stops. That repeats nothing, but leaves a gap for which
    /// the broker must queue.
    Handover,
}

/// A replica that needs a session.
#[derive(Clone, Copy)]
pub(super) struct Candidate<'a> {
    pub revision: &'a str,
    pub broker: &'a str,
    /// Whether it has had a session, or stood by for one. It then takes none from another Pod, so that two revisions do not alternate.
    pub has_subscribed: bool,
    pub sharing: Sharing,
}

/// Returns the slot that `candidate` is to use, or `None` if it stands by. `leases` are those of one subscription.
pub(super) fn choose(candidate: Candidate<'_>, leases: &[Lease<Session>]) -> Option<u16> {
    let lowest = |is_eligible: &dyn Fn(&Lease<Session>) -> bool| {
        leases.iter().filter(|lease| is_eligible(lease)).map(|lease| lease.data.slot).min()
    };
    let unused = (0..=u16::MAX).find(|slot| leases.iter().all(|lease| lease.data.slot != *slot));

    // A starting Pod has not observed a lease for long enough to see it expire, as that of a lost node.
    let is_free = |lease: &Lease<_>| lease.holder == Holder::Vacant || !candidate.has_subscribed && lease.is_stale;
    let available = lowest(&|lease| lease.holder == Holder::Local)
        .or(unused.filter(|slot| *slot == 0))
        .or_else(|| lowest(&is_free));
    if available.is_some() {
        return available;
    }

    let is_kept = |session: &Session| {
        candidate.sharing == Sharing::Handover && session.is_subscribed && session.broker == candidate.broker
    };
    match lowest(&|lease| lease.data.revision != candidate.revision && !is_kept(&lease.data)) {
        Some(slot) => (!candidate.has_subscribed).then_some(slot),
        None => unused.filter(|_| candidate.sharing == Sharing::SessionPerReplica),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STARTING: Candidate<'_> =
        Candidate { revision: "new", broker: "", has_subscribed: false, sharing: Sharing::SessionPerReplica };
    const DISPLACED: Candidate<'_> = Candidate { has_subscribed: true, ..STARTING };
    const EXCLUSIVE: Candidate<'_> = Candidate { sharing: Sharing::Takeover, ..STARTING };

    fn choice(candidate: Candidate<'_>, sessions: &[(u16, Holder, &str)]) -> Option<u16> {
        let lease = |&(slot, holder, revision): &(u16, Holder, &str)| {
            let mut lease = Lease::absent("", "", Session { slot, revision: revision.into(), ..Session::default() });
            lease.holder = holder;
            lease
        };
        choose(candidate, &sessions.iter().map(lease).collect::<Vec<_>>())
    }

    #[test]
    fn replica_resumes_a_session_before_it_opens_another() {
        assert_eq!(choice(STARTING, &[]), Some(0));
        assert_eq!(choice(STARTING, &[(0, Holder::Vacant, "old"), (1, Holder::Local, "new")]), Some(1));
        assert_eq!(choice(STARTING, &[(1, Holder::Vacant, "new")]), Some(0));
        assert_eq!(choice(STARTING, &[(0, Holder::Other, "old"), (2, Holder::Vacant, "old")]), Some(2));
        assert_eq!(choice(STARTING, &[(0, Holder::Other, "new"), (2, Holder::Other, "new")]), Some(1));
    }

    #[test]
    fn only_a_starting_replica_takes_the_session_of_another_revision() {
        let sessions = [(0, Holder::Other, "new"), (1, Holder::Other, "old")];
        assert_eq!(choice(STARTING, &sessions), Some(1));
        assert_eq!(choice(DISPLACED, &sessions), None);
        assert_eq!(choice(DISPLACED, &sessions[..1]), Some(1));
    }

    #[test]
    fn fixed_client_id_has_one_session() {
        assert_eq!(choice(EXCLUSIVE, &[(0, Holder::Other, "new")]), None);
        assert_eq!(choice(EXCLUSIVE, &[(0, Holder::Other, "old")]), Some(0));
    }

    #[test]
    fn session_is_handed_over_only_if_its_holder_is_subscribed_on_the_same_broker() {
        let choice = |broker: &str, is_subscribed| {
            let session =
                Session { revision: "old".into(), broker: broker.into(), is_subscribed, ..Session::default() };
            let mut lease = Lease::absent("", "", session);
            lease.holder = Holder::Other;
            choose(Candidate { sharing: Sharing::Handover, ..STARTING }, &[lease])
        };

        assert_eq!(choice("", true), None);
        assert_eq!(choice("", false), Some(0));
        assert_eq!(choice("another", true), Some(0));
    }

    #[test]
    fn released_format_is_read_whole() {
        let stored =
            r#"{"name":"n","slot":1,"revision":"r","broker":"b","component":"c","filters":["f"],"is_subscribed":true}"#;
        let session: Session = serde_json::from_str(stored).unwrap();
        assert_eq!(serde_json::to_string(&session).unwrap(), stored);
    }
}
