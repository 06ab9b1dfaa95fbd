//! Rolling upgrades of a cluster's binaries. A host is a server, an agent, or both under `coracle up`.
//!
//! ```text
//!  coracle upgrade ──► release ──► the cluster's registry
//!        │ spec                          │ download
//!        ▼                               ▼
//!  the ConfigMap ◄── report ──── updater, on each host that has a key ──► slots ──► the launcher runs a trial
//!   ▲    │ inventory                     ▲
//!   │    ▼                               │
//!   └─ controller, on the leader ─ turn ─┘
//! ```
//!
//! The controller only decides whose turn it is (`plan`). A host verifies the release with its own keys, and the packaged binary,
//! which an upgrade never changes, supervises the new one until it is healthy (`src/cmd/daemon/src/upgrade/launcher.rs`).
//! It also leaves a release that stops starting later (`fallback`).

#![forbid(unsafe_code)]

mod archive;
pub mod controller;
mod download;
mod fallback;
#[cfg(test)]
mod fuzz;
mod health;
mod inventory;
mod plan;
mod release;
mod rollout;
mod slots;
mod updater;
mod watched;

pub use semver::Version;

pub use self::{
    download::REPOSITORY,
    fallback::{FAILED_STARTS_MAX, Fallback},
    health::wait_until_healthy,
    inventory::{Hold, Host, Inventory, InventoryWatch},
    plan::{HostState, host_state},
    release::{Package, Release, ReleaseError},
    rollout::{HOLD_LABEL, HostId, Outcome, Phase, Progress, Report, Rollout, Spec, Status},
    slots::{Installed, Slots, State, Trial},
    updater::{BoxError, HubCheck, Identity, Updater, withdraw},
};

/// Returns the version of this build. Releases for one Kubernetes version differ only in build metadata, which `Ord` compares.
pub fn running_version() -> Version {
    apimachinery::VERSION.trim_start_matches('v').parse().expect("Kubernetes clients require a semantic version")
}
