//! The Kubernetes API server, through which all cluster state is read and written.
//!
//! ```text
//! serve (TLS) ─┐                ┌─ paths: discovery, OpenAPI, health, version, metrics
//!              ├─► chain ─► endpoints ─► registry ─► store (one transaction)
//! inprocess ───┘        │       └─ cacher (lists, gets, watches: bytes)  ◄── one watch of the store
//!                       └─ authentication, flow control, authorization
//! ```
//!
//! One table ([`resources::Table`]) drives storage, list, watch and discovery for every resource. Kind-specific logic
//! lives in the `apis` crate (defaulting and validation), [`registry::strategy`] (REST behaviour) and [`subresources`].

#![forbid(unsafe_code)]

pub mod admit;
pub mod aggregator;
pub mod audit;
mod bootstrap;
pub mod cacher;
pub mod chain;
mod conditions;
mod connection_trust;
pub mod convert;
pub mod core;
pub mod custom;
mod custom_metrics;
mod derived;
pub mod discovery;
pub mod encoding;
pub mod endpoints;
mod event_ttl;
pub mod fail;
mod flow_control;
mod health;
pub mod indexed;
pub mod inprocess;
pub mod keys;
mod kubelet_stats;
mod lenient;
pub mod managed_fields;
pub mod metrics;
pub mod openapi;
pub mod policies;
mod pretty;
pub mod query;
pub mod registry;
mod renumber;
pub mod resource_metrics;
pub mod resources;
pub mod respond;
pub mod reviews;
mod schemas;
pub mod serve;
mod server;
#[cfg(test)]
mod server_test;
pub mod subresources;
mod tunnel_endpoint;
pub mod version;
mod webhooks;
mod written_files;

pub use self::{
    core::Config,
    inprocess::InProcess,
    server::{ApiServer, Parts, StartError},
};
