//! The headings that group options. They appear in the order of their first option.
//!
//! A flattened struct's `next_help_heading` also applies to the arguments after it, so each of those sets its own
//! `help_heading`, or `None` for the general "Options".

#![expect(missing_docs, reason = "the values are the documentation")]

pub const API_SERVER: &str = "API server";
pub const AUDIT: &str = "Audit logging";
pub const AUTH: &str = "Authentication and authorization";
pub const CAPACITY: &str = "Capacity";
pub const CLOUD_PROVIDER: &str = "Cloud provider";
pub const CLUSTER_SELECTION: &str = "Cluster selection";
pub const EVICTION: &str = "Eviction";
pub const FAILOVER: &str = "Failover";
pub const FLEET: &str = "Fleet";
pub const IMAGES: &str = "Images";
pub const IMAGE_GC: &str = "Image garbage collection";
pub const INGRESS: &str = "Ingress and load balancing";
pub const GUEST_DATA: &str = "Key-value store and SQLite";
pub const LOGGING: &str = "Logging";
pub const MEMBERSHIP: &str = "Cluster membership";
pub const NETWORKING: &str = "Networking";
pub const NODE: &str = "Node";
pub const SNAPSHOTS: &str = "Scheduled snapshots";
pub const STORAGE: &str = "Storage";
pub const UPGRADES: &str = "Remote upgrades";
pub const WORKLOAD: &str = "Workload";
