//! The on-disk layout of the keyspace: key and record encodings.
//!
//! Keys of `index` must sort as the user's keys do, and all versions of a key must lie together. So a zero byte within a
//! key becomes `00 FF`, and `00 01` ends it: a key that is a prefix of another sorts before it, whatever follows. The
//! revision comes last, inverted: the newest version is found first.

use crate::{
    CodecError, KeyValue,
    codec::{Reader, Writer},
};

/// The column families of one generation of the keyspace.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Families {
    pub revisions: &'static str,
    pub index: &'static str,
    pub leases: &'static str,
    pub state: &'static str,
}

impl Families {
    /// Returns the column families in the order in which a snapshot contains them.
    pub(super) fn all(&self) -> [&'static str; 4] {
        [self.revisions, self.index, self.leases, self.state]
    }
}

/// The two generations. One is active, and a snapshot from a peer is installed into the other. A single write then
/// switches between them.
pub(super) const GENERATIONS: [Families; 2] = [
    Families { revisions: "revisions", index: "index", leases: "leases", state: "state" },
    Families { revisions: "revisions-2", index: "index-2", leases: "leases-2", state: "state-2" },
];

/// The column family whose only record names the active generation.
pub(super) const GENERATION: &str = "generation";
/// The key of that record. Its value is the generation number, one byte. If it is absent, an older version wrote the
/// database and generation 0 is active.
pub(super) const CURRENT: &[u8] = b"current";

/// Keys of the `state` column family.
pub(super) mod state {
    pub(in super::super) const REVISION: &[u8] = b"revision";
    pub(in super::super) const COMPACTED: &[u8] = b"compacted";
    pub(in super::super) const RECLAIMED: &[u8] = b"reclaimed";
    pub(in super::super) const LAST_LEASE: &[u8] = b"lease";
    pub(in super::super) const CHECKSUMS: &[u8] = b"sums";
    pub(in super::super) const RECLAIM_TOTALS: &[u8] = b"sums-reclaimed";
    pub(in super::super) const ALARMS: &[u8] = b"alarms";
}

/// The position of a change: its revision and its index within that revision (etcd's sub-revision).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Position {
    pub revision: u64,
    pub number: u32,
}

impl Position {
    pub(super) fn first(revision: u64) -> Self {
        Self { revision, number: 0 }
    }

    pub(super) fn key(self) -> [u8; 12] {
        let mut key = [0; 12];
        key[..8].copy_from_slice(&self.revision.to_be_bytes());
        key[8..].copy_from_slice(&self.number.to_be_bytes());
        key
    }

    pub(super) fn read(key: &[u8]) -> Result<Self, CodecError> {
        let mut reader = Reader::copied(key);
        let position = Self { revision: reader.u64()?, number: reader.u32()? };
        reader.finish()?;
        Ok(position)
    }
}

/// Escapes the zero bytes of a key. The result is a lower bound for the index keys of this key and all greater ones.
pub(super) fn escaped(key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(key.len() + 10);
    for byte in key {
        out.push(*byte);
        if *byte == 0 {
            out.push(0xff);
        }
    }
    out
}

/// Returns the lower bound of a key's versions in the index.
pub(super) fn versions_begin(key: &[u8]) -> Vec<u8> {
    let mut out = escaped(key);
    out.extend_from_slice(&[0, 1]);
    out
}

/// Returns the exclusive upper bound of a key's versions in the index.
pub(super) fn versions_end(key: &[u8]) -> Vec<u8> {
    let mut out = escaped(key);
    out.extend_from_slice(&[0, 2]);
    out
}

/// The index key of one version.
pub(super) fn version_key(key: &[u8], revision: u64) -> Vec<u8> {
    let mut out = versions_begin(key);
    out.extend_from_slice(&(!revision).to_be_bytes());
    out
}

/// Splits an index key into the escaped user key (with its terminator) and the revision.
pub(super) fn split_version_key(index_key: &[u8]) -> Result<(&[u8], u64), CodecError> {
    let (key, revision) =
        index_key.split_last_chunk::<8>().ok_or(CodecError::Truncated { have: index_key.len(), need: 8 })?;
    Ok((key, !u64::from_be_bytes(*revision)))
}

