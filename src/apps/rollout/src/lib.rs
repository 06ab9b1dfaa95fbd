//! Changes an app, waits for the result, and undoes a failure. The command line and the sites of a fleet both use it.
//!
//! ```text
//!   guards ─► task ─► change ─► API server ─► observer ─► machine ─► monitor ─► change
//!   reject    runs    writes                  watches     judges     reports    checks the schema, or undoes
//! ```
//!
//! [`deploy`] takes these steps for a new version, [`update`] for a scale, a restart or a rollback, and [`UnattendedRollout`] for a
//! Deployment that its caller writes. [`app`] describes an app's health and data. Nothing here prints: progress and warnings are
//! [`Event`]s, which go to the reporter of an [`AppClient`].
//!
//! A command can be interrupted at any point, and two can run at once. So the version that serves is always derived from the cluster, and each
//! write is conditional on the state from which it was derived.

#![forbid(unsafe_code)]

pub mod app;
mod app_client;
mod brokers;
mod change;
pub mod database;
pub mod deploy;
mod error;
mod event;
pub mod guards;
pub mod guest_api;
pub mod health;
pub mod history;
mod ingress;
mod interruption;
pub mod linux_pod;
pub mod logs;
mod machine;
pub mod migrations;
mod monitor;
mod node_port;
pub mod objects;
mod observer;
mod owner;
mod pods;
mod provenance;
mod pulls;
mod reporter;
pub mod revisions;
pub mod secret;
pub mod stores;
pub mod task;
mod unattended;
pub mod update;
mod volume_sources;
pub mod workload;
pub mod written_files;

pub use self::{
    app_client::AppClient,
    error::Error,
    event::{Event, Progress, Warning},
    interruption::Interruption,
    machine::{Goal, Rollout},
    monitor::{Milestone, Monitor},
    owner::Owner,
    pods::{Backend, Exit},
    provenance::{Provenance, describe_commit},
    reporter::Reporter,
    unattended::UnattendedRollout,
    volume_sources::mounted_by,
};
