//! The long-running subcommands: the roles `server`, `agent` and `up`, and the container runtime.
//!
//! Each turns its options into the configuration of the `server`, `agent` or `runtime` crate. The roles share one life
//! cycle (`lifecycle`), which covers shutdown, reloads, restarts and upgrades.

mod agent;
mod allocator;
mod compile_service;
mod config;
mod error;
mod executor;
mod lifecycle;
pub mod network;
pub mod node_name;
pub mod oom_score;
pub mod open_files;
mod options;
mod runtime;
mod server;
mod up;
mod upgrade;
mod version_skew;

pub use self::{
    agent::{Agent, AgentOptions},
    config::{ConfigFile, DEFAULT_FILE, Role},
    error::DaemonError,
    executor::block_on,
    lifecycle::systemd::has_journal,
    options::{capacity, ingress::ControllerOptions, network::NetworkOptions},
    runtime::{Runtime, run_child_if_requested},
    server::{Server, ServerOptions},
    up::Up,
    upgrade::launcher::launch,
    version_skew::check_running,
};
