//! The host's addresses, and its support for the Pod network.

pub(crate) mod address_tracker;
pub(crate) mod cidr_claim;
pub mod host;
pub(crate) mod ip_source;
