//! The HTTP client of OCI registries, for pulls and for the dependencies of Spin applications.

pub mod failure;
mod redirect;
pub mod remote;
pub mod retry;
mod token;

use std::time::Duration;

pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
pub const MANIFEST_BYTES_MAX: usize = 4 << 20;
