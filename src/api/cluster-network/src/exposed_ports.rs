//! The ports that Services open to clients outside the cluster. The Service proxy publishes them, and `node-network`
//! compares them with the host's firewall.

use std::{collections::BTreeMap, net::SocketAddr};

use k8s_openapi::api::core::v1::ObjectReference;

/// On a Service, `true` subjects its TCP node ports to the input rules of each host's firewall.
pub const HOST_FIREWALL_ANNOTATION: &str = "coracle.dev/host-firewall";

/// The Service of each exposed port.
pub type ExposedPorts = BTreeMap<ExposedPort, ObjectReference>;

/// A node port, or a Service port on a load balancer IP or an external IP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ExposedPort {
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: &'static str,
    /// The unspecified IP stands for all of the node's IPs in its family.
    pub address: SocketAddr,
}
