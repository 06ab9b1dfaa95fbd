//! Turns a directory, a Wasm binary or an image reference into a version of an app, which `rollout` deploys.
//!
//! ```text
//!   file, detect ─► plan ─► build ─► package ─► manifests ─► version
//!                    ▲
//!                 sources (--watch)
//! ```
//!
//! [`Pipeline`] takes the steps up to `package`, and [`init`] derives a project file. Nothing here prints: progress and warnings are
//! [`Event`]s, which go to a [`Reporter`]. Only the build tools write to stderr, which they inherit.

#![forbid(unsafe_code)]

mod architectures;
mod autoscaler;
mod build;
mod detect;
mod error;
mod event;
pub mod file;
pub mod init;
pub mod local_database;
mod local_variables;
mod manifests;
pub mod migrations;
mod mounts;
mod overrides;
mod package;
mod pipeline;
mod plan;
mod platform;
pub mod shipped;
mod skipped;
mod sources;
pub mod static_files;
pub mod values;
mod version;

pub use self::{
    build::{
        BuildError,
        linux::{LinuxImage, download_image},
    },
    detect::Project,
    error::Error,
    event::{Event, Progress, Reporter, Warning},
    manifests::{Existing, WorkloadOptions},
    mounts::MountOptions,
    package::{Build, Image, Target},
    pipeline::Pipeline,
    plan::{Origin, Overrides, Plan},
    skipped::Unaccepted,
};
