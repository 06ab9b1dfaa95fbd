//! Changes an app, waits for the result, and undoes a failure. Every subcommand that replaces or starts Pods goes through here.
//!
//! ```text
//!   change ─► API server ─► observer ─► machine ─► monitor ─► change
//!   writes                  watches     judges     reports    checks the schema, or undoes
//! ```
//!
//! A command can be interrupted at any point, and two can run at once. So the version that serves is always derived from the cluster, and each
//! write is conditional on the state from which it was derived.

mod change;
pub mod health;
mod interruption;
pub mod logs;
mod machine;
mod monitor;
mod observer;
pub mod pods;
mod provenance;
mod pulls;
pub mod revisions;
mod unattended;

pub use self::{
    change::{Change, Request, patch},
    interruption::{STATE_TIMEOUT, print_interruption},
    machine::{Goal, Rollout},
    monitor::{Milestone, Monitor},
    observer::is_app_event,
    provenance::{Provenance, describe_commit},
    unattended::UnattendedRollout,
};
