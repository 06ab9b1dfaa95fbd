//! Remote upgrades: the `coracle upgrade` subcommand, and the parts of a host's process that the `upgrade` crate leaves to it.

mod command;
mod invocation;
pub mod launcher;
mod options;
mod progress;
pub mod trial;

pub use self::{
    command::{Upgrade, UpgradeError},
    options::{UpgradeOptions, Upgrades, agent_identity, server_identity},
};
