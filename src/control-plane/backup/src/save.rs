//! Takes a snapshot of the running server. It blocks neither reads nor writes.

use std::{io::Write, sync::Arc};

use cluster_pki::Pki;
use component_base::{SharedClock, SharedEntropy};
use encryption::Key;
use futures::TryStreamExt;
use guest_store::GuestStore;
use raft::RaftStore;
use registry::{Export, Registry};
use secret_encryption::Encryption;
use storage::{Alarm, DataDir, Store, keyspace::PinnedSnapshot};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use crate::{
    SnapshotError,
    format::{self, Header, Metadata},
    volumes::{self, save::Problems},
};

/// The components whose state a snapshot contains.
pub struct Source {
    /// This server's replica.
    pub store: RaftStore,
    /// The key-value and SQLite data.
    pub guest_store: Arc<GuestStore>,
    /// The keys of the stored Secrets. The active one also encrypts the snapshot.
    pub encryption: Arc<Encryption>,
    /// The cluster registry, for its blobs.
    pub registry: Arc<Registry>,
    /// The CAs and service account keys.
    pub pki: Arc<Pki>,
    /// The network configuration, which [`Restore::run`](crate::Restore::run) passes back to the server.
    pub network: serde_json::Value,
    /// Returns an administrator's API client, once the API server is ready.
    pub api: Box<dyn Fn() -> Option<kube::Client> + Send + Sync>,
    /// The wall clock, for the time of a snapshot.
    pub clock: SharedClock,
    /// The source of nonces.
    pub entropy: SharedEntropy,
}

/// The cluster's state at one revision, ready to be serialized.
pub(crate) struct Snapshot {
    pub header: Header,
    metadata: Metadata,
    key: Key,
    keyspace: PinnedSnapshot,
    guest_keyspace: Option<PinnedSnapshot>,
    blobs: Export,
    volumes: Option<volumes::save::Export>,
    entropy: SharedEntropy,
}

impl Source {
    pub(crate) fn client(&self) -> Result<kube::Client, SnapshotError> {
        (self.api)().ok_or(SnapshotError::Unavailable("the API is not ready yet"))
    }

    /// Pins the current state. It includes every write that was acknowledged before the call. Volumes are not pinned.
    pub(crate) async fn take(&self, with_volumes: bool) -> Result<Snapshot, SnapshotError> {
        // A linearizable read, which also fails if this replica is out of service.
        self.store.current_revision().await?;
        if self.store.keyspace().is_alarmed(Alarm::CLUSTER_CORRUPT) {
            return Err(SnapshotError::Unavailable("the store is corrupt; see `coracle alarm list`"));
        }

        let keyspace = self.store.keyspace().pin(Vec::new());
        let created = self.clock.now();
        let revision = keyspace.revision();
        let keys = self.encryption.keys_at(revision)?;
        let key = keys.keys().first().cloned().ok_or(SnapshotError::Unavailable(
            "the cluster has no encryption key yet; see `coracle encryption status`",
        ))?;
        // Second, so that it has all data that a migration has deleted from the first.
        let guest_keyspace = self.guest_store.pin(revision).await.map_err(SnapshotError::GuestStore)?;
        let blobs = self.registry.export(revision).await?;
        let (pki_version, pki) = self.pki.read_key_files()?;

        let volumes = if with_volumes { Some(volumes::save::Export::new(self.client()?).await?) } else { None };
        let names: Vec<_> =
            volumes.iter().flat_map(|export| &export.volumes).map(|volume| volume.name.clone()).collect();

        let guest_revision = guest_keyspace.as_ref().map(PinnedSnapshot::revision);
        let store_format = if guest_keyspace.is_some() { DataDir::GUEST_FORMAT } else { DataDir::FORMAT };
        let missing_blobs = blobs.missing;
        let header = Header {
            created,
            revision,
            store_format,
            key: key.id(),
            pki_version,
            missing_blobs,
            volumes: names.len(),
            guest_revision,
        };
        let metadata = Metadata {
            pki,
            encryption_keys: keys.encode(),
            network: self.network.clone(),
            members: self.store.members(),
            blobs: blobs.blobs.clone(),
            volumes: names,
        };
        Ok(Snapshot { header, metadata, key, keyspace, guest_keyspace, blobs, volumes, entropy: self.entropy.clone() })
    }
}

impl Snapshot {
    /// Serializes the snapshot. This must run on one of tokio's blocking threads.
    pub fn write_to(&self, out: &mut dyn Write, stopping: &CancellationToken) -> Result<Problems, SnapshotError> {
        let mut problems = Problems::default();
        format::write(out, &self.header, &self.metadata, &self.key, &*self.entropy, |out| {
            if let Some(volumes) = &self.volumes {
                problems = volumes.write_to(out, stopping)?;
            }
            self.keyspace.write_to(&mut *out)?;
            if let Some(keyspace) = &self.guest_keyspace {
                keyspace.write_to(&mut *out)?;
            }

            let runtime = Handle::current();
            for blob in &self.metadata.blobs {
                let mut chunks = runtime.block_on(self.blobs.read(*blob))?.into_data_stream();
                while let Some(chunk) = runtime.block_on(chunks.try_next()).map_err(std::io::Error::other)? {
                    out.write_all(&chunk)?;
                }
            }
            Ok(())
        })?;
        Ok(problems)
    }
}
