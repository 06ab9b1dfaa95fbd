//! A server's view of the data of Wasm guests, which the key-value and SQLite services share.
//!
//! The data is in a [`Replica`] of the guest store. It belongs to [`Namespaces`], which are in the cluster's store. The two are
//! separate Raft groups, so either replica can lag behind the other. Each write needs space on the servers' [`Disks`],
//! and goes through a [`Leadership`].

#![forbid(unsafe_code)]

mod containers;
mod disks;
mod leadership;
mod namespaces;
mod replica;

use storage::StoreError;
pub use storage::{AdmissionError, Demand};

pub use self::{
    containers::Containers,
    disks::{Disks, Purpose, Reservation},
    leadership::{Fence, Leadership, Term},
    namespaces::{Deletions, Namespaces},
    replica::{Cipher, Replica, decode},
};

/// Runs reads of a keyspace on a blocking thread.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, StoreError> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|error| StoreError::Unavailable(format!("failed to read the keyspace: {error}")))?
}
