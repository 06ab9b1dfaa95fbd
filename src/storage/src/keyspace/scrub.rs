//! Scrubbing: a full scan that verifies the data on disk against the keyspace's checksums.
//!
//! RocksDB's block checksums detect bit flips in its files. A scrub detects what they cannot: a stale but intact block,
//! memory corrupted before the block checksum was computed, or a bug in this crate. The records must add up to the
//! checksums maintained at write time, the index must contain each version exactly once, and each lease must list
//! exactly its attached keys.

use super::{
    Keyspace,
    checksums::{self, Checksums, ReclaimTotals},
    layout::{self, Change, Position, Version},
    leases::{self, ATTACHED, GRANTED},
    view::View,
};
use crate::{CodecError, StoreError};

/// A scrub found that the records on disk do not match their checksum.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("checksum mismatch in {what}: found {found:032x}, expected {expected:032x}")]
pub struct ChecksumMismatch {
    /// The kind of record affected.
    pub what: &'static str,
    /// The checksum of the records on disk.
    pub found: u128,
    /// The checksum of the records that were written.
    pub expected: u128,
}

/// The amount of data that a scrub has read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ScrubStats {
    /// The number of records.
    pub records: u64,
    /// The total size of their keys and values.
    pub bytes: u64,
}

/// The progress of a running scrub.
struct Progress<P> {
    stats: ScrubStats,
    pace: P,
}

/// The `pace` callback cancelled the scrub.
struct Cancellation;

/// Why a scrub ended early.
enum ScrubAbort {
    Cancelled,
    Failed(StoreError),
}

impl From<Cancellation> for ScrubAbort {
    fn from(_: Cancellation) -> Self {
        Self::Cancelled
    }
}

impl From<StoreError> for ScrubAbort {
    fn from(error: StoreError) -> Self {
        Self::Failed(error)
    }
}

impl From<CodecError> for ScrubAbort {
    fn from(error: CodecError) -> Self {
        Self::Failed(error.into())
    }
}

impl<P: FnMut(ScrubStats) -> bool> Progress<P> {
    /// Counts a record, and periodically calls `pace`.
    fn record(&mut self, key: &[u8], value: &[u8]) -> Result<(), Cancellation> {
        /// Bytes between calls of `pace`.
        const STEP: u64 = 64 << 10;
        let before = self.stats.bytes / STEP;
        self.stats.records += 1;
        self.stats.bytes += (key.len() + value.len()) as u64;
        if self.stats.bytes / STEP > before && !(self.pace)(self.stats) {
            return Err(Cancellation);
        }
        Ok(())
    }
}

impl Keyspace {
    /// Scrubs a point-in-time view without blocking reads or writes. `pace` is called with the progress. It may sleep
    /// to throttle the scrub, or return `false` to cancel it, in which case the result is `None`.
    ///
    /// # Errors
    /// Fails on an I/O error or if RocksDB detects corruption. A checksum mismatch is returned as the inner error.
    pub fn scrub(
        &self,
        pace: impl FnMut(ScrubStats) -> bool,
    ) -> Result<Option<Result<ScrubStats, ChecksumMismatch>>, StoreError> {
        let view = View::new(self);
        let mut progress = Progress { stats: ScrubStats::default(), pace };
        match scrub(&view, &mut progress) {
            Ok(result) => Ok(Some(result.map(|()| progress.stats))),
            Err(ScrubAbort::Cancelled) => Ok(None),
            Err(ScrubAbort::Failed(error)) => Err(error),
        }
    }

    /// Recomputes the checksums from disk, accepting the data as it is. This is the last resort when the only replica
    /// is corrupt. Blocks writes while it runs.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn reset_checksums(&self) -> Result<(), StoreError> {
        let _reclaim_guard = self.inner.reclaim_lock.lock();
        let _write_guard = self.inner.write_lock.lock();
        let recomputed = Checksums::compute(&View::new(self))?;
        self.persist_checksums(recomputed)
    }
}

fn scrub<P: FnMut(ScrubStats) -> bool>(
    view: &View<'_>,
    progress: &mut Progress<P>,
) -> Result<Result<(), ChecksumMismatch>, ScrubAbort> {
    // A keyspace that was never written has no checksums.
    let stored = Checksums::read(view)?.unwrap_or_default();
    let reclaimed = ReclaimTotals::read(view)?;
    let families = view.families();

    let (mut versions, mut expected_index) = (0_u128, 0_u128);
    let mut cursor = view.scan(families.revisions);
    while let Some((key, value)) = cursor.item() {
        progress.record(key, value)?;
        let position = Position::read(key)?;
        versions = versions.wrapping_add(checksums::hash_change(position.revision, value));
        let change = Change::decode(position.revision, value)?;
        let expected = Version::new(&change.kv, position.number, change.deleted).encode();
        expected_index = expected_index
            .wrapping_add(checksums::hash_record(&layout::version_key(&change.kv.key, position.revision), &expected));
        cursor.next();
    }

    view.check_status(&cursor)?;

    let (mut index, mut expected_attached) = (0_u128, 0_u128);
    let mut newest: Vec<u8> = Vec::new();
    let mut cursor = view.scan(families.index);
    while let Some((key, value)) = cursor.item() {
        progress.record(key, value)?;
        index = index.wrapping_add(checksums::hash_record(key, value));

        let (escaped_key, revision) = layout::split_version_key(key)?;
        if escaped_key != newest {
            newest = escaped_key.to_vec();
            let version = Version::decode(revision, value)?;
            if !version.deleted && version.lease != 0 {
                let attached = leases::attached_key(version.lease, &layout::unescape(escaped_key));
                expected_attached = expected_attached.wrapping_add(checksums::hash_record(&attached, &[]));
            }
        }
        cursor.next();
    }

    view.check_status(&cursor)?;

    let (mut granted, mut attached) = (0_u128, 0_u128);
    let mut cursor = view.scan(families.leases);
    while let Some((key, value)) = cursor.item() {
        progress.record(key, value)?;
        match key.first() {
            Some(&GRANTED) => granted = granted.wrapping_add(checksums::hash_lease(&leases::decode(value)?)),
            Some(&ATTACHED) => attached = attached.wrapping_add(checksums::hash_record(key, value)),
            _ => granted = granted.wrapping_add(checksums::hash_record(key, value)),
        }
        cursor.next();
    }
    view.check_status(&cursor)?;

    let compared = [
        ("key versions", versions, stored.added.wrapping_sub(reclaimed.sum)),
        ("index records", index, expected_index),
        ("leases", granted, stored.leases),
        ("lease attachments", attached, expected_attached),
    ];
    let mismatch = compared.into_iter().find(|(_, found, expected)| found != expected);
    Ok(mismatch.map_or(Ok(()), |(what, found, expected)| Err(ChecksumMismatch { what, found, expected })))
}
