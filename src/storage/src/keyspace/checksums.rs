//! Incremental checksums of the keyspace.
//!
//! Each record contributes 128 bits of its SHA-256 to a wrapping sum, which is independent of order. The hash is added
//! or subtracted in the same write that adds or removes the record. Two members can therefore compare their whole state
//! with two numbers, and a scrub can verify that the disk still holds what was written.
//!
//! Members compare the checksums of the latest key versions and of the leases. These are equal on all members at the
//! same log index, regardless of how far each has reclaimed compacted versions. A version corrupted on disk affects
//! them once it is overwritten, because the hash subtracted then differs from the one added. Until then, only a scrub
//! detects it, through the checksum of all versions on disk.

use sha2::{Digest as _, Sha256};

use super::{
    layout::{Change, Position, state},
    leases,
    view::View,
};
use crate::{
    CodecError, KeyValue, Lease, StoreError,
    codec::{Reader, Writer},
};

/// The checksums that write sessions maintain.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Checksums {
    /// Checksum of the latest version of every key.
    pub present: u128,
    /// Checksum of all leases.
    pub leases: u128,
    /// Checksum of all versions ever written. Subtract [`ReclaimTotals::sum`] to get that of the versions on disk.
    pub added: u128,
    /// Approximate size of all versions ever written.
    pub bytes: u64,
}

/// Totals of the versions that have been reclaimed from disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ReclaimTotals {
    /// Their checksum.
    pub sum: u128,
    /// Their approximate size.
    pub bytes: u64,
}

impl Checksums {
    /// Accounts for a new version that replaces `previous`. `encoded` is the new version's on-disk record.
    pub(super) fn change(&mut self, kv: &KeyValue, deleted: bool, encoded: &[u8], previous: Option<&KeyValue>) {
        let sum = hash_change(kv.mod_revision, encoded);
        self.added = self.added.wrapping_add(sum);
        self.bytes += stored_size(kv.key.len(), encoded.len());
        if !deleted {
            self.present = self.present.wrapping_add(sum);
        }
        if let Some(previous) = previous {
            let encoded = Change::encode(previous, false);
            self.present = self.present.wrapping_sub(hash_change(previous.mod_revision, &encoded));
        }
    }

    /// Accounts for a granted lease.
    pub(super) fn grant(&mut self, lease: &Lease) {
        self.leases = self.leases.wrapping_add(hash_lease(lease));
    }

    /// Accounts for a revoked lease.
    pub(super) fn revoke(&mut self, lease: &Lease) {
        self.leases = self.leases.wrapping_sub(hash_lease(lease));
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut writer = Writer::with_capacity(56);
        for sum in [self.present, self.leases, self.added] {
            writer.raw(&sum.to_be_bytes());
        }
        writer.u64(self.bytes);
        writer.finish()
    }

    /// Reads the stored checksums, if there are any.
    pub(super) fn read(view: &View<'_>) -> Result<Option<Self>, StoreError> {
        let Some(bytes) = view.state(state::CHECKSUMS)? else { return Ok(None) };
        Self::decode(&bytes).map(Some).map_err(|error| view.corrupt_state(state::CHECKSUMS, &error))
    }

    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut reader = Reader::copied(bytes);
        let (present, leases, added) = (reader.u128()?, reader.u128()?, reader.u128()?);
        let checksums = Self { present, leases, added, bytes: reader.u64()? };
        reader.finish()?;
        Ok(checksums)
    }

    /// Computes the checksums by scanning `view`, as if nothing had ever been reclaimed.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub(super) fn compute(view: &View<'_>) -> Result<Self, StoreError> {
        let mut checksums = Self::default();
        let mut cursor = view.scan(view.families().revisions);
        while let Some((key, value)) = cursor.item() {
            let position = Position::read(key)?;
            let sum = hash_change(position.revision, value);
            checksums.added = checksums.added.wrapping_add(sum);
            let change = Change::decode(position.revision, value)?;
            checksums.bytes += stored_size(change.kv.key.len(), value.len());
            let newest = !change.deleted
                && view.version(&change.kv.key, u64::MAX)?.is_some_and(|newest| newest.position == position);
            if newest {
                checksums.present = checksums.present.wrapping_add(sum);
            }
            cursor.next();
        }

        view.check_status(&cursor)?;
        for lease in leases::all(view)? {
            checksums.grant(&lease);
        }
        Ok(checksums)
    }
}

