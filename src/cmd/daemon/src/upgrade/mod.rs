//! The parts of a remote upgrade that run in a host's process. The `upgrade` crate has the rest.

mod invocation;
pub mod launcher;
mod options;
pub mod trial;

pub use self::options::{UpgradeOptions, Upgrades, agent_identity, server_identity};
