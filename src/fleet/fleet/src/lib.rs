//! The objects, formats and messages that a hub, its sites and the command line share.
//!
//! ```text
//!   coracle deploy --channel ──► the hub's registry: a tag names an `artifact`, which names `images`
//!                                      │ tag moves, with a `plan`   ▲ downloads
//!                                      ▼                            │
//!   `progress` ◄── `Site`, `Rollout` ◄── fleet-hub ◄══ `protocol` ══ fleet-site, on the site's leader
//!                                      ▲
//!   coracle secret set --sites ──► `grants`
//! ```
//!
//! A hub holds nothing that a site needs to keep running, and a site trusts no more of it than its keys allow.

#![forbid(unsafe_code)]

pub mod artifact;
mod channel;
mod crds;
#[cfg(test)]
mod fuzz;
pub mod grants;
pub mod image_grants;
pub mod images;
pub mod plan;
pub mod progress;
pub mod protocol;
pub mod references;
pub mod rollout;
mod site;
mod window;

pub use manifest_file::Manifest;

pub use self::{
    channel::{Channel, InvalidChannel},
    crds::{CRDS, GROUP, SITE_CRD_NAME},
    rollout::Rollout,
    site::{
        CONNECTION_PROBLEM, ChannelState, ChannelStatus, LOCAL_HOLD, LOCAL_STATE, Removal, Replacement, Report, Site,
        SiteSpec, SiteStatus, SiteTemplate,
    },
    window::{Window, WindowError},
};

/// Returns the first `digits` of the SHA-256 in hex.
fn short_hash(bytes: &[u8], digits: usize) -> String {
    let digest = oci::Digest::of(bytes).to_string();
    digest.trim_start_matches("sha256:").chars().take(digits).collect()
}
