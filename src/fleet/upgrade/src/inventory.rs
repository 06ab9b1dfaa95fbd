//! Joins the rollout, the members, the Nodes and the Pods that hold an upgrade into a list of hosts.

use std::collections::{BTreeMap, BTreeSet};

use api_client::{ObjectKey, Reflector};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::{Api, Client, ResourceExt, runtime::watcher};
use raft::Member;

use crate::{HOLD_LABEL, HostId, Report, Rollout, health::is_node_ready, watched::Watched};

/// A server or an agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Host {
    /// Identifies it in the rollout.
    pub id: HostId,
    /// The name of its Node, or else of the server.
    pub name: String,
    /// `None` unless it has enabled remote upgrades.
    pub report: Option<Report>,
    /// Whether a server is in service, or an agent's Node is Ready.
    pub is_available: bool,
    /// Whether it counts towards the quorum.
    pub is_voter: bool,
    /// Whether it is the Raft leader.
    pub is_leader: bool,
    /// The object with [`HOLD_LABEL`].
    pub hold: Option<Hold>,
}

/// An object that holds back a host's upgrade.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Hold {
    /// The host's own Node.
    Node,
    /// A Pod on it.
    Pod(ObjectKey),
}

/// The state of the cluster that a rollout depends on.
#[derive(Debug, Clone)]
pub struct Inventory {
    /// The request and its status.
    pub rollout: Rollout,
    /// The servers by ID, then the agents by name.
    pub hosts: Vec<Host>,
}

#[derive(Debug, PartialEq)]
struct NodeInfo {
    report: Option<Report>,
    is_ready: bool,
    is_held: bool,
}

/// Keeps an [`Inventory`] current.
pub struct InventoryWatch {
    rollout: Watched<Rollout>,
    nodes: Watched<NodeInfo>,
    /// The node of each Pod that holds an upgrade.
    holds: Watched<String>,
}

impl InventoryWatch {
    /// Starts the watches when it is first polled.
    pub fn new(client: &Client) -> Self {
        let nodes = Reflector::new(Api::<Node>::all(client.clone()), watcher::Config::default(), |node| {
            let is_held = node.labels().contains_key(HOLD_LABEL);
            Some(NodeInfo { report: Report::of(&node), is_ready: is_node_ready(&node), is_held })
        });
        let running =
            watcher::Config::default().labels(HOLD_LABEL).fields("status.phase!=Succeeded,status.phase!=Failed");
        let holds =
            Reflector::new(Api::<Pod>::all(client.clone()), running, |pod| pod.spec.as_ref()?.node_name.clone());

        Self { rollout: Watched::new(Rollout::watch(client)), nodes: Watched::new(nodes), holds: Watched::new(holds) }
    }

    /// Waits for a change. This is cancel-safe.
    pub async fn changed(&mut self) {
        tokio::select! {
            () = self.rollout.changed() => {}
            () = self.nodes.changed() => {}
            () = self.holds.changed() => {}
        }
    }

    /// Returns `None` until everything has been listed.
    pub fn get(&self, members: &[Member]) -> Option<Inventory> {
        let rollout = self.rollout.store.as_ref()?.values().next().cloned().unwrap_or_default();
        let nodes = self.nodes.store.as_ref()?;
        let pods: BTreeMap<&str, _> =
            self.holds.store.as_ref()?.iter().map(|(pod, node)| (node.as_str(), pod)).collect();
        let hold = |node: &str| match nodes.get(&ObjectKey::new("", node)) {
            Some(NodeInfo { is_held: true, .. }) => Some(Hold::Node),
            _ => pods.get(node).map(|pod| Hold::Pod(ObjectKey::clone(pod))),
        };

        let mut hosts = Vec::new();
        let mut server_nodes = BTreeSet::new();
        for member in members {
            let report = rollout.servers.get(&member.id);
            let node = report.and_then(|report| report.node.as_deref());
            server_nodes.extend(node);
            hosts.push(Host {
                id: HostId::Server(member.id),
                name: node.unwrap_or(&member.server.name).to_owned(),
                report: report.cloned(),
                is_available: !(member.silent || member.corrupt || member.disk_full),
                is_voter: member.voter,
                is_leader: member.leader,
                hold: node.and_then(hold),
            });
        }

        let agents = nodes.iter().filter(|(key, _)| !server_nodes.contains(key.name.as_str()));
        hosts.extend(agents.map(|(ObjectKey { name, .. }, node)| Host {
            id: HostId::Agent(name.clone()),
            name: name.clone(),
            report: node.report.clone(),
            is_available: node.is_ready,
            is_voter: false,
            is_leader: false,
            hold: hold(name),
        }));
        Some(Inventory { rollout, hosts })
    }
}

impl Host {
    /// Returns whether the host runs a server, with or without a node.
    pub fn is_server(&self) -> bool {
        matches!(self.id, HostId::Server(_))
    }
}
