//! The blocks in writes that may still take effect.
//!
//! A write is conditional on the Node's resource version. As soon as the cached Node has another one, the write has
//! either reached the cache or can never succeed.

use std::collections::{BTreeSet, HashMap};

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;

use crate::framework::{Informer, Key};

/// The reserved blocks, by the Node and the resource version that the write requires.
#[derive(Default)]
pub struct Reservations(HashMap<(Key, Option<String>), BTreeSet<IpNet>>);

impl Reservations {
    /// Reserves `blocks` before they are written to this version of `node`.
    pub fn insert(&mut self, node: &Node, blocks: impl IntoIterator<Item = IpNet>) {
        self.0.entry((Key::of(node), node.metadata.resource_version.clone())).or_default().extend(blocks);
    }

    /// The blocks that `node` cannot get: all assigned ones, and those that are reserved for other nodes.
    pub fn taken(&mut self, node: &Key, nodes: &Informer<Node>) -> Vec<IpNet> {
        // Expire reservations before listing, so that the list includes the outcome of every expired one.
        self.0
            .retain(|(key, version), _| nodes.get(key).is_some_and(|node| node.metadata.resource_version == *version));

        let reserved = self.0.iter().filter(|((key, _), _)| key != node).flat_map(|(_, blocks)| blocks.iter().copied());
        nodes.list().iter().flat_map(|node| cluster_network::blocks::all(node)).chain(reserved).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn block_of_a_write_with_unknown_outcome_is_withheld_until_the_node_changes() {
        let node = |version: &str| -> Node {
            let node = json!({"metadata": {"name": "a", "uid": "u", "resourceVersion": version}});
            serde_json::from_value(node).expect("a Node")
        };
        let block: IpNet = "10.32.0.0/24".parse().expect("a CIDR");
        let (nodes, mut reservations) = (Informer::new(), Reservations::default());
        nodes.observe_write(node("1"));

        reservations.insert(&node("1"), [block]);
        assert_eq!(reservations.taken(&Key::new("", "b"), &nodes), [block]);
        assert!(reservations.taken(&Key::new("", "a"), &nodes).is_empty(), "a retry may use the same block");

        nodes.observe_write(node("2"));
        assert!(reservations.taken(&Key::new("", "b"), &nodes).is_empty());
    }
}
