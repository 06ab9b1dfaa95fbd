//! Groups of options that `server`, `agent` and `up` share.

pub mod audit;
pub mod auth;
pub mod capacity;
pub mod eviction;
pub mod failover;
pub mod guest_data;
pub mod hub;
pub mod images;
pub mod ingress;
pub mod network;
pub mod registration;
pub mod snapshots;
