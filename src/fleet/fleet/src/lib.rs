//! The objects, formats and messages that a hub, its sites and the command line share.
//!
//! ```text
//!   coracle deploy --channel ──► the hub's registry: a tag names an `artifact`, which names `images`
//!                                      │ tag moves                ▲ downloads
//!                                      ▼                          │
//!   kubectl get sites ◄── `Site` ◄── fleet-hub ◄═══ `protocol` ═══ fleet-site, on the site's leader
//! ```
//!
//! A hub holds nothing that a site needs to keep running, and a site trusts no more of it than its keys allow.

#![forbid(unsafe_code)]

pub mod artifact;
mod channel;
#[cfg(test)]
mod fuzz;
pub mod image_grants;
pub mod images;
pub mod protocol;
mod site;

pub use manifest_file::Manifest;

pub use self::{
    channel::{Channel, InvalidChannel},
    site::{
        CONNECTION_PROBLEM, ChannelState, ChannelStatus, LOCAL_HOLD, LOCAL_STATE, Report, Site, SiteSpec, SiteStatus,
        SiteTemplate,
    },
};
