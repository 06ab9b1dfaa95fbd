//! Definitions that all parts of the Pod network share: the cluster's CIDRs and datapath, the addresses and link names that a
//! node reserves, and the reporting of network problems. Nothing here performs I/O.

pub mod blocks;
mod config;
pub mod node;
pub mod problems;
pub mod relays;

pub use config::{Backend, ClusterNetwork, Datapath, DualStack, InvalidBackend};
pub use problems::{Problem, ProblemKind, Problems};