impl ReclaimTotals {
    /// Accounts for a reclaimed version.
    pub(super) fn add(&mut self, change: &Change) {
        let encoded = Change::encode(&change.kv, change.deleted);
        self.sum = self.sum.wrapping_add(hash_change(change.kv.mod_revision, &encoded));
        self.bytes += stored_size(change.kv.key.len(), encoded.len());
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut writer = Writer::with_capacity(24);
        writer.raw(&self.sum.to_be_bytes());
        writer.u64(self.bytes);
        writer.finish()
    }

    pub(super) fn read(view: &View<'_>) -> Result<Self, StoreError> {
        let Some(bytes) = view.state(state::RECLAIM_TOTALS)? else { return Ok(Self::default()) };
        Self::decode(&bytes).map_err(|error| view.corrupt_state(state::RECLAIM_TOTALS, &error))
    }

    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut reader = Reader::copied(bytes);
        let reclaimed = Self { sum: reader.u128()?, bytes: reader.u64()? };
        reader.finish()?;
        Ok(reclaimed)
    }
}

/// Verifies a snapshot's versions against the sender's stored checksums, so that undetected corruption on the sender's
/// disk does not spread.
#[derive(Default)]
pub(super) struct SnapshotVerifier {
    versions: u128,
    /// `None` if an older version took the snapshot.
    stored: Option<Checksums>,
    reclaimed: ReclaimTotals,
}

impl SnapshotVerifier {
    /// Processes the next record. `family` is the index of its column family.
    pub(super) fn record(&mut self, family: usize, key: &[u8], value: &[u8]) -> Result<(), CodecError> {
        match family {
            0 => {
                let revision = Position::read(key)?.revision;
                self.versions = self.versions.wrapping_add(hash_change(revision, value));
            }
            3 if key == state::CHECKSUMS => self.stored = Some(Checksums::decode(value)?),
            3 if key == state::RECLAIM_TOTALS => self.reclaimed = ReclaimTotals::decode(value)?,
            _ => {}
        }
        Ok(())
    }

    /// Whether the versions match the stored checksum.
    pub(super) fn matches(&self) -> bool {
        self.stored.is_none_or(|stored| stored.added.wrapping_sub(self.reclaimed.sum) == self.versions)
    }
}

/// Hashes a version in its on-disk encoding.
pub(super) fn hash_change(revision: u64, encoded: &[u8]) -> u128 {
    hash(b'C', &[&revision.to_be_bytes(), encoded])
}

/// Hashes a lease.
pub(super) fn hash_lease(lease: &Lease) -> u128 {
    hash(b'L', &[&leases::encode(lease)])
}

/// Hashes an arbitrary record.
pub(super) fn hash_record(key: &[u8], value: &[u8]) -> u128 {
    hash(b'R', &[&(key.len() as u64).to_be_bytes(), key, value])
}

/// Returns the first 128 bits of the SHA-256 of `kind` and `parts`. `kind` provides domain separation.
pub(super) fn hash(kind: u8, parts: &[&[u8]]) -> u128 {
    let mut hasher = Sha256::new();
    hasher.update([kind]);
    for part in parts {
        hasher.update(part);
    }
    let digest = hasher.finalize();
    let (first, _) = digest.split_first_chunk::<16>().expect("a SHA-256 has 32 bytes");
    u128::from_be_bytes(*first)
}

/// Estimates the size of a version's record plus its index record.
pub(super) fn stored_size(key: usize, encoded: usize) -> u64 {
    /// The fixed-size parts of both keys, and the index value.
    const OVERHEAD: usize = 12 + 10 + 29;
    (OVERHEAD + key + encoded) as u64
}
