//! Disaster recovery after permanent quorum loss, like etcd's `--force-new-cluster`.
//!
//! A membership entry that makes the surviving server the only member is appended to its log without a quorum. All
//! earlier entries then count as committed, including those that were not yet. The entry removes the other members like
//! any membership change, so they are rejected as removed if they reconnect.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use openraft::{EntryPayload, Membership};
use rocksdb::WriteBatch;
use storage::{Database, StoreError, open_database};

use crate::{
    Member, entry,
    log::{self, LOG},
    member::members,
    network::Identity,
    records::{self, APPLIED, CORRUPT_REASON, IDENTITY, MEMBERSHIP, PURGED, RAFT, VOTE},
    types::{Entry, LeaderId, LogId, StoredMembership, Vote},
};

/// The offline store of a surviving member.
#[derive(Debug)]
pub struct Survivor {
    database: Database,
    id: u64,
    /// The latest membership that this member knows.
    members: StoredMembership,
    /// The last known entry, in the log or only in the keyspace.
    last: LogId,
    /// Whether the keyspace is ahead of the log: a snapshot was installed, but the log was not yet purged.
    log_is_behind: bool,
}

impl Survivor {
    /// Opens the store in the directory `path`.
    ///
    /// # Errors
    /// Fails if the store is corrupt or empty, its member was removed, or on an I/O error.
    pub fn open(path: &Path) -> Result<Self, StoreError> {
        let database = open_database(path, &[LOG, RAFT])?;
        let invalid = |reason: &str| StoreError::Invalid(format!("the store in {} {reason}", path.display()));
        if let Some(reason) = records::read::<String>(&database, CORRUPT_REASON)? {
            return Err(invalid(&format!("is out of service; recover from another server: {reason}")));
        }

        let identity: Option<Identity> = records::read(&database, IDENTITY)?;
        let applied: Option<LogId> = records::read(&database, APPLIED)?;
        let purged: Option<LogId> = records::read(&database, PURGED)?;
        let mut members: StoredMembership = records::read(&database, MEMBERSHIP)?.unwrap_or_default();
        let mut end = purged;
        log::scan(&database, purged.map_or(0, |purged| purged.index + 1)..u64::MAX, |entry| {
            end = Some(entry.log_id);
            if let EntryPayload::Membership(membership) = entry.payload
                && end > applied
            {
                members = StoredMembership::new(end, membership);
            }
        })?;

        let (Some(Identity { id, .. }), Some(last)) = (identity, end.max(applied)) else {
            return Err(invalid("is empty"));
        };
        if members.get_node(&id).is_none() {
            return Err(invalid("belongs to a server that was removed; recover from another server"));
        }
        Ok(Self { database, id, members, last, log_is_behind: end < applied })
    }

    /// Returns the other members.
    pub fn others(&self) -> Vec<Member> {
        members(&self.members, None).into_iter().filter(|member| member.id != self.id).collect()
    }

    /// Makes this server the only member, so that it becomes the leader at its next start. The other members' IDs can
    /// never be used again.
    ///
    /// # Errors
    /// Fails on an I/O error. The store is then unchanged.
    pub fn force_new_cluster(self) -> Result<(), StoreError> {
        let voted: Option<Vote> = records::read(&self.database, VOTE)?;
        let term = voted.map_or(0, |vote| vote.leader_id.term).max(self.last.leader_id.term) + 1;
        let own = self.members.get_node(&self.id).cloned().map(|own| (self.id, own));
        let membership = Membership::new(vec![BTreeSet::from([self.id])], BTreeMap::from_iter(own))
            .map_err(|error| StoreError::Invalid(error.to_string()))?;
        let leader_id = LeaderId { term, node_id: self.id };
        let membership_entry = Entry {
            log_id: LogId { leader_id, index: self.last.index + 1 },
            payload: EntryPayload::Membership(membership),
        };

        let mut batch = WriteBatch::default();
        let family = self.database.family(LOG);
        if self.log_is_behind {
            batch.delete_range_cf(family, log::key(0), log::key(u64::MAX));
            records::put(&self.database, &mut batch, PURGED, &self.last);
        }

        batch.put_cf(family, log::key(membership_entry.log_id.index), entry::encode(&membership_entry));
        records::put(&self.database, &mut batch, VOTE, &Vote::new(term, self.id));
        self.database.write_synced(batch)
    }
}
