//! The claim's format, and the pure decision of what an agent does about its Node.

use std::net::IpAddr;

use api_client::node_liveness::{internal_ips, is_down};
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use serde::{Deserialize, Serialize};

use super::host::HostId;

/// The Node annotation that holds a [`Claim`] as JSON.
pub const ANNOTATION: &str = "coracle.dev/claim";

/// Names the agent that runs as a Node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Claim {
    pub host: HostId,
    /// Random, and new at every start.
    pub instance: String,
    /// Whether the agent runs in a server's process.
    #[serde(default)]
    pub in_server: bool,
    /// An instance that mistook this one for its own predecessor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rejects: Option<String>,
}

impl Claim {
    /// Returns `None` if the Node's agent is of an earlier release, or the annotation is invalid.
    pub fn of(node: &Node) -> Option<Self> {
        serde_json::from_str(node.annotations().get(ANNOTATION)?).ok()
    }

    pub fn encode(&self) -> String {
        serde_json::to_string(self).expect("strings serialize")
    }
}

/// An agent that wants to run as a Node.
#[derive(Debug, Clone)]
pub struct Candidate {
    pub claim: Claim,
    /// `None` if it has not been selected yet.
    pub node_ip: Option<IpAddr>,
    /// Whether a kubelet has used the data directory.
    pub has_run: bool,
    /// Whether the last attempt with this data directory and name was rejected.
    pub was_rejected: bool,
    /// Whether the Node has had this instance's claim.
    pub has_held: bool,
}

/// The next step of a [`Candidate`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// The Node has the candidate's claim.
    Keep,
    /// The Node is this host's. It runs at once, even if the store rejects the write of the claim.
    Resume,
    /// The Node's host is down. The candidate runs once it has replaced the claim.
    Replace,
    /// The Node's Lease decides between replacing its host and being rejected.
    Observe,
}

impl Candidate {
    /// `is_only_server` is whether this process is the cluster's only server.
    pub fn next_step(&self, node: &Node, is_only_server: bool) -> Step {
        let is_own = match Claim::of(node) {
            Some(claim) if claim.instance == self.claim.instance => return Step::Keep,
            Some(claim) => {
                // A rejection proves that another host looks like this one.
                let is_disproved = self.was_rejected || claim.rejects.as_ref() == Some(&self.claim.instance);
                // After a restore on new hardware, no other server is left that could run the Node.
                (claim.host.is_same_host(&self.claim.host) && !is_disproved) || (claim.in_server && is_only_server)
            }
            // The annotation was removed, or this is the first start after an upgrade.
            None => {
                let has_own_ip = self.node_ip.is_some_and(|own| internal_ips(node).any(|ip| ip.parse() == Ok(own)));
                self.has_held || (self.has_run && !self.was_rejected && (has_own_ip || is_only_server))
            }
        };

        if is_own {
            Step::Resume
        } else if is_down(node) && !self.has_held {
            Step::Replace
        } else {
            // A host that has just replaced this one has not reported its status yet, so the Node may still look down.
            Step::Observe
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn claim(machine: &str, instance: &str) -> Claim {
        let host = HostId { machine: machine.to_owned(), nics: ["n".to_owned()].into() };
        Claim { host, instance: instance.to_owned(), in_server: false, rejects: None }
    }

    fn node(claim: Option<Claim>, ready: &str) -> Node {
        let annotations = claim.map(|claim| json!({ANNOTATION: claim.encode()}));
        let status = json!({"conditions": [{"type": "Ready", "status": ready}],
            "addresses": [{"type": "InternalIP", "address": "10.0.0.1"}]});
        serde_json::from_value(json!({"metadata": {"annotations": annotations}, "status": status})).expect("a Node")
    }

    fn candidate() -> Candidate {
        let node_ip = Some([10, 0, 0, 2].into());
        Candidate { claim: claim("a", "new"), node_ip, has_run: true, was_rejected: false, has_held: false }
    }

    #[test]
    fn stored_format_is_stable() {
        let sample = r#"{"host":{"machine":"a","nics":["n"]},"instance":"i","inServer":true,"rejects":"j"}"#;
        let claim = Claim { in_server: true, rejects: Some("j".to_owned()), ..claim("a", "i") };

        assert_eq!(claim.encode(), sample);
        assert_eq!(Claim::of(&node(Some(claim.clone()), "True")), Some(claim));
    }

    #[test]
    fn same_host_resumes_at_once_with_any_ip() {
        assert_eq!(candidate().next_step(&node(Some(claim("a", "old")), "True"), false), Step::Resume);
        assert_eq!(candidate().next_step(&node(Some(claim("a", "new")), "True"), false), Step::Keep);
    }

    #[test]
    fn other_host_is_replaced_at_once_only_if_the_node_is_unreachable() {
        let step = |candidate: &Candidate, ready| candidate.next_step(&node(Some(claim("b", "old")), ready), false);

        let steps = ["True", "False", "Unknown"].map(|ready| step(&candidate(), ready));
        assert_eq!(steps, [Step::Observe, Step::Observe, Step::Replace]);
        assert_eq!(step(&Candidate { has_held: true, ..candidate() }, "Unknown"), Step::Observe);
    }

    #[test]
    fn indistinguishable_clone_yields_once_it_is_rejected() {
        let reasserted = Claim { rejects: Some("new".to_owned()), ..claim("a", "old") };
        assert_eq!(candidate().next_step(&node(Some(reasserted), "True"), false), Step::Observe);

        let restarted = Candidate { was_rejected: true, ..candidate() };
        assert_eq!(restarted.next_step(&node(Some(claim("a", "old")), "True"), false), Step::Observe);
    }

    #[test]
    fn node_of_an_earlier_release_is_resumed_only_by_a_host_that_has_run_at_its_ip() {
        let node = node(None, "True");
        let upgraded = Candidate { node_ip: Some([10, 0, 0, 1].into()), ..candidate() };

        assert_eq!(upgraded.next_step(&node, false), Step::Resume);
        assert_eq!(Candidate { has_run: false, ..upgraded }.next_step(&node, false), Step::Observe);
        assert_eq!(candidate().next_step(&node, false), Step::Observe);
    }

    #[test]
    fn only_server_resumes_the_node_of_a_server_but_not_of_an_agent() {
        let step =
            |in_server| candidate().next_step(&node(Some(Claim { in_server, ..claim("b", "old") }), "True"), true);
        assert_eq!([true, false].map(step), [Step::Resume, Step::Observe]);
    }
}