/// Recovers the user key from an escaped key with its terminator.
pub(super) fn unescape(escaped_key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(escaped_key.len());
    let mut bytes = escaped_key.iter();
    while let Some(byte) = bytes.next() {
        if *byte == 0 && bytes.next() == Some(&1) {
            break;
        }
        out.push(*byte);
    }
    out
}

/// An index record: the metadata of one version of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Version {
    pub position: Position,
    pub deleted: bool,
    pub create_revision: u64,
    pub version: u64,
    pub lease: i64,
}

impl Version {
    pub(super) fn new(kv: &KeyValue, number: u32, deleted: bool) -> Self {
        Self {
            position: Position { revision: kv.mod_revision, number },
            deleted,
            create_revision: kv.create_revision,
            version: kv.version,
            lease: kv.lease,
        }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut writer = Writer::with_capacity(29);
        writer.raw(&self.position.number.to_be_bytes());
        writer.bool(self.deleted);
        writer.u64(self.create_revision);
        writer.u64(self.version);
        writer.i64(self.lease);
        writer.finish()
    }

    pub(super) fn decode(revision: u64, value: &[u8]) -> Result<Self, CodecError> {
        let mut reader = Reader::copied(value);
        let version = Self {
            position: Position { revision, number: reader.u32()? },
            deleted: reader.bool()?,
            create_revision: reader.u64()?,
            version: reader.u64()?,
            lease: reader.i64()?,
        };
        reader.finish()?;
        Ok(version)
    }

    /// Builds a [`KeyValue`] with an empty value.
    pub(super) fn key_value(&self, key: Vec<u8>) -> KeyValue {
        KeyValue {
            key: key.into(),
            value: bytes::Bytes::new(),
            create_revision: self.create_revision,
            mod_revision: self.position.revision,
            version: self.version,
            lease: self.lease,
        }
    }
}

/// A record of the `revisions` column family.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Change {
    pub deleted: bool,
    pub kv: KeyValue,
}

impl Change {
    pub(super) fn encode(kv: &KeyValue, deleted: bool) -> Vec<u8> {
        let mut writer = Writer::with_capacity(29 + kv.key.len() + kv.value.len());
        writer.bool(deleted);
        writer.u64(kv.create_revision);
        writer.u64(kv.version);
        writer.i64(kv.lease);
        writer.bytes(&kv.key);
        writer.raw(&kv.value);
        writer.finish()
    }

    pub(super) fn decode(revision: u64, value: &[u8]) -> Result<Self, CodecError> {
        let mut reader = Reader::copied(value);
        let deleted = reader.bool()?;
        let create_revision = reader.u64()?;
        let version = reader.u64()?;
        let lease = reader.i64()?;
        let key = reader.bytes()?;
        let value = reader.rest();
        Ok(Self { deleted, kv: KeyValue { key, value, create_revision, mod_revision: revision, version, lease } })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn index_keys_sort_by_key_then_newest_first(a: Vec<u8>, b: Vec<u8>, x: u64, y: u64) {
            let expected = a.cmp(&b).then(y.cmp(&x));
            prop_assert_eq!(version_key(&a, x).cmp(&version_key(&b, y)), expected);
        }

        #[test]
        fn index_key_round_trips(key in proptest::collection::vec(0u8..3, 0..6), revision: u64) {
            let encoded = version_key(&key, revision);
            let (escaped_key, found) = split_version_key(&encoded).unwrap();
            prop_assert_eq!(unescape(escaped_key), key);
            prop_assert_eq!(found, revision);
        }

        #[test]
        fn escaped_bound_orders_like_the_user_key(key in proptest::collection::vec(0u8..3, 0..6),
                                            bound in proptest::collection::vec(0u8..3, 0..6)) {
            prop_assert_eq!(version_key(&key, 1) >= escaped(&bound), key >= bound);
        }
    }
}
