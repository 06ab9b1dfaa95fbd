//! The loopback CIDR from which Pods and Services get their IPs.
//!
//! Linux lets any process bind any address in 127.0.0.0/8, so a cluster needs no privileges to give each Pod and Service its
//! own IP. The cluster uses 127.64.0.0/10. The rest belongs to the host, and is rejected wherever Kubernetes rejects
//! loopback addresses.

use std::net::IpAddr;

/// Returns whether `address` is in the cluster's loopback CIDR, 127.64.0.0/10.
pub fn is_cluster_address(address: IpAddr) -> bool {
    matches!(address, IpAddr::V4(address) if matches!(address.octets(), [127, 64..=127, _, _]))
}
