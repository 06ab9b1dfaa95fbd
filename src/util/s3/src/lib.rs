//! A client for S3-compatible object storage. `rusty-s3` signs the requests.
//!
//! Objects are read in ranges and written in parts, so every request fits into memory and can be retried. The caller provides the
//! [`Transport`], because the requests of a Wasm guest must use its Pod's network.

#![forbid(unsafe_code)]

mod client;
mod config;
mod error;
mod objects;
#[cfg(test)]
mod tests;
mod transport;
mod upload;
mod xml;

pub use self::{
    client::Client,
    config::{Config, ConfigError, Location},
    error::Error,
    objects::{Object, Page},
    transport::{HostTransport, Transport},
    upload::{Upload, part_bytes},
};
