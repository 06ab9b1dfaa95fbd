//! Finds the guests' data in the keyspaces of a snapshot.

use std::sync::Arc;

use component_base::SharedEntropy;
use encryption::Keyring;
use guest_data::{Cipher, Replica};
use storage::{KeyRange, Keyspace, StoreError};

use crate::{migration::MIGRATED, records};

/// Returns the replica with the guests' data. That is the cluster's store until the migration has finished, and in the snapshots
/// of releases without a guest store. `keys` are those of the snapshot's Secrets.
///
/// # Errors
/// Fails if a keyspace is unreadable, or lacks the data encryption key.
pub fn replica_of_snapshot(
    cluster: Keyspace,
    guests: Option<Keyspace>,
    keys: &Keyring,
    entropy: SharedEntropy,
) -> Result<Replica, StoreError> {
    let cluster = Replica { keyspace: cluster, cipher: None };
    let Some(keyspace) = guests else { return Ok(cluster) };

    let cipher = Cipher { key: records::unwrap_data_key(&cluster, keys)?, entropy };
    let guests = Replica { keyspace, cipher: Some(Arc::new(cipher)) };
    Ok(if guests.keys(KeyRange::key(MIGRATED), 1)?.count > 0 { guests } else { cluster })
}
