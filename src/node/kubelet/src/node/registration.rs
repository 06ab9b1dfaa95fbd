//! The operator's settings for the Node object, and their division between the kubelet and a cloud provider.

use std::{collections::BTreeMap, net::IpAddr};

use cluster_network::node_ips;
use k8s_openapi::api::core::v1::{Node, NodeAddress, NodeSpec, Taint};

/// Keeps Pods off a node until the cloud provider has initialized it.
const UNINITIALIZED_TAINT: &str = "node.cloudprovider.kubernetes.io/uninitialized";
/// Selects the node's address among those that the cloud provider knows.
const PROVIDED_IP_ANNOTATION: &str = "alpha.kubernetes.io/provided-node-ip";

/// The settings with which a node registers.
#[derive(Debug, Clone, Default)]
pub struct Registration {
    /// Labels in addition to the well-known ones. They are applied at every start.
    pub labels: BTreeMap<String, String>,
    /// Taints of a new Node. NodeRestriction forbids changing those of an existing one.
    pub taints: Vec<Taint>,
    /// The ExternalIP addresses.
    pub external_ips: Vec<IpAddr>,
    /// `spec.providerID`, which is immutable once it is set.
    pub provider_id: Option<String>,
    /// Set if a cloud controller manager initializes the Node and maintains its addresses.
    pub cloud_provider: Option<CloudProvider>,
}

/// The settings of a node with an external cloud provider.
#[derive(Debug, Clone, Copy)]
pub struct CloudProvider {
    /// Whether the operator chose the node IPs, which the provider must then report.
    pub has_explicit_node_ip: bool,
    /// Whether the provider routes the nodes' `spec.podCIDRs`.
    pub routes_pods: bool,
}

impl Registration {
    /// Whether the cloud provider routes Pod traffic between nodes.
    pub fn has_cloud_routes(&self) -> bool {
        self.cloud_provider.is_some_and(|provider| provider.routes_pods)
    }

    /// The spec of a new Node.
    pub(super) fn spec(&self) -> NodeSpec {
        let uninitialized = self.cloud_provider.map(|_| Taint {
            key: UNINITIALIZED_TAINT.to_owned(),
            value: Some("true".to_owned()),
            effect: "NoSchedule".to_owned(),
            time_added: None,
        });
        // The API server rejects a duplicate.
        let uninitialized = uninitialized.filter(|taint| !has_taint(&self.taints, taint));

        let taints: Vec<_> = self.taints.iter().cloned().chain(uninitialized).collect();
        let taints = Some(taints).filter(|taints| !taints.is_empty());
        NodeSpec { taints, provider_id: self.provider_id.clone(), ..NodeSpec::default() }
    }

    /// The annotations for a node with `ips`. `None` removes an annotation.
    pub(super) fn annotations(&self, ips: &[String]) -> [(&'static str, Option<String>); 2] {
        let provided = self.cloud_provider.filter(|provider| provider.has_explicit_node_ip);
        [
            (node_ips::ANNOTATION, self.cloud_provider.map(|_| ips.join(","))),
            (PROVIDED_IP_ANNOTATION, provided.map(|_| ips.join(","))),
        ]
    }

    /// The addresses to report, or `None` if those of `current` belong to the cloud provider.
    pub(super) fn addresses(&self, current: Option<&Node>, ips: &[String], hostname: &str) -> Option<Vec<NodeAddress>> {
        let current = current.and_then(|node| node.status.as_ref()?.addresses.as_ref());
        if self.cloud_provider.is_some() && current.is_some_and(|addresses| !addresses.is_empty()) {
            return None;
        }

        let address = |kind: &str, address: String| NodeAddress { type_: kind.to_owned(), address };
        let internal = ips.iter().map(|ip| address("InternalIP", ip.clone()));
        let external = self.external_ips.iter().map(|ip| address("ExternalIP", ip.to_string()));
        Some(internal.chain(external).chain([address("Hostname", hostname.to_owned())]).collect())
    }

    /// Explains the settings that a Node from an earlier start does not reflect, and that the kubelet may not change.
    pub(super) fn unapplied(&self, existing: &NodeSpec) -> Vec<String> {
        let taints = existing.taints.as_deref().unwrap_or_default();
        let missing = self.taints.iter().filter(|taint| !has_taint(taints, taint));
        let mut messages: Vec<_> = missing
            .map(|Taint { key, effect, .. }| {
                format!("the Node lacks the taint {key}:{effect}, because --node-taint applies only to a new Node; use `kubectl taint`")
            })
            .collect();

        match (provider_id(existing), &self.provider_id) {
            (Some(current), Some(configured)) if current != configured => messages.push(format!(
                "the Node keeps the provider ID {current:?}, which is immutable; delete the Node to apply --provider-id"
            )),
            (None, None)
                if self.cloud_provider.is_some() && taints.iter().all(|taint| taint.key != UNINITIALIZED_TAINT) =>
            {
                messages.push(format!(
                    "the Node has no provider ID, and the cloud provider initializes it only with the taint \
                     {UNINITIALIZED_TAINT}=true:NoSchedule; use `kubectl taint`"
                ));
            }
            _ => {}
        }
        messages
    }
}

/// Returns `None` for an empty provider ID.
pub(super) fn provider_id(spec: &NodeSpec) -> Option<&str> {
    spec.provider_id.as_deref().filter(|id| !id.is_empty())
}

fn has_taint(taints: &[Taint], wanted: &Taint) -> bool {
    taints.iter().any(|taint| taint.key == wanted.key && taint.effect == wanted.effect)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_provider(has_explicit_node_ip: bool) -> Registration {
        let cloud_provider = Some(CloudProvider { has_explicit_node_ip, routes_pods: false });
        Registration { cloud_provider, ..Registration::default() }
    }

    #[test]
    fn provider_gets_only_an_explicit_node_ip() {
        let ips = ["192.0.2.1".to_owned(), "2001:db8::1".to_owned()];
        let values = |registration: Registration| registration.annotations(&ips).map(|(_, value)| value);
        let joined = Some("192.0.2.1,2001:db8::1".to_owned());

        assert_eq!(values(Registration::default()), [None, None]);
        assert_eq!(values(with_provider(false)), [joined.clone(), None]);
        assert_eq!(values(with_provider(true)), [joined.clone(), joined]);
    }

    #[test]
    fn settings_that_an_existing_node_lacks_are_reported() {
        let taint = Taint { key: "edge".to_owned(), effect: "NoSchedule".to_owned(), ..Taint::default() };
        let tainted = Registration { taints: vec![taint], ..with_provider(false) };
        assert_eq!(tainted.unapplied(&tainted.spec()), [""; 0]);
        assert_eq!(tainted.unapplied(&NodeSpec::default()).len(), 2);

        let initialized = NodeSpec { provider_id: Some("cloud://1".to_owned()), ..NodeSpec::default() };
        assert_eq!(with_provider(false).unapplied(&initialized), [""; 0]);
        let moved = Registration { provider_id: Some("cloud://2".to_owned()), ..with_provider(false) };
        assert!(moved.unapplied(&initialized).concat().contains("immutable"));
    }
}
