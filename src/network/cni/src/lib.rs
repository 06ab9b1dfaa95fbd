//! The runtime's side of the Pod network: Pod IPs, network namespaces, veth pairs and hostPort rules.
//!
//! [`Ipam`] allocates Pod IPs from the node's blocks, and one of two datapaths connects them:
//!
//! | | Wasm-only Pod | Pod with Linux containers | hostPort |
//! |---|---|---|---|
//! | [`kernel`] | one namespace for all such Pods | own namespace, routed | DNAT ([`host_ports`]) |
//! | [`userspace`] | the node's namespace, with shifted [`ports`] | own namespace, with a loopback IP | relayed by the runtime |
//!
//! With external CNI [`plugins`], every Pod has its own namespace, and the plugins allocate its IPs.
//!
//! Functions act on the calling thread's network namespace, which must be the node's. Those that are not `async` block, for tens
//! of milliseconds if they delete a link.
//!
//! A Pod's images determine whether it has its own namespace. Its shim holds that namespace, so the kernel removes it with the last
//! process, and the Pod's Wasm containers open their sockets in it. Wasm-only Pods are separated by the address policy of
//! `runtime-wasm` instead.

mod error;
pub mod host_ports;
mod ipam;
pub mod kernel;
mod localhost;
mod namespace;
pub mod plugins;
pub mod ports;
#[cfg(test)]
mod testing;
pub mod userspace;
mod veth;

pub use error::NetworkError;
pub use ipam::{Ipam, IpamError, PodIps, format_blocks, parse_blocks};
pub use localhost::forward_to_localhost;
pub use namespace::Namespace;
pub use ports::{dial_address, is_cluster_address, listen_port, unshifted_port};
