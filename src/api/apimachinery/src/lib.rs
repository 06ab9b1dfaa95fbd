//! Kubernetes API machinery: the built-in kinds and their schemas, names, selectors, quantities, patches, server-side
//! apply, table printing and `Status` errors.
//!
//! Nothing here does I/O. Objects are unstructured JSON ([`serde_json::Value`]), read with the accessors in [`json`]
//! and [`meta`]. [`typed_view`] decodes them into k8s-openapi types.

#![forbid(unsafe_code)]

pub mod addresses;
pub mod budget;
pub mod cidr;
pub mod cron;
pub mod duration;
pub mod field;
#[cfg(test)]
mod fuzz;
pub mod gotext;
pub mod intstr;
pub mod json;
pub mod kinds;
pub mod load_balancer;
pub mod map_list;
pub mod meta;
pub mod names;
pub mod openapi;
pub mod pod_resources;
pub mod pod_spec;
pub mod quantity;
pub mod quota_devices;
pub mod quota_scopes;
pub mod quota_usage;
pub mod re2;
pub mod schema;
pub mod selectors;
pub mod status;
pub mod structured;
pub mod tables;
pub mod typed_view;

/// The kubeconfig cluster extension that lists the URLs of all servers. kubectl itself supports only one.
pub const SERVERS_EXTENSION: &str = "coracle.dev/servers";

/// The server's `gitVersion`: the Kubernetes version whose API it serves, with Cargo's version in the build metadata.
///
/// Upgrades compare the metadata number by number. The fixed `1` orders every version after `v1.36.0+coracle.1`, which hosts
/// may still run.
pub const VERSION: &str = concat!("v1.36.0+coracle.1.", env!("CARGO_PKG_VERSION"));

const _: () =
    assert!(env!("CARGO_PKG_VERSION_PRE").is_empty(), "in build metadata, a pre-release orders after its release");

/// Returns the CPU architecture as a `GOARCH` name.
pub fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}
