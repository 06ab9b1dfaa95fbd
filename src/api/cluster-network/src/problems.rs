//! Network problems that an operator must know about. Components record them, and the agent publishes each as a Warning
//! Event and in a Node condition.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::ObjectReference;
use tokio::sync::watch;

/// The condition type of [`ProblemKind::HostPortConflict`], and the reason of most of its Events.
pub const HOST_PORT_CONFLICT: &str = "HostPortConflict";

/// The Node condition that a problem sets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProblemKind {
    /// Pods on the node have no working network.
    NetworkUnavailable,
    /// Some traffic is affected, for example by a host firewall or an unreachable peer.
    NetworkDegraded,
    /// A process on the host uses a port that the cluster needs.
    HostPortConflict,
    /// A Service opens a port that the host's firewall denies.
    FirewallBypassed,
}

/// One current problem.
#[derive(Debug, Clone, PartialEq)]
pub struct Problem {
    /// The condition to set.
    pub kind: ProblemKind,
    /// The reason of the Event and the condition, in UpperCamelCase.
    pub reason: &'static str,
    /// The cause and, where there is one, the fix.
    pub message: String,
    /// The object of the Event; the Node if `None`.
    pub object: Option<ObjectReference>,
}

/// A node's current problems, by a key that the reporting component chooses, such as `kube-proxy/TCP/10.0.0.1:80`.
/// Clones share their state.
#[derive(Debug, Clone, Default)]
pub struct Problems(watch::Sender<BTreeMap<String, Problem>>);

impl Problems {
    /// Records a problem. Recording an equal one again has no effect.
    pub fn set(&self, key: impl Into<String>, problem: Problem) {
        self.0.send_if_modified(|problems| problems.insert(key.into(), problem.clone()) != Some(problem));
    }

    /// Removes a problem, if it is recorded.
    pub fn clear(&self, key: &str) {
        self.0.send_if_modified(|problems| problems.remove(key).is_some());
    }

    /// Watches the current problems.
    pub fn subscribe(&self) -> watch::Receiver<BTreeMap<String, Problem>> {
        self.0.subscribe()
    }
}
