//! Exports the keyspace as an etcd 3.5 snapshot.
//!
//! The client receives a bbolt file that is generated on the fly from a point-in-time view. It contains all uncompacted
//! changes, the leases and etcd's metadata records, padded to a whole page and followed by its SHA-256. `etcdutl
//! snapshot status` verifies it, and `etcdutl snapshot restore` creates an etcd with the same keys at the same
//! revisions. It is meant for migrating away and for inspection; Coracle itself restores only from its own snapshot
//! format.

mod bolt;

use std::io::{self, Write};

use bytes::{Bytes, BytesMut};
use prost::Message;
use sha2::{Digest, Sha256};
use storage::{
    Keyspace, StoreError,
    keyspace::{Dump, DumpEntry},
};

use crate::{pb, server::signed};

/// The bucket that holds the MVCC history.
pub(crate) const KEY: &[u8] = b"key";
/// All buckets that etcd 3.5 creates, in sorted order.
const BUCKETS: [&[u8]; 10] =
    [b"alarm", b"auth", b"authRoles", b"authUsers", b"cluster", KEY, b"lease", b"members", b"members_removed", b"meta"];

/// An error writing a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// Reading the store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// Sending the snapshot failed.
    #[error("failed to send snapshot: {0}")]
    Io(#[from] io::Error),
}

/// Consumes the records of a database, bucket by bucket, in key order.
pub(crate) trait Sink {
    /// The sink's error type.
    type Error: From<StoreError>;
    /// Starts a bucket.
    fn bucket(&mut self, name: &'static [u8]) -> Result<(), Self::Error>;
    /// Adds a record to the current bucket.
    fn record(&mut self, key: &[u8], value: &[u8]) -> Result<(), Self::Error>;
}

/// Returns a change's key in etcd's `key` bucket.
pub(crate) fn key(change: &DumpEntry) -> Vec<u8> {
    let mut key = revision_key(change.kv.mod_revision, change.number).to_vec();
    if change.deleted {
        key.push(b't');
    }
    key
}

fn revision_key(revision: u64, number: u32) -> [u8; 17] {
    let mut key = [b'_'; 17];
    key[..8].copy_from_slice(&revision.to_be_bytes());
    key[9..].copy_from_slice(&u64::from(number).to_be_bytes());
    key
}

/// Returns a change's value in etcd's `key` bucket. A tombstone contains only the key.
pub(crate) fn value(change: DumpEntry) -> pb::KeyValue {
    if change.deleted { pb::KeyValue { key: change.kv.key, ..pb::KeyValue::default() } } else { change.kv.into() }
}

/// Feeds the records of the equivalent etcd database to `sink`.
pub(crate) fn write_buckets<S: Sink>(dump: &Dump<'_>, sink: &mut S) -> Result<(), S::Error> {
    for name in BUCKETS {
        sink.bucket(name)?;
        match name {
            KEY => dump.changes(dump.revision, dump.compacted, |change| {
                sink.record(&key(&change), &value(change).encode_to_vec())
            })?,
            b"lease" => {
                for lease in dump.leases()? {
                    let stored = pb::StoredLease { id: lease.id, ttl: signed(lease.ttl_seconds), remaining_ttl: 0 };
                    sink.record(&lease.id.to_be_bytes(), &stored.encode_to_vec())?;
                }
            }
            b"cluster" => sink.record(b"clusterVersion", b"3.5.0")?,
            b"meta" if dump.compacted > 0 => {
                let compacted = revision_key(dump.compacted, 0);
                sink.record(b"finishedCompactRev", &compacted)?;
                sink.record(b"scheduledCompactRev", &compacted)?;
            }
            _ => {}
        }
    }

    Ok(())
}

/// Writes a snapshot in chunks of `size` bytes. `send` receives each chunk and the number of bytes remaining after it.
pub(crate) fn write(
    keyspace: &Keyspace,
    size: usize,
    send: impl FnMut(Bytes, u64) -> io::Result<()>,
) -> Result<(), SnapshotError> {
    let dump = keyspace.dump();
    // The meta pages come first but refer to the last page, so a dry run computes the layout before the real pass.
    let mut layout = bolt::Writer::new(io::sink());
    write_buckets(&dump, &mut layout)?;
    let layout = layout.finish()?;
    let total = layout.bytes() + 32;
    let mut out =
        ChunkWriter { send, size, chunk: BytesMut::with_capacity(size), remaining: total, hasher: Sha256::new() };
    layout.write_head(&mut out)?;

    let mut tree = bolt::Writer::new(&mut out);
    write_buckets(&dump, &mut tree)?;
    tree.finish()?;
    let checksum = out.hasher.clone().finalize();
    out.write_all(&checksum)?;
    Ok(out.flush()?)
}

/// A writer that hashes its input and sends it in chunks.
struct ChunkWriter<F> {
    send: F,
    size: usize,
    chunk: BytesMut,
    remaining: u64,
    hasher: Sha256,
}

impl<F: FnMut(Bytes, u64) -> io::Result<()>> Write for ChunkWriter<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = &bytes[..bytes.len().min(self.size - self.chunk.len())];
        self.hasher.update(taken);
        self.chunk.extend_from_slice(taken);
        if self.chunk.len() == self.size {
            self.flush()?;
        }
        Ok(taken.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.chunk.is_empty() {
            return Ok(());
        }
        self.remaining = self.remaining.saturating_sub(self.chunk.len() as u64);
        (self.send)(self.chunk.split().freeze(), self.remaining)
    }
}

/// etcd's database hash: CRC-32C over bucket names, keys and values.
#[derive(Default)]
pub(crate) struct Hasher(u32);

impl Hasher {
    /// Starts the hash of a single bucket.
    pub(crate) fn new(name: &[u8]) -> Self {
        Self(crc32c::crc32c(name))
    }

    pub(crate) fn add(&mut self, key: &[u8], value: &[u8]) {
        self.0 = crc32c::crc32c_append(crc32c::crc32c_append(self.0, key), value);
    }

    pub(crate) fn sum(&self) -> u32 {
        self.0
    }
}

impl Sink for Hasher {
    type Error = StoreError;

    fn bucket(&mut self, name: &'static [u8]) -> Result<(), StoreError> {
        self.0 = crc32c::crc32c_append(self.0, name);
        Ok(())
    }

    fn record(&mut self, key: &[u8], value: &[u8]) -> Result<(), StoreError> {
        self.add(key, value);
        Ok(())
    }
}
