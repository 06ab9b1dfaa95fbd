//! The output, errors, option headings, value parsers and cluster selection that all subcommands share.
//!
//! [`local_cluster`] and [`host_cluster`] find a cluster on this host through its files and listeners. This crate also builds for macOS
//! and Windows.

pub mod cluster;
mod error;
pub mod heading;
pub mod host_cluster;
pub mod kubeconfig;
pub mod local_cluster;
mod logging;
pub mod output;
#[expect(missing_docs, reason = "the names explain the items")]
pub mod platform;
#[cfg(target_os = "linux")]
pub mod process;
pub mod shutdown;
pub mod values;

pub use self::{error::CliError, logging::Logging};
