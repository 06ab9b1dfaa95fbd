//! The cluster's OCI registry, served under `/v2/` by every server.
//!
//! ```text
//!  api ─┬─ access         authentication and RBAC attributes
//!       ├─ metadata       tags and manifest records in the store; `repository` holds the rules
//!       ├─ uploads        upload sessions, local to one server
//!       └─ replication    copies blobs between servers, which it reaches through `peers`
//!            └─ blobs     content-addressed files, within a quota
//!  maintenance            fetches missing blobs and collects garbage
//!  backup                 exports and imports the files for `coracle snapshot`
//! ```
//!
//! Guarantees:
//! - Blobs and manifests are files and never enter the Raft log. Every file matched its digest when it was written.
//! - A push is acknowledged only after a majority of the voters have its files on disk and its records are committed, so
//!   it survives the same failures as any other write.
//! - Every server eventually has every file, and fetches a missing one from a peer on demand.
//! - A file is deleted only if no record refers to it and no request holds it.
//!
//! In a push, the receiving server verifies and writes each file, the other servers fetch it, and one transaction then
//! adds the record and the tag. A hold protects the file from garbage collection in between.

#![forbid(unsafe_code)]

mod access;
mod api;
mod backup;
mod blobs;
mod error;
mod maintenance;
mod manifest;
mod metadata;
mod names;
mod peers;
mod replication;
mod repository;
#[cfg(test)]
mod tests;
mod uploads;

use std::{path::PathBuf, sync::Arc};

use axum::Router;
use component_base::{SharedClock, SharedEntropy, Tasks};
use futures::{FutureExt, future::BoxFuture};
use storage::SharedStore;

pub use self::{
    access::{AccessControl, AccessError},
    backup::{Export, import},
    error::Error,
    metadata::PREFIX,
    peers::{Member, PeerStream, Peers},
    repository::Blob,
};
use self::{blobs::BlobStore, metadata::Metadata, replication::Replicator, uploads::Uploads};

/// The path under which the distribution API is served.
pub const PATH: &str = "/v2";

/// The configuration and dependencies of a [`Registry`].
pub struct Config {
    /// The directory for blobs. It is created by the first write.
    pub dir: PathBuf,
    /// The size limit of blobs and uploads in bytes. With 0, only the free disk space limits them.
    pub quota_bytes: u64,
    /// The free space that blobs must leave.
    pub disk_budget: fs_utils::disk_budget::DiskBudget,
    /// The store for tags and manifest records.
    pub store: SharedStore,
    /// The store key prefixes of workloads. An untagged manifest is kept while one of them contains its digest.
    pub workload_prefixes: Vec<String>,
    /// This server's member ID.
    pub member_id: u64,
    /// The cluster's servers.
    pub peers: Arc<dyn Peers>,
    /// The wall clock, for the age of records.
    pub clock: SharedClock,
    /// The source of upload IDs.
    pub entropy: SharedEntropy,
    /// The task set for background work.
    pub tasks: Tasks,
}

/// One server's part of the registry.
pub struct Registry {
    blobs: Arc<BlobStore>,
    metadata: Metadata,
    uploads: Uploads,
    replicator: Arc<Replicator>,
    workload_prefixes: Vec<String>,
    clock: SharedClock,
}

impl Registry {
    /// Opens the blob directory. An unusable directory fails pushes, but never the server's start-up.
    pub fn open(config: Config) -> Arc<Self> {
        let Config { dir, quota_bytes, disk_budget, store, workload_prefixes, member_id, peers, clock, entropy, tasks } =
            config;
        let blobs = Arc::new(BlobStore::open(&dir, quota_bytes, disk_budget));
        let replicator = Arc::new(Replicator::new(blobs.clone(), member_id, peers, tasks));
        let metadata = Metadata::new(store);
        let uploads = Uploads::new(entropy);
        Arc::new(Self { blobs, metadata, uploads, replicator, workload_prefixes, clock })
    }

    /// Returns the distribution API. It authenticates and authorizes every request through `access`.
    pub fn router(self: &Arc<Self>, access: Arc<dyn AccessControl>) -> Router {
        api::router(self.clone(), access)
    }

    /// Serves a connection from the server `from`, which the caller has authenticated.
    ///
    /// # Errors
    /// Fails on a connection or HTTP protocol error.
    pub fn serve_peer(&self, stream: Box<dyn PeerStream>, from: u64) -> BoxFuture<'static, std::io::Result<()>> {
        self.replicator.clone().serve(stream, from).boxed()
    }

    /// Returns the user who has last pushed a version of a channel. An earlier release has recorded none.
    ///
    /// # Errors
    /// Fails if the repository's records cannot be read.
    pub async fn publisher(&self, repository: &str, digest: oci::Digest) -> Result<Option<String>, Error> {
        let mut repository = self.metadata.get(&names::Name::parse(repository)?).await?;
        Ok(repository.manifests.remove(&digest).and_then(|record| record.publisher))
    }

    fn is_half_full(&self) -> bool {
        self.blobs.is_half_full() || self.metadata.is_half_full()
    }

    /// Fetches missing blobs and collects garbage until the future is dropped.
    pub fn run_maintenance(self: Arc<Self>) -> BoxFuture<'static, ()> {
        async move { maintenance::run(&self).await }.boxed()
    }
}
