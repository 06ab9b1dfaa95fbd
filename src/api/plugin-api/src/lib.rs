//! The gRPC APIs between the kubelet and its plugins, all on Unix sockets.
//!
//! The messages are declared here because the crates that have them require other versions of tonic.

#![forbid(unsafe_code)]

mod authority;
mod client;
pub mod csi;
pub mod device_plugin;
pub mod dra;
pub mod pod_resources;
pub mod registration;
pub mod server;

pub use client::{Client, Connection};

/// The request of a gRPC method.
pub trait Request: prost::Message + Default + 'static {
    /// The method, as `/PACKAGE.SERVICE/METHOD`.
    const PATH: &'static str;
    /// The response, or each message of a streamed one. `()` if it has no fields.
    type Response: prost::Message + Default + 'static;
}
