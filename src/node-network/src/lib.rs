//! The host side of the kernel datapath: forwarding, masquerading and routes between nodes.

mod discovery;
mod snapshot;

pub use discovery::{NodeIps, default_node_ips, host_routes, pod_mtu};
