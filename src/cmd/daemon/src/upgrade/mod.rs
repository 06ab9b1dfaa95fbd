//! The parts of a remote upgrade that run in a host's process. The `upgrade` crate has the rest.

pub mod fallback;
mod invocation;
pub mod launcher;
mod options;
pub mod trial;

pub use self::options::{UpgradeOptions, Upgrades, agent_identity, report_exit, server_identity};
