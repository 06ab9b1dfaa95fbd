//! The subcommands that only need a cluster's API. They parse their arguments, call `project` and `rollout`, and print.
//!
//! This crate links neither the server nor the runtime. [`standalone`] is the client binary, which also builds for macOS and Windows.

#![forbid(unsafe_code)]

mod apps;
pub mod channel;
mod command;
mod dashboard;
pub mod dead_letters;
mod error;
mod events;
mod export_file;
mod files;
pub mod help;
mod init;
pub mod kv;
mod local_ca;
pub mod migrations;
mod new;
pub mod prompt;
pub mod publish;
pub mod push;
mod restore;
mod run;
pub mod secret;
pub mod site;
pub mod sql;
pub mod standalone;
pub mod table;
mod task;
pub mod token;

pub use self::{
    apps::{Apps, Scope},
    command::{About, Command},
    dashboard::Dashboard,
    error::ClientError,
    export_file::temp_dir,
    init::Init,
    local_ca::LocalCa,
    new::New,
    restore::RestoreOptions,
    run::{Deploy, Run},
};
