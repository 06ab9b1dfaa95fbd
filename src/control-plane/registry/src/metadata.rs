//! Repositories in the store.
//!
//! ```text
//!   /coracle/registry/v1/NAME:tag/TAG          a digest, as a JSON string
//!   /coracle/registry/v1/NAME:manifest/DIGEST  a `ManifestRecord`, as JSON
//!   /coracle/registry/v1/NAME:upload/DIGEST    an `UploadRecord`, as JSON
//! ```
//!
//! A record that cannot be decoded is an error and is never skipped, because garbage collection would delete its files.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicUsize, Ordering},
};

use oci::Digest;
use serde::Serialize;
use storage::{
    Compare, CompareOp, KeyRange, KeyValue, Op, RangeRequest, RangeResponse, SharedStore, StoreError, Txn,
    WatchRequest, WatchStream,
};

use crate::{error::Error, names::Name, repository::Repository};

/// The prefix of the registry's keys in the store.
pub const PREFIX: &str = "/coracle/registry/v1/";
/// The limit on all records together, about 25,000 small images. It protects the store's quota.
const BYTES_MAX: usize = 16 << 20;
/// Attempts at a change that conflicts with other servers' changes.
const ATTEMPTS_MAX: usize = 32;

/// Linearizable reads and atomic updates of repositories.
pub struct Metadata {
    pub store: SharedStore,
    /// Serializes this server's updates, which would otherwise conflict when a client pushes layers in parallel.
    updating: tokio::sync::Mutex<()>,
    /// The size of all records at the last [`Metadata::list`].
    bytes: AtomicUsize,
}

impl Metadata {
    pub fn new(store: SharedStore) -> Self {
        Self { store, updating: tokio::sync::Mutex::default(), bytes: AtomicUsize::new(0) }
    }

    /// Reads a repository. One that does not exist is empty.
    pub async fn get(&self, name: &Name) -> Result<Repository, Error> {
        Ok(decode(&self.read(format!("{PREFIX}{name}:")).await?.kvs)?.remove(name).unwrap_or_default())
    }

    /// Reads all repositories at one revision.
    pub async fn list(&self) -> Result<BTreeMap<Name, Repository>, Error> {
        let records = self.read(PREFIX.to_owned()).await?.kvs;
        self.bytes.store(records.iter().map(|record| record.key.len() + record.value.len()).sum(), Ordering::Relaxed);
        decode(&records)
    }

    /// Reads all repositories as of `revision`.
    pub async fn list_at(&self, revision: u64) -> Result<BTreeMap<Name, Repository>, Error> {
        let request = RangeRequest { revision: Some(revision), ..RangeRequest::new(KeyRange::prefix(PREFIX)) };
        decode(&self.store.range(request).await?.kvs)
    }

    /// Watches all repositories for changes from now on.
    pub fn watch(&self) -> Result<WatchStream, Error> {
        Ok(self.store.watch(WatchRequest { range: KeyRange::prefix(PREFIX), start_revision: None })?)
    }

    pub fn is_half_full(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) > BYTES_MAX / 2
    }

    /// Applies `change` atomically. It is called again if another server changed the repository meanwhile.
    pub async fn update(
        &self,
        name: &Name,
        change: impl Fn(&mut Repository) -> Result<(), Error> + Send,
    ) -> Result<(), Error> {
        let prefix = format!("{PREFIX}{name}:");
        let _updating = self.updating.lock().await;

        for _ in 0..ATTEMPTS_MAX {
            let read = self.read(prefix.clone()).await?;
            let before = decode(&read.kvs)?.remove(name).unwrap_or_default();
            let mut after = before.clone();
            change(&mut after)?;

            let mut ops = Vec::new();
            diff(&mut ops, &format!("{prefix}tag/"), &before.tags, &after.tags);
            diff(&mut ops, &format!("{prefix}manifest/"), &before.manifests, &after.manifests);
            diff(&mut ops, &format!("{prefix}upload/"), &before.uploads, &after.uploads);
            if ops.is_empty() {
                return Ok(());
            }
            let adds = ops.iter().any(|op| matches!(op, Op::Put { .. }));
            if adds && self.bytes.load(Ordering::Relaxed) > BYTES_MAX {
                return Err(Error::Full(format!("its metadata exceeds {BYTES_MAX} bytes; delete images")));
            }

            let compare = preconditions(&prefix, read.revision, &before, &after);
            if self.store.txn(Txn { compare, success: ops, failure: Vec::new() }).await?.succeeded {
                return Ok(());
            }
        }
        Err(StoreError::Unavailable(format!("too many concurrent changes to {name}")).into())
    }

    async fn read(&self, prefix: String) -> Result<RangeResponse, Error> {
        Ok(self.store.range(RangeRequest::new(KeyRange::prefix(prefix))).await?)
    }
}

