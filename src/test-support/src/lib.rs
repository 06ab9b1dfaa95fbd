//! Utilities shared by the workspace's tests. Use this crate only as a dev-dependency.
//!
//! - [`require_root!`], [`skip_unless!`] and [`skip!`] skip a test visibly, and fail it when `CI=true`.
//! - [`FakeRegistry`] is an in-memory OCI registry with fault injection.
//! - [`RedisServer`] and [`PostgresServer`] run real database servers.
//! - [`enter_shared_mount_namespace`] gives a test binary shared mounts, as under systemd.
//! - [`network_policy`] generates NetworkPolicies and evaluates them with a reference model.

mod databases;
mod mount_namespace;
pub mod network_policy;
mod registry;
mod skip;

pub use databases::{PostgresServer, RedisServer};
pub use mount_namespace::enter_shared_mount_namespace;
pub use registry::FakeRegistry;
pub use skip::{check_precondition, check_root};
