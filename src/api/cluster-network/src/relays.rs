//! The choice of the nodes that relay connections to nodes behind NAT when the backend is [`Tls`](crate::Backend::Tls).
//!
//! The choice depends only on the Node objects, so agents and API servers agree on it without coordination.

use std::net::IpAddr;

use k8s_openapi::{api::core::v1::Node, apimachinery::pkg::apis::meta::v1::Time};

/// The label that selects relays explicitly. A node cannot set it on itself.
pub const LABEL: &str = "node-role.kubernetes.io/tunnel-relay";
/// The maximum number of relays.
pub const COUNT: usize = 3;

/// The protocol in the `Upgrade` header of tunnel requests to a kubelet.
pub const UPGRADE_PROTOCOL: &str = "coracle-tunnel";
/// The path prefix, followed by a node name, at which a relay's kubelet opens a byte stream to that node's kubelet.
pub const PATH_PREFIX: &str = "/tunnel/relay/";

/// Used instead of the Ready condition, which the agent's offline cache does not store.
const UNREACHABLE_TAINT: &str = "node.kubernetes.io/unreachable";

/// A node's suitability as a relay. Lower is better, and the fields are in order of precedence.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    is_unlabelled: bool,
    is_unreachable: bool,
    has_private_ip: bool,
    created: Option<Time>,
    name: String,
}

impl Rank {
    /// Ranks `node`, whose kubelet listens on `ip`.
    pub fn new(node: &Node, ip: IpAddr) -> Self {
        let mut taints = node.spec.iter().flat_map(|spec| &spec.taints).flatten();
        Self {
            is_unlabelled: !node.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(LABEL)),
            is_unreachable: taints.any(|taint| taint.key == UNREACHABLE_TAINT),
            has_private_ip: is_private(ip),
            created: node.metadata.creation_timestamp.clone(),
            name: node.metadata.name.clone().unwrap_or_default(),
        }
    }
}

/// Returns the relays, best first. If any candidate has the [`LABEL`], only those that have it qualify.
pub fn select<T>(candidates: impl IntoIterator<Item = (Rank, T)>) -> Vec<T> {
    let mut candidates: Vec<_> = candidates.into_iter().collect();
    if candidates.iter().any(|(rank, _)| !rank.is_unlabelled) {
        candidates.retain(|(rank, _)| !rank.is_unlabelled);
    }

    candidates.sort_by(|(left, _), (right, _)| left.cmp(right));
    candidates.into_iter().take(COUNT).map(|(_, candidate)| candidate).collect()
}

fn is_private(ip: IpAddr) -> bool {
    match ip {
        // 100.64.0.0/10 is for carrier-grade NAT.
        IpAddr::V4(ip) => {
            ip.is_private() || ip.is_loopback() || ip.is_link_local() || matches!(ip.octets(), [100, 64..=127, ..])
        }
        IpAddr::V6(ip) => ip.is_unique_local() || ip.is_loopback() || ip.is_unicast_link_local(),
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::{
        api::core::v1::{NodeSpec, Taint},
        jiff::Timestamp,
    };

    use super::*;

    fn candidate(name: &'static str, ip: &str, created: i64, edit: fn(&mut Node)) -> (Rank, &'static str) {
        let mut node = Node::default();
        node.metadata.name = Some(name.to_owned());
        node.metadata.creation_timestamp = Some(Time(Timestamp::from_second(created).expect("a valid time")));
        edit(&mut node);
        (Rank::new(&node, ip.parse().expect("an IP")), name)
    }

    #[test]
    fn reachable_then_public_then_old_nodes_are_preferred() {
        let unreachable = |node: &mut Node| {
            let taint = Taint { key: UNREACHABLE_TAINT.to_owned(), ..Taint::default() };
            node.spec = Some(NodeSpec { taints: Some(vec![taint]), ..NodeSpec::default() });
        };

        let relays = select([
            candidate("down", "192.0.2.1", 1, unreachable),
            candidate("newest", "10.0.0.1", 9, |_| ()),
            candidate("newer", "100.64.0.1", 3, |_| ()),
            candidate("old", "192.168.0.1", 2, |_| ()),
            candidate("public", "192.0.2.2", 8, |_| ()),
        ]);

        assert_eq!(relays, ["public", "old", "newer"]);
    }

    #[test]
    fn label_excludes_all_other_nodes() {
        let labelled = |node: &mut Node| node.metadata.labels = Some([(LABEL.to_owned(), String::new())].into());

        let relays = select([candidate("old", "192.0.2.1", 1, |_| ()), candidate("chosen", "10.0.0.1", 2, labelled)]);

        assert_eq!(relays, ["chosen"]);
    }
}
