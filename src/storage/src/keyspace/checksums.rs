//! Sums over what the keyspace holds, kept up to date by whatever changes it.
//!
//! Each record counts with 128 bits of its SHA-256, and the sum does not depend on the order: what is added is added, what
//! goes is subtracted, in the same write that changes the records. So two servers compare everything that they hold by two
//! numbers, and a server that reads through its disk knows whether that still holds what was written there.
//!
//! What is compared between servers are the present versions of keys and the leases: alike on every server at the same place
//! of the log, however far each is with deleting what is forgotten. A version that changed behind the store's back shows there
//! as soon as it is replaced: what is subtracted then is not what was added. Until then the reading shows it, by the sum of all
//! versions on the disk.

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

/// What the one writer keeps up to date.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Sums {
    /// Of the present version of every key.
    pub present: u128,
    /// Of all leases.
    pub leases: u128,
    /// Of all versions that were ever written. Those on the disk are these without [`Reclaimed::sum`].
    pub added: u128,
    /// About how many bytes those took.
    pub bytes: u64,
}

/// What the one reclaimer keeps up to date: the versions that were taken off the disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Reclaimed {
    /// Their sum.
    pub sum: u128,
    /// About how many bytes they took.
    pub bytes: u64,
}

impl Sums {
    /// Takes a version on, and the one before off; `encoded` is as the disk holds the new one.
    pub(super) fn change(&mut self, kv: &KeyValue, deleted: bool, encoded: &[u8], previous: Option<&KeyValue>) {
        let sum = of_change(kv.mod_revision, encoded);
        self.added = self.added.wrapping_add(sum);
        self.bytes += weight(kv.key.len(), encoded.len());
        if !deleted {
            self.present = self.present.wrapping_add(sum);
        }
        if let Some(previous) = previous {
            let encoded = Change::encode(previous, false);
            self.present = self.present.wrapping_sub(of_change(previous.mod_revision, &encoded));
        }
    }

    /// Takes a lease on.
    pub(super) fn grant(&mut self, lease: &Lease) {
        self.leases = self.leases.wrapping_add(of_lease(lease));
    }

    /// Takes a lease off.
    pub(super) fn revoke(&mut self, lease: &Lease) {
        self.leases = self.leases.wrapping_sub(of_lease(lease));
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut writer = Writer::with_capacity(56);
        for sum in [self.present, self.leases, self.added] {
            writer.raw(&sum.to_be_bytes());
        }
        writer.u64(self.bytes);
        writer.done()
    }

    /// Those of `view`, if they were ever kept there.
    pub(super) fn read(view: &View<'_>) -> Result<Option<Self>, StoreError> {
        let Some(bytes) = view.state(state::SUMS)? else { return Ok(None) };
        Self::decode(&bytes).map(Some).map_err(|error| view.broken(state::SUMS, &error))
    }

    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut reader = Reader::copied(bytes);
        let (present, leases, added) = (reader.u128()?, reader.u128()?, reader.u128()?);
        let sums = Self { present, leases, added, bytes: reader.u64()? };
        reader.done()?;
        Ok(sums)
    }

    /// Those of what `view` shows, counted: as if nothing had ever been taken off its disk.
    ///
    /// # Errors
    /// When the disk fails.
    pub(super) fn count(view: &View<'_>) -> Result<Self, StoreError> {
        let mut sums = Self::default();
        let mut cursor = view.through(view.families().revisions);
        while let Some((key, value)) = cursor.item() {
            let position = Position::read(key)?;
            let sum = of_change(position.revision, value);
            sums.added = sums.added.wrapping_add(sum);
            let change = Change::decode(position.revision, value)?;
            sums.bytes += weight(change.kv.key.len(), value.len());
            let newest = !change.deleted
                && view.version(&change.kv.key, u64::MAX)?.is_some_and(|newest| newest.position == position);
            if newest {
                sums.present = sums.present.wrapping_add(sum);
            }
            cursor.next();
        }
        view.ended(&cursor)?;
        for lease in leases::all(view)? {
            sums.grant(&lease);
        }
        Ok(sums)
    }
}

impl Reclaimed {
    /// Takes a version on that goes from the disk.
    pub(super) fn forget(&mut self, change: &Change) {
        let encoded = Change::encode(&change.kv, change.deleted);
        self.sum = self.sum.wrapping_add(of_change(change.kv.mod_revision, &encoded));
        self.bytes += weight(change.kv.key.len(), encoded.len());
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut writer = Writer::with_capacity(24);
        writer.raw(&self.sum.to_be_bytes());
        writer.u64(self.bytes);
        writer.done()
    }

    pub(super) fn read(view: &View<'_>) -> Result<Self, StoreError> {
        let Some(bytes) = view.state(state::SUMS_RECLAIMED)? else { return Ok(Self::default()) };
        Self::decode(&bytes).map_err(|error| view.broken(state::SUMS_RECLAIMED, &error))
    }

    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut reader = Reader::copied(bytes);
        let reclaimed = Self { sum: reader.u128()?, bytes: reader.u64()? };
        reader.done()?;
        Ok(reclaimed)
    }
}

/// What an image holds, against what was kept where it was taken: a server whose disk is damaged without its knowing must
/// not pass that on.
#[derive(Default)]
pub(super) struct Passed {
    versions: u128,
    /// Nothing where an older version took it.
    kept: Option<Sums>,
    reclaimed: Reclaimed,
}

impl Passed {
    /// Takes the next record of the image, of the family with that number.
    pub(super) fn record(&mut self, family: usize, key: &[u8], value: &[u8]) -> Result<(), CodecError> {
        match family {
            0 => {
                let revision = Position::read(key)?.revision;
                self.versions = self.versions.wrapping_add(of_change(revision, value));
            }
            3 if key == state::SUMS => self.kept = Some(Sums::decode(value)?),
            3 if key == state::SUMS_RECLAIMED => self.reclaimed = Reclaimed::decode(value)?,
            _ => {}
        }
        Ok(())
    }

    /// Whether its versions are those that were written.
    pub(super) fn is_right(&self) -> bool {
        self.kept.is_none_or(|kept| kept.added.wrapping_sub(self.reclaimed.sum) == self.versions)
    }
}

/// Of one version, as the disk holds it.
pub(super) fn of_change(revision: u64, encoded: &[u8]) -> u128 {
    of(b'C', &[&revision.to_be_bytes(), encoded])
}

/// Of one lease.
pub(super) fn of_lease(lease: &Lease) -> u128 {
    of(b'L', &[&leases::encode(lease)])
}

/// Of one record of any kind.
pub(super) fn of_record(key: &[u8], value: &[u8]) -> u128 {
    of(b'R', &[&(key.len() as u64).to_be_bytes(), key, value])
}

/// The first half of the SHA-256 over `parts`, behind what kind of thing they are.
pub(super) fn of(kind: u8, parts: &[&[u8]]) -> u128 {
    let mut hash = Sha256::new();
    hash.update([kind]);
    for part in parts {
        hash.update(part);
    }
    let hash = hash.finalize();
    let (first, _) = hash.split_first_chunk::<16>().expect("a SHA-256 has 32 bytes");
    u128::from_be_bytes(*first)
}

/// About how many bytes a version takes: its record, and that in the index.
pub(super) fn weight(key: usize, encoded: usize) -> u64 {
    /// The positions in both, and the fields in the index.
    const BESIDES: usize = 12 + 10 + 29;
    (BESIDES + key + encoded) as u64
}
