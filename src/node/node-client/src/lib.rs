//! A node's access to the API, which must survive lost servers, expired certificates and restarts without a network.
//!
//! ```text
//!  components ──► offline_cache ──► pool ──► one HTTP/2 connection to a healthy server
//!                                     ▲
//!                     identity: joins, then renews the certificates and CAs in the data directory
//! ```

#![forbid(unsafe_code)]

mod data_dir;
pub mod identity;
pub mod offline_cache;

pub use data_dir::{DataDir, DataDirError};
