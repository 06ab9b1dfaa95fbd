//! Persistent lease state: the granted leases and their attached keys.
//!
//! The keyspace has no clock and never expires a lease. The Raft leader proposes the revocation, and all members apply
//! it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use rocksdb::WriteBatch;

use super::{
    layout::{Families, state},
    view::View,
};
use crate::{
    CodecError, Database, Lease, StoreError,
    codec::{Reader, Writer},
};

/// Key prefix of lease records.
pub(super) const GRANTED: u8 = b'L';
/// Key prefix of the records that attach a key to a lease.
pub(super) const ATTACHED: u8 = b'K';

fn lease_key(id: i64) -> [u8; 9] {
    prefixed_id(GRANTED, id)
}

pub(super) fn attached_key(id: i64, key: &[u8]) -> Vec<u8> {
    [&prefixed_id(ATTACHED, id)[..], key].concat()
}

fn prefixed_id(kind: u8, id: i64) -> [u8; 9] {
    let mut key = [kind; 9];
    key[1..].copy_from_slice(&id.to_be_bytes());
    key
}

pub(super) fn encode(lease: &Lease) -> Vec<u8> {
    let mut writer = Writer::default();
    writer.i64(lease.id);
    writer.u64(lease.ttl_seconds);
    writer.finish()
}

pub(super) fn decode(bytes: &[u8]) -> Result<Lease, CodecError> {
    let mut reader = Reader::copied(bytes);
    let lease = Lease { id: reader.i64()?, ttl_seconds: reader.u64()? };
    reader.finish()?;
    Ok(lease)
}

/// Calls `visit` for each record whose key starts with `prefix`.
fn scan(
    view: &View<'_>,
    prefix: &[u8],
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    let mut cursor = view.cursor(view.families().leases, prefix.to_vec(), None);
    while let Some((key, value)) = cursor.item() {
        if !key.starts_with(prefix) {
            break;
        }
        visit(key, value)?;
        cursor.next();
    }
    view.check_status(&cursor)
}

/// Returns all leases.
pub(super) fn all(view: &View<'_>) -> Result<Vec<Lease>, StoreError> {
    let mut leases = Vec::new();
    scan(view, &[GRANTED], |_, value| {
        leases.push(decode(value)?);
        Ok(())
    })?;
    Ok(leases)
}

/// Looks up a lease by ID.
pub(super) fn get(view: &View<'_>, id: i64) -> Result<Option<Lease>, StoreError> {
    Ok(view.record(view.families().leases, &lease_key(id))?.map(|bytes| decode(&bytes)).transpose()?)
}

/// Returns the keys attached to a lease.
pub(super) fn keys(view: &View<'_>, id: i64) -> Result<BTreeSet<Bytes>, StoreError> {
    let prefix = prefixed_id(ATTACHED, id);
    let mut keys = BTreeSet::new();
    scan(view, &prefix, |key, _| {
        keys.insert(Bytes::copy_from_slice(&key[prefix.len()..]));
        Ok(())
    })?;
    Ok(keys)
}

/// A session's uncommitted lease changes, layered over the session's view.
#[derive(Debug, Default)]
pub(super) struct LeaseChanges {
    /// Granted leases; `None` marks a revoked one.
    leases: BTreeMap<i64, Option<Lease>>,
    /// Attached keys; `false` marks a detached one.
    attached: BTreeMap<(i64, Bytes), bool>,
    /// The last ID that this session allocated.
    last: Option<u64>,
}

impl LeaseChanges {
    pub(super) fn get(&self, view: &View<'_>, id: i64) -> Result<Option<Lease>, StoreError> {
        match self.leases.get(&id) {
            Some(lease) => Ok(*lease),
            None => get(view, id),
        }
    }

    pub(super) fn keys(&self, view: &View<'_>, id: i64) -> Result<BTreeSet<Bytes>, StoreError> {
        let mut keys = keys(view, id)?;
        for ((_, key), attached) in self.attached.range((id, Bytes::new())..).take_while(|((lease, _), _)| *lease == id)
        {
            if *attached {
                keys.insert(key.clone());
            } else {
                keys.remove(key);
            }
        }
        Ok(keys)
    }

    /// Grants a lease with the next free ID. Allocated IDs are never reused.
    pub(super) fn grant(&mut self, view: &View<'_>, ttl_seconds: u64) -> Result<Lease, StoreError> {
        let mut last = match self.last {
            Some(last) => last,
            None => view.number(state::LAST_LEASE)?.unwrap_or(0),
        };

        loop {
            last += 1;
            self.last = Some(last);
            let id = i64::try_from(last).expect("2^63 leases are never granted");
            // Skip IDs that clients chose explicitly.
            if self.get(view, id)?.is_none() {
                return Ok(self.insert(Lease { id, ttl_seconds }));
            }
        }
    }

    /// Grants a lease whose ID is known to be free.
    pub(super) fn insert(&mut self, lease: Lease) -> Lease {
        self.leases.insert(lease.id, Some(lease));
        lease
    }

    pub(super) fn revoke(&mut self, id: i64) {
        self.leases.insert(id, None);
    }

    pub(super) fn attach(&mut self, id: i64, key: &Bytes) {
        if id != 0 {
            self.attached.insert((id, key.clone()), true);
        }
    }

    pub(super) fn detach(&mut self, id: i64, key: &Bytes) {
        if id != 0 {
            self.attached.insert((id, key.clone()), false);
        }
    }

    pub(super) fn write(&self, database: &Database, families: &Families, batch: &mut WriteBatch) {
        let family = database.family(families.leases);
        if let Some(last) = self.last {
            batch.put_cf(database.family(families.state), state::LAST_LEASE, last.to_be_bytes());
        }

        for (id, lease) in &self.leases {
            match lease {
                Some(lease) => batch.put_cf(family, lease_key(*id), encode(lease)),
                None => batch.delete_cf(family, lease_key(*id)),
            }
        }

        for ((id, key), attached) in &self.attached {
            let record = attached_key(*id, key);
            if *attached { batch.put_cf(family, record, []) } else { batch.delete_cf(family, record) }
        }
    }
}