/// Requires that no record of the repository was written after `revision`, and that the manifests which new tags and
/// indexes refer to still exist. Other concurrent deletions are harmless.
///
/// A version key would be simpler, but a full store rejects every put, and deletions must still work then.
fn preconditions(prefix: &str, revision: u64, before: &Repository, after: &Repository) -> Vec<Compare> {
    let KeyRange { start, end } = KeyRange::prefix(prefix.to_owned());
    let not_written = Compare::ModRevision { key: start, op: CompareOp::Less, value: revision + 1 };
    let mut compare = vec![Compare::Range { end: end.unwrap_or_default(), each: Box::new(not_written) }];

    let tags = after.tags.iter().filter(|(tag, digest)| before.tags.get(*tag) != Some(digest));
    let indexes = after.manifests.iter().filter(|(digest, record)| before.manifests.get(digest) != Some(record));
    let entries = indexes.flat_map(|(_, record)| &record.manifests).map(|entry| &entry.digest);
    let targets: BTreeSet<&Digest> = tags.map(|(_, digest)| digest).chain(entries).collect();
    for digest in targets.into_iter().filter(|digest| before.manifests.contains_key(digest)) {
        let key = format!("{prefix}manifest/{digest}").into();
        compare.push(Compare::Version { key, op: CompareOp::Greater, value: 0 });
    }
    compare
}

/// Appends the operations that turn the records `before` into `after`.
fn diff<K: Ord + std::fmt::Display, V: PartialEq + Serialize>(
    ops: &mut Vec<Op>,
    prefix: &str,
    before: &BTreeMap<K, V>,
    after: &BTreeMap<K, V>,
) {
    for key in before.keys().filter(|key| !after.contains_key(key)) {
        ops.push(Op::DeleteRange { range: KeyRange::key(format!("{prefix}{key}")) });
    }
    for (key, value) in after.iter().filter(|(key, value)| before.get(key) != Some(value)) {
        let value = serde_json::to_vec(value).expect("serialization is infallible");
        ops.push(Op::Put { key: format!("{prefix}{key}").into(), value: value.into(), lease: 0 });
    }
}

fn decode(records: &[KeyValue]) -> Result<BTreeMap<Name, Repository>, Error> {
    let mut repositories = BTreeMap::new();
    for record in records {
        let key = String::from_utf8_lossy(&record.key);
        decode_record(&mut repositories, &key, &record.value)
            .map_err(|problem| Error::CorruptRecord { key: key.to_string(), problem: problem.to_string() })?;
    }
    Ok(repositories)
}

fn decode_record(
    repositories: &mut BTreeMap<Name, Repository>,
    key: &str,
    value: &[u8],
) -> Result<(), Box<dyn std::error::Error>> {
    let (name, rest) = key.strip_prefix(PREFIX).and_then(|key| key.split_once(':')).ok_or("malformed key")?;
    let repository = repositories.entry(Name::parse(name)?).or_default();
    match rest.split_once('/') {
        Some(("tag", tag)) => {
            repository.tags.insert(tag.to_owned(), serde_json::from_slice(value)?);
        }
        Some(("manifest", digest)) => {
            repository.manifests.insert(Digest::parse(digest)?, serde_json::from_slice(value)?);
        }
        Some(("upload", digest)) => {
            repository.uploads.insert(Digest::parse(digest)?, serde_json::from_slice(value)?);
        }
        _ => return Err("unknown record type".into()),
    }
    Ok(())
}
