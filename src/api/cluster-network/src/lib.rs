//! Definitions that all parts of the Pod network share: the cluster's CIDRs and datapath, the addresses and link names
//! that a node reserves, and the reporting of network problems. Nothing here performs I/O.
//!
//! The cluster's CIDRs select the [`Datapath`]. In both datapaths the runtime owns the Pods' links and hostPorts
//! (`cni`), and the agent owns all other host state.
//!
//! # Kernel datapath
//!
//! The node routes every packet of a Pod; there is no bridge. All state is in the kernel, so traffic continues while
//! the agent restarts. Each component has its own nftables table:
//!
//! | Hook | Table | Crate | Action |
//! |---|---|---|---|
//! | prerouting | `coracle-node` | `node-network` | Drops spoofed source IPs |
//! | prerouting, output | `coracle-proxy`, `coracle-hostports` | `kube-proxy`, `cni` | DNAT to an endpoint or a Pod |
//! | forward, input, output | `coracle-policy` | `network-policy` | Checks a connection's first packet |
//! | forward | `coracle-node` | `node-network` | Keeps the host from routing other traffic |
//! | prerouting, postrouting | `coracle-peers` | `node-peers` | Reports packets to other nodes that get no response |
//! | postrouting | `coracle-node` | `node-network` | Masquerades traffic that leaves the cluster or is marked for it |
//!
//! # Userspace datapath
//!
//! All cluster IPs are in 127.0.0.0/8, which any Linux process may bind. Wasm-only Pods bind their IP in the host's
//! network namespace, a host route leads to each Pod with Linux containers, and `kube-proxy` listens on every Service
//! address.

#![forbid(unsafe_code)]

pub mod blocks;
mod config;
pub mod exposed_ports;
pub mod node;
pub mod node_ips;
pub mod problems;
pub mod relays;
pub mod service_cidrs;

pub use config::{Backend, ClusterNetwork, Datapath, DualStack, InvalidBackend};
pub use problems::{HOST_PORT_CONFLICT, Problem, ProblemKind, Problems};
