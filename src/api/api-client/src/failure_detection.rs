//! The protocol by which the nodes and the node lifecycle controller agree that a node has failed.
//!
//! 1. A node that cannot reach a peer lists it in the [`PeerReport`] on its own Lease.
//! 2. The controller puts a [`Challenge`] on a Node that is reported, or whose Lease is overdue.
//! 3. That node refutes it by renewing its Lease, which proves its API connection. The challenge's witnesses probe the node.
//! 4. Without a refutation, the node has failed once most witnesses report it as [lost](Outage::Lost).
//!
//! A node can write only its own Lease, so reports are authentic, and no report can fail a node that reaches the API. A healthy
//! cluster exchanges no messages.

use std::{collections::BTreeMap, fmt};

use k8s_openapi::api::{coordination::v1::Lease, core::v1::Node};
use kube::ResourceExt;

/// The annotation, with the value `true`, of a Node whose agent takes part.
pub const PARTICIPANT_ANNOTATION: &str = "coracle.dev/peer-health";

/// The stages of a peer's silence, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outage {
    /// New connections avoid the peer.
    Unreachable,
    /// Established connections are closed too.
    Lost,
}

impl Outage {
    fn name(self) -> &'static str {
        match self {
            Self::Unreachable => "unreachable",
            Self::Lost => "lost",
        }
    }
}

/// The peers that a node cannot reach, by name. Displays as `NAME=unreachable,NAME=lost`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PeerReport(pub BTreeMap<String, Outage>);

impl PeerReport {
    /// The annotation of the reporter's Lease.
    pub const ANNOTATION: &str = "coracle.dev/unreachable-peers";
    /// A node that has lost more peers is probably cut off itself.
    const ENTRIES_MAX: usize = 64;

    /// Reads the annotation, and skips malformed entries.
    pub fn of(lease: &Lease) -> Self {
        let entries = lease.annotations().get(Self::ANNOTATION).into_iter().flat_map(|value| value.split(','));
        let entries = entries.take(Self::ENTRIES_MAX).filter_map(|entry| {
            let (peer, outage) = entry.split_once('=')?;
            let outage = [Outage::Unreachable, Outage::Lost].into_iter().find(|known| known.name() == outage)?;
            Some((peer.to_owned(), outage))
        });
        Self(entries.collect())
    }
}

impl fmt::Display for PeerReport {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entries = self.0.iter().take(Self::ENTRIES_MAX).map(|(peer, outage)| format!("{peer}={}", outage.name()));
        formatter.write_str(&entries.collect::<Vec<_>>().join(","))
    }
}

/// The controller's request for proof that a node is alive. Displays as `ID:WITNESS,WITNESS`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Challenge {
    /// Distinguishes consecutive challenges of one node.
    pub id: i64,
    /// The names of the nodes that probe the suspect.
    pub witnesses: Vec<String>,
}

impl Challenge {
    /// The annotation of the suspect's Node.
    pub const ANNOTATION: &str = "coracle.dev/suspected";

    /// Returns `None` if the annotation is absent or malformed.
    pub fn of(node: &Node) -> Option<Self> {
        let (id, witnesses) = node.annotations().get(Self::ANNOTATION)?.split_once(':')?;
        Some(Self { id: id.parse().ok()?, witnesses: witnesses.split(',').map(str::to_owned).collect() })
    }
}

impl fmt::Display for Challenge {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}:{}", self.id, self.witnesses.join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_report_entries_are_skipped() {
        let mut lease = Lease::default();
        lease.annotations_mut().insert(PeerReport::ANNOTATION.to_owned(), "a=lost,,b,c=slow,d=unreachable".to_owned());
        assert_eq!(PeerReport::of(&lease).to_string(), "a=lost,d=unreachable");
    }

    #[test]
    fn challenge_round_trips() {
        let challenge = Challenge { id: 7, witnesses: vec!["a".to_owned(), "b".to_owned()] };
        let mut node = Node::default();
        node.annotations_mut().insert(Challenge::ANNOTATION.to_owned(), challenge.to_string());
        assert_eq!(Challenge::of(&node), Some(challenge));
    }
}
