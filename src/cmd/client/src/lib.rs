//! The subcommands that only need a cluster's API, and the output, errors and cluster selection that all subcommands
//! share.
//!
//! This crate links neither the server nor the runtime. [`local_cluster`] and [`host_cluster`] find a cluster on this
//! host through its files and listeners. [`standalone`] is the client binary, which also builds for macOS and Windows.

mod apps;
mod brokers;
pub mod channel;
pub mod cluster;
mod command;
mod dashboard;
pub mod dead_letters;
mod error;
mod export_file;
mod guest_api;
pub mod heading;
pub mod help;
pub mod host_cluster;
mod init;
pub mod kubeconfig;
pub mod kv;
mod local_ca;
pub mod local_cluster;
mod local_database;
mod logging;
pub mod migrations;
mod new;
pub mod output;
mod platform;
#[cfg(target_os = "linux")]
pub mod process;
mod project_file;
pub mod prompt;
pub mod push;
mod restore;
mod retry;
mod rollout;
mod run;
pub mod secret;
mod shipped;
pub mod shutdown;
pub mod site;
pub mod sql;
pub mod standalone;
mod static_files;
pub mod table;
mod task;
pub mod token;
pub mod values;

pub use self::{
    apps::{Apps, Scope},
    command::{About, Command},
    dashboard::Dashboard,
    error::CliError,
    export_file::temp_dir,
    init::Init,
    local_ca::LocalCa,
    logging::Logging,
    new::New,
    restore::RestoreOptions,
    rollout::UnattendedRollout,
    run::{Deploy, Run},
};
