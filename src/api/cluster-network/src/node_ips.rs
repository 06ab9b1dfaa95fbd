//! The IPs of a Node object.
//!
//! A cloud provider replaces `status.addresses`, and may report another InternalIP than the one that the node listens
//! on, or none. Such a node publishes its own IPs in [`ANNOTATION`], which then takes precedence.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::Node;

/// The Node annotation with the node IPs, comma-separated and primary first.
pub const ANNOTATION: &str = "coracle.dev/node-ips";

/// The IPs at which servers and other nodes reach the node, primary first.
pub fn internal(node: &Node) -> Vec<IpAddr> {
    let annotated: Vec<_> = annotated(node).filter_map(|ip| ip.parse().ok()).collect();
    if annotated.is_empty() { of_type(node, "InternalIP") } else { annotated }
}

/// The node's ExternalIP addresses.
pub fn external(node: &Node) -> Vec<IpAddr> {
    of_type(node, "ExternalIP")
}

/// The names and IPs that belong in the kubelet's serving certificate. There may be duplicates.
pub fn serving_hosts(node: &Node) -> impl Iterator<Item = &str> {
    let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    addresses.map(|address| address.address.as_str()).chain(annotated(node))
}

/// Returns the IPs in a value of [`ANNOTATION`], and skips anything else.
pub fn split(annotation: &str) -> impl Iterator<Item = &str> {
    annotation.split(',').filter(|ip| ip.parse::<IpAddr>().is_ok())
}

fn annotated(node: &Node) -> impl Iterator<Item = &str> {
    let annotation = node.metadata.annotations.as_ref().and_then(|annotations| annotations.get(ANNOTATION));
    annotation.into_iter().flat_map(|annotation| split(annotation))
}

fn of_type(node: &Node, address_type: &str) -> Vec<IpAddr> {
    let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    let matching = addresses.filter(|address| address.type_ == address_type);
    matching.filter_map(|address| address.address.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::{NodeAddress, NodeStatus};

    use super::*;

    #[test]
    fn valid_annotation_overrides_internal_ips() {
        let address = NodeAddress { type_: "InternalIP".to_owned(), address: "10.0.0.1".to_owned() };
        let status = NodeStatus { addresses: Some(vec![address]), ..NodeStatus::default() };
        let mut node = Node { status: Some(status), ..Node::default() };

        for (annotation, expected, hosts) in [
            ("", "[10.0.0.1]", 1),
            ("kubernetes.default", "[10.0.0.1]", 1),
            ("192.0.2.1,2001:db8::1", "[192.0.2.1, 2001:db8::1]", 3),
        ] {
            node.metadata.annotations = Some([(ANNOTATION.to_owned(), annotation.to_owned())].into());
            assert_eq!(format!("{:?}", internal(&node)), expected);
            assert_eq!(serving_hosts(&node).count(), hosts, "{annotation}");
        }
    }
}
