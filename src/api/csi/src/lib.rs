//! The kubelet's side of the Container Storage Interface (CSI): the [Node service](v1) and [plugin registration](registration).
//!
//! The Controller service is omitted, because only a driver's sidecars call it. The messages are declared here because the
//! `k8s-csi` crate requires tonic 0.5.

mod client;
pub mod registration;
pub mod v1;

pub use client::Client;

/// The request of a unary gRPC method.
pub trait Request: prost::Message + Default + 'static {
    /// The method, as `/PACKAGE.SERVICE/METHOD`.
    const PATH: &'static str;
    /// `()` if the response has no fields.
    type Response: prost::Message + Default + 'static;
}
