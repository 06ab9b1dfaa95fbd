//! The service's keys and records in the store. `testdata/` has a sample of each released layout.
//!
//! ```text
//! /coracle/keyvalue/namespaces/UID                       NamespaceRecord; written first, deleted last
//! /coracle/keyvalue/data/UID/usage                       Usage; recounted if it is missing
//! /coracle/keyvalue/data/UID/sessions/ID                 SessionRecord
//! /coracle/keyvalue/data/UID/entries/LENGTH:BUCKET/KEY   the guest's value
//! ```
//!
//! Records are protobuf. `LENGTH` is that of the bucket name, so no bucket's prefix is a prefix of another's.

use bytes::Bytes;
use keyvalue_proto::Outcome;
use prost::Message;

/// The prefix of all keys of the service. Nothing else may write them.
pub const PREFIX: &str = "/coracle/keyvalue/";

/// Marks a namespace that has data.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct NamespaceRecord {
    #[prost(string, tag = "1")]
    pub name: String,
    /// The highest revision of any evicted session record.
    #[prost(uint64, tag = "2")]
    pub evicted_revision: u64,
}

/// The totals of a namespace's entries.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Usage {
    /// The sum of [`entry_size`].
    #[prost(uint64, tag = "1")]
    pub bytes: u64,
    #[prost(uint64, tag = "2")]
    pub keys: u64,
}

/// The latest batch of a session.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct SessionRecord {
    #[prost(uint64, tag = "1")]
    pub sequence: u64,
    #[prost(message, repeated, tag = "2")]
    pub outcomes: Vec<Outcome>,
}

/// Returns the bytes that an entry counts against the quotas.
pub(crate) fn entry_size(key: &[u8], value: &[u8]) -> u64 {
    (key.len() + value.len()) as u64
}

pub(crate) fn namespaces() -> String {
    format!("{PREFIX}namespaces/")
}

pub(crate) fn namespace(uid: &str) -> Bytes {
    (namespaces() + uid).into()
}

pub(crate) fn data(uid: &str) -> String {
    format!("{PREFIX}data/{uid}/")
}

pub(crate) fn usage(uid: &str) -> Bytes {
    (data(uid) + "usage").into()
}

pub(crate) fn sessions(uid: &str) -> String {
    data(uid) + "sessions/"
}

pub(crate) fn session(uid: &str, id: u64) -> Bytes {
    format!("{}{id:016x}", sessions(uid)).into()
}

pub(crate) fn entries(uid: &str) -> String {
    data(uid) + "entries/"
}

pub(crate) fn bucket(uid: &str, bucket: &str) -> String {
    format!("{}{}:{bucket}/", entries(uid), bucket.len())
}

/// Returns the name of the bucket that has the entry `key`.
pub(crate) fn bucket_of<'a>(uid: &str, key: &'a [u8]) -> Option<&'a str> {
    let (length, rest) = str::from_utf8(key).ok()?.strip_prefix(&entries(uid))?.split_once(':')?;
    rest.get(..length.parse().ok()?)
}

pub(crate) fn entry(uid: &str, bucket_name: &str, key: &str) -> Bytes {
    (bucket(uid, bucket_name) + key).into()
}
