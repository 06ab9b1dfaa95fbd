//! Creates the store of a new cluster: of a single member from a backup of the keyspace, or an empty one of several.
//!
//! [`restore()`] installs the keyspace and leaves a marker. The first start replaces the marker with the Raft state,
//! because only then are the member's addresses known. That state describes a log whose only entry has been purged, so
//! servers that join later receive the keyspace as a snapshot.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::Read,
    path::Path,
};

use openraft::Membership;
use rocksdb::WriteBatch;
use storage::{Command, Database, Keyspace, StoreError, keyspace::SnapshotError, open_database};

use crate::{
    Server,
    log::LOG,
    network::Identity,
    records::{self, APPLIED, INSTALLED, MEMBERSHIP, PURGED, RAFT, RESTORED, VOTE},
    store::check_identity,
    types::{LeaderId, LogId, StoredMembership, Vote},
};

/// Creates a store in the new directory `path` from a serialized keyspace snapshot. The store has no alarms, and its
/// history is compacted at `revision`, which must be above the snapshot's. It is durable when this returns.
///
/// # Errors
/// Fails if the snapshot is corrupt, or on an I/O error.
pub fn restore(path: &Path, snapshot: impl Read, revision: u64) -> Result<(), SnapshotError> {
    let database = open_database(path, &[LOG, RAFT])?;
    let keyspace = Keyspace::open(database.clone())?;
    keyspace.restore(snapshot, |_, _| Ok(()))?;

    let alarms = keyspace.alarms();
    let mut session = keyspace.session();
    for alarm in alarms {
        session.apply(&Command::Alarm { alarm, raised: false })?;
    }
    session.skip_to(revision);
    records::put(&database, session.batch(), RESTORED, &true);
    Ok(session.commit_synced()?)
}

/// Creates an empty store in the directory `path` for member `id`, one of the `voters` of a new cluster. Each of them creates the
/// same state, so the cluster has its full quorum from the first write. It is durable when this returns, and can be repeated until
/// the store is opened. Without `voters`, the store waits to be added to a cluster.
///
/// # Errors
/// Fails on an I/O error.
pub fn create(path: &Path, cluster: String, id: u64, voters: BTreeMap<u64, Server>) -> Result<(), StoreError> {
    let database = open_database(path, &[LOG, RAFT])?;
    check_identity(&database, &Identity { cluster, id })?;
    if voters.is_empty() { Ok(()) } else { write_first_membership(&database, id, voters) }
}

/// If the store has just been restored, makes `id` its only member.
pub(crate) fn initialize(database: &Database, id: u64, server: Server) -> Result<(), StoreError> {
    if records::read::<bool>(database, RESTORED)?.is_none() {
        return Ok(());
    }
    write_first_membership(database, id, BTreeMap::from([(id, server)]))
}

fn write_first_membership(database: &Database, id: u64, voters: BTreeMap<u64, Server>) -> Result<(), StoreError> {
    let ids: BTreeSet<u64> = voters.keys().copied().collect();
    let log_id = LogId { leader_id: LeaderId { term: 1, node_id: ids.first().copied().unwrap_or(id) }, index: 1 };
    let membership = Membership::new(vec![ids], voters).map_err(|error| StoreError::Invalid(error.to_string()))?;

    let mut batch = WriteBatch::default();
    for name in [APPLIED, INSTALLED, PURGED] {
        records::put(database, &mut batch, name, &log_id);
    }
    records::put(database, &mut batch, MEMBERSHIP, &StoredMembership::new(Some(log_id), membership));
    records::put(database, &mut batch, VOTE, &Vote::new(1, id));
    batch.delete_cf(database.family(RAFT), RESTORED);
    database.write_synced(batch)
}
