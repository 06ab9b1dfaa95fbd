//! The protocol between nodes and the built-in load balancer controller, which communicate only through API objects.
//!
//! ```text
//!   Node     annotation coracle.dev/load-balancer   the node can serve LoadBalancer Services, except on the listed ports
//!   Service  status.loadBalancer.ingress            the nodes that must serve this Service
//!            condition coracle.dev/LoadBalancer     marks the ingress list as the controller's, and explains omitted nodes
//! ```

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};

/// The annotation of a Node that can serve LoadBalancer Services. Its value is an [`Offer`].
pub const OFFER: &str = "coracle.dev/load-balancer";
/// The `loadBalancerClass` that explicitly selects the built-in load balancer.
pub const CLASS: &str = "coracle.dev/load-balancer";
/// The condition type that the controller sets on the Services that it manages.
pub const CONDITION: &str = "coracle.dev/LoadBalancer";

/// The ports on which a node can serve LoadBalancer Services. Serialized as JSON in the [`OFFER`] annotation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Offer {
    /// The lowest port that the node has the privileges to bind.
    pub first_port: u16,
    /// Ports that the node failed to bind, keyed by [`port_name`], each with the reason.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub refused: BTreeMap<String, String>,
}

impl Offer {
    /// Parses the annotation value. Returns `None` if it is malformed.
    pub fn parse(text: &str) -> Option<Self> {
        serde_json::from_str(text).ok()
    }

    /// Returns why the node cannot serve a port, or `None` if it can.
    pub fn refusal(&self, protocol: &str, port: u16) -> Option<String> {
        if !matches!(protocol, "TCP" | "UDP") {
            return Some(format!("protocol {protocol} is not supported"));
        }
        if port < self.first_port {
            return Some(format!("ports below {} require privileges that the node lacks", self.first_port));
        }
        self.refused.get(&port_name(protocol, port)).cloned()
    }
}

impl fmt::Display for Offer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&serde_json::to_string(self).map_err(|_| fmt::Error)?)
    }
}

/// Formats a port as `80/TCP`.
pub fn port_name(protocol: &str, port: u16) -> String {
    format!("{port}/{protocol}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offer_round_trips_and_reports_unavailable_ports() {
        let refused = BTreeMap::from([(port_name("TCP", 8080), "address in use".to_owned())]);
        let offer = Offer { first_port: 1024, refused };
        assert_eq!(offer.to_string(), r#"{"firstPort":1024,"refused":{"8080/TCP":"address in use"}}"#);
        assert_eq!(Offer::parse(&offer.to_string()), Some(offer.clone()));
        assert_eq!(Offer::parse("true"), None);
        assert_eq!(offer.refusal("TCP", 8080).as_deref(), Some("address in use"));
        assert_eq!(offer.refusal("UDP", 8080), None);
        assert!(offer.refusal("TCP", 80).is_some() && offer.refusal("SCTP", 8081).is_some());
    }
}
