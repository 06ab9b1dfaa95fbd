//! The protobuf messages of the key-value service, which the runtime and the servers exchange.
//!
//! The two sides may run different versions, and [`Outcome`] is also persisted in the store. Never reuse a tag.

#![forbid(unsafe_code)]

use std::{fmt, time::Duration};

use bytes::Bytes;
use prost::{Enumeration, Message, Oneof};
pub use read_lease::{Grant, LeaseCall};
use sha2::{Digest, Sha256};

/// The servers' endpoint. It takes a [`Request`] by POST and returns a [`Response`].
pub const PATH: &str = "/coracle/v1/keyvalue";
/// Maximum length of a bucket name.
pub const BUCKET_BYTES_MAX: usize = 128;
/// Maximum length of a key.
pub const KEY_BYTES_MAX: usize = 1024;
/// Maximum size of a value.
pub const VALUE_BYTES_MAX: usize = 1 << 20;
/// Maximum number of operations in a request.
pub const BATCH_OPERATIONS_MAX: usize = 128;
/// Maximum sum of [`Operation::size`] in a request. Any single valid operation fits.
pub const BATCH_BYTES_MAX: usize = VALUE_BYTES_MAX + (64 << 10);
/// Maximum size of an encoded request or response.
pub const MESSAGE_BYTES_MAX: usize = 3 << 20;
/// Maximum number of reads in a watch.
pub const WATCH_READS_MAX: usize = 8192;
/// A watch returns after this long if no result has changed.
pub const WATCH_TIMEOUT: Duration = Duration::from_secs(600);

/// A batch of operations in one namespace: either all reads or all writes. They run in order and fail individually.
#[derive(Clone, PartialEq, Message)]
pub struct Request {
    /// The namespace of the guests' Pods.
    #[prost(string, tag = "1")]
    pub namespace: String,
    /// The namespace's UID. Empty from a node; the server that authorizes the request sets it.
    #[prost(string, tag = "2")]
    pub namespace_uid: String,
    /// The idempotency key of a write batch. Without one, the reply is [`Reply::NewSession`].
    #[prost(message, optional, tag = "3")]
    pub session: Option<Session>,
    /// The operations.
    #[prost(message, repeated, tag = "4")]
    pub operations: Vec<Operation>,
    /// Instead of operations: a long poll that returns once one of these reads has another result. Each outcome is an
    /// [`Output::Boolean`] that is true if it has.
    #[prost(message, repeated, tag = "5")]
    pub watch: Vec<WatchedRead>,
}

impl Request {
    /// Whether the batch consists of writes.
    pub fn is_write(&self) -> bool {
        self.operations.first().is_some_and(Operation::is_write)
    }

    /// Whether the request is a long poll. See [`Self::watch`].
    pub fn is_watch(&self) -> bool {
        !self.watch.is_empty()
    }

    /// Returns the bucket and the call if the batch is an [`Action::Lease`].
    pub fn lease_call(&self) -> Option<(&str, LeaseCall)> {
        match &self.operations[..] {
            [Operation { bucket, action: Some(Action::Lease(call)), .. }] => Some((bucket.as_str(), *call)),
            _ => None,
        }
    }

    /// Returns the sum of [`Operation::size`].
    pub fn size(&self) -> usize {
        self.operations.iter().map(Operation::size).sum()
    }

    /// Checks the batch and its operations against the protocol's limits.
    pub fn validate(&self) -> Result<(), ValidationError> {
        if self.is_watch() {
            return self.validate_watch();
        }
        if !(1..=BATCH_OPERATIONS_MAX).contains(&self.operations.len()) {
            return Err(ValidationError::OperationCount);
        }
        self.operations.iter().try_for_each(Operation::validate)?;
        if self.operations.iter().any(|operation| operation.is_write() != self.is_write()) {
            return Err(ValidationError::MixedBatch);
        }
        check_length("batch", self.size(), BATCH_BYTES_MAX)
    }

    fn validate_watch(&self) -> Result<(), ValidationError> {
        let mut operations = self.watch.iter().map(|read| &read.operation);
        let has_write = operations.clone().any(Operation::is_write);
        if has_write || !self.operations.is_empty() || self.watch.len() > WATCH_READS_MAX {
            return Err(ValidationError::InvalidWatch);
        }
        operations.try_for_each(Operation::validate)
    }
}

/// A read, and the result that the client has.
#[derive(Clone, PartialEq, Message)]
pub struct WatchedRead {
    /// The read.
    #[prost(message, required, tag = "1")]
    pub operation: Operation,
    /// The [`Output::digest`] of the result.
    #[prost(fixed64, tag = "2")]
    pub digest: u64,
}

/// Identifies a write batch across retries, like a client session in the Raft dissertation (section 6.3).
///
/// A session has one batch in flight, so the store only needs the results of its latest batch.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Session {
    /// A random ID that a server assigned.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// The number of the batch within the session.
    #[prost(uint64, tag = "2")]
    pub sequence: u64,
    /// A store revision from before the batch was first sent. Unless a session record newer than this has been evicted,
    /// a missing record proves that the batch has not been applied.
    #[prost(uint64, tag = "3")]
    pub since: u64,
}

/// One operation on one key.
#[derive(Clone, PartialEq, Message)]
pub struct Operation {
    /// The bucket's name.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// The key. Empty for [`Action::List`] and [`Action::Lease`].
    #[prost(string, tag = "2")]
    pub key: String,
    /// `None` if the sender is newer and used an unknown action.
    #[prost(oneof = "Action", tags = "3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13")]
    pub action: Option<Action>,
}

impl Operation {
    /// Creates an operation.
    pub fn new(bucket: &str, key: &str, action: Action) -> Self {
        Self { bucket: bucket.to_owned(), key: key.to_owned(), action: Some(action) }
    }

    /// Whether the operation can change the key.
    pub fn is_write(&self) -> bool {
        matches!(self.action, Some(Action::Set(_) | Action::Delete(()) | Action::Increment(_) | Action::Swap(_)))
    }

    /// Returns the bytes of the bucket name, the key and the value to be written.
    pub fn size(&self) -> usize {
        let value = match &self.action {
            Some(Action::Set(value) | Action::Swap(Swap { value, .. })) => value.len(),
            _ => 0,
        };
        self.bucket.len() + self.key.len() + value
    }

    /// Checks the operation against the protocol's limits.
    pub fn validate(&self) -> Result<(), ValidationError> {
        check_length("bucket name", self.bucket.len(), BUCKET_BYTES_MAX)?;
        check_length("key", self.key.len(), KEY_BYTES_MAX)?;
        match &self.action {
            None => Err(ValidationError::UnknownAction),
            Some(Action::Set(value)) => check_length("value", value.len(), VALUE_BYTES_MAX),
            Some(Action::Swap(Swap { expected, value, .. })) => {
                check_length("value", value.len().max(expected.as_ref().map_or(0, Bytes::len)), VALUE_BYTES_MAX)
            }
            Some(Action::List(List { after: Some(after) }) | Action::ListBuckets(List { after: Some(after) })) => {
                check_length("cursor", after.len(), KEY_BYTES_MAX)
            }
            Some(_) => Ok(()),
        }
    }
}

/// A request that violates the protocol's rules or limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ValidationError {
    /// The batch is empty or has too many operations.
    #[error("a batch must have 1 to {BATCH_OPERATIONS_MAX} operations")]
    OperationCount,
    /// The batch has both reads and writes.
    #[error("a batch cannot mix reads and writes")]
    MixedBatch,
    /// The watch has too many reads, or other operations.
    #[error("a watch must consist of at most {WATCH_READS_MAX} reads")]
    InvalidWatch,
    /// The sender is of a later release.
    #[error("unknown operation; upgrade the servers")]
    UnknownAction,
    /// A part of the request exceeds its size limit.
    #[error("the {what} has {length} bytes, the limit is {limit}")]
    TooLong {
        /// The part, such as `key`.
        what: &'static str,
        /// Its size in bytes.
        length: usize,
        /// Its maximum size in bytes.
        limit: usize,
    },
}

fn check_length(what: &'static str, length: usize, limit: usize) -> Result<(), ValidationError> {
    if length > limit { Err(ValidationError::TooLong { what, length, limit }) } else { Ok(()) }
}

/// The type and arguments of an operation.
#[derive(Clone, PartialEq, Oneof)]
pub enum Action {
    /// Returns [`Output::Value`], or [`Output::Empty`] for a missing key.
    #[prost(message, tag = "3")]
    Get(()),
    /// Returns [`Output::Boolean`].
    #[prost(message, tag = "4")]
    Exists(()),
    /// Returns [`Output::Keys`].
    #[prost(message, tag = "5")]
    List(List),
    /// Returns [`Output::Empty`].
    #[prost(bytes = "bytes", tag = "6")]
    Set(Bytes),
    /// Returns [`Output::Empty`], also for a missing key.
    #[prost(message, tag = "7")]
    Delete(()),
    /// Adds to a counter, an `i64` in canonical decimal that starts at 0. Returns [`Output::Number`] with the sum.
    #[prost(sint64, tag = "8")]
    Increment(i64),
    /// Compare-and-swap. Returns [`Output::Boolean`]: whether the value was replaced.
    #[prost(message, tag = "9")]
    Swap(Swap),
    /// A call for a read lease on the bucket. It must be alone in its batch. Returns [`Output::Lease`].
    #[prost(message, tag = "10")]
    Lease(LeaseCall),
    /// Returns [`Output::Boolean`]: whether the container that the key names as `POD/CONTAINER` is running on a Ready node.
    #[prost(message, tag = "11")]
    IsRunning(()),
    /// Returns [`Output::Keys`] with the names of the buckets that have keys, and whose names start with [`Operation::bucket`].
    #[prost(message, tag = "12")]
    ListBuckets(List),
    /// Returns [`Output::Number`] with the revision of the key's last write, or [`Output::Empty`] for a missing key.
    #[prost(message, tag = "13")]
    Revision(()),
}

/// The arguments of [`Action::List`] and [`Action::ListBuckets`].
#[derive(Clone, PartialEq, Message)]
pub struct List {
    /// The last key of the previous page.
    #[prost(string, optional, tag = "1")]
    pub after: Option<String>,
}

/// The arguments of [`Action::Swap`].
#[derive(Clone, PartialEq, Message)]
pub struct Swap {
    /// The value that the key must have, or `None` if it must not exist.
    #[prost(bytes = "bytes", optional, tag = "1")]
    pub expected: Option<Bytes>,
    /// The new value.
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
    /// The result of [`Action::Revision`] that the key must have too.
    #[prost(int64, optional, tag = "3")]
    pub revision: Option<i64>,
}

/// The response to a [`Request`].
#[derive(Clone, PartialEq, Message)]
pub struct Response {
    /// `None` if the sender is newer and used an unknown reply.
    #[prost(oneof = "Reply", tags = "1, 2, 3, 4, 5, 6")]
    pub reply: Option<Reply>,
}

/// The fate of one attempt to run a batch.
#[derive(Clone, PartialEq, Oneof)]
pub enum Reply {
    /// The batch ran, in this attempt or an earlier one.
    #[prost(message, tag = "1")]
    Results(Results),
    /// The session is missing or has expired. This attempt had no effect; continue with the given session.
    #[prost(message, tag = "2")]
    NewSession(Session),
    /// A rate limit is exhausted. This attempt had no effect; retry after this many milliseconds.
    #[prost(uint64, tag = "3")]
    Throttled(u64),
    /// A transient failure. A write may have been applied; retry with the same session and sequence number.
    #[prost(string, tag = "4")]
    Unavailable(String),
    /// The node may not access the namespace. This attempt had no effect.
    #[prost(string, tag = "5")]
    Forbidden(String),
    /// The request violates the protocol. This attempt had no effect.
    #[prost(string, tag = "6")]
    Invalid(String),
}

impl Reply {
    /// Returns the encoded [`Response`].
    pub fn into_response(self) -> Bytes {
        Response { reply: Some(self) }.encode_to_vec().into()
    }

    /// Decodes a [`Response`]. A malformed one becomes [`Reply::Unavailable`].
    pub fn from_response(response: Bytes) -> Self {
        match Response::decode(response) {
            Ok(Response { reply: Some(reply) }) => reply,
            Ok(Response { reply: None }) => Self::Unavailable("the response has an unknown type".to_owned()),
            Err(error) => Self::Unavailable(error.to_string()),
        }
    }
}

/// The outcomes of a batch.
#[derive(Clone, PartialEq, Message)]
pub struct Results {
    /// One per operation, in order. A read batch may be cut short after the first, to bound the response.
    #[prost(message, repeated, tag = "1")]
    pub outcomes: Vec<Outcome>,
    /// For writes, the [`Session::since`] of the next batch.
    #[prost(uint64, tag = "2")]
    pub revision: u64,
}

/// The outcome of one operation.
#[derive(Clone, PartialEq, Message)]
pub struct Outcome {
    /// `None` if the sender is newer and used an unknown output.
    #[prost(oneof = "Output", tags = "1, 2, 3, 4, 5, 6, 7")]
    pub output: Option<Output>,
}

impl From<Output> for Outcome {
    fn from(output: Output) -> Self {
        Self { output: Some(output) }
    }
}

/// The return value of an [`Action`].
#[derive(Clone, PartialEq, Oneof)]
pub enum Output {
    /// No value.
    #[prost(message, tag = "1")]
    Empty(()),
    /// A key's value.
    #[prost(bytes = "bytes", tag = "2")]
    Value(Bytes),
    /// Whether the key exists, or was swapped.
    #[prost(bool, tag = "3")]
    Boolean(bool),
    /// A counter's new value.
    #[prost(sint64, tag = "4")]
    Number(i64),
    /// A page of keys.
    #[prost(message, tag = "5")]
    Keys(KeyPage),
    /// The operation was rejected and changed nothing.
    #[prost(message, tag = "6")]
    Failed(Failure),
    /// A read lease, or its denial.
    #[prost(message, tag = "7")]
    Lease(Grant),
}

impl Output {
    /// Returns the first eight bytes of the SHA-256 of the encoding, in big-endian order.
    pub fn digest(&self) -> u64 {
        let mut encoded = Vec::new();
        self.encode(&mut encoded);
        Sha256::digest(encoded)[..8].iter().fold(0, |digest, byte| digest << 8 | u64::from(*byte))
    }
}

/// A page of a bucket's keys.
#[derive(Clone, PartialEq, Message)]
pub struct KeyPage {
    /// The keys, in byte order.
    #[prost(string, repeated, tag = "1")]
    pub keys: Vec<String>,
    /// Whether more keys follow.
    #[prost(bool, tag = "2")]
    pub more: bool,
}

/// The rejection of one operation. It is a code instead of a message to keep session records small.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Failure {
    /// The cause.
    #[prost(enumeration = "Reason", tag = "1")]
    pub reason: i32,
    /// The exceeded quota, if any.
    #[prost(uint64, tag = "2")]
    pub limit: u64,
    /// Replaces the message of the reason, unless it is empty. It is not part of session records.
    #[prost(string, tag = "3")]
    pub message: String,
}

/// The cause of a [`Failure`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum Reason {
    /// The sender is newer and used an unknown reason.
    Unknown = 0,
    /// The namespace would exceed its quota of bytes.
    ByteQuota = 1,
    /// The namespace would exceed its quota of keys.
    KeyQuota = 2,
    /// All namespaces together would exceed the cluster's quota.
    TotalQuota = 3,
    /// The servers' remaining space is reserved.
    StoreFull = 4,
    /// The value to increment is not a counter.
    NotACounter = 5,
    /// The sum does not fit an `i64`.
    Overflow = 6,
}

impl fmt::Display for Failure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let limit = self.limit;
        match self.reason() {
            _ if !self.message.is_empty() => formatter.write_str(&self.message),
            Reason::Unknown => write!(formatter, "rejected for unknown reason {}", self.reason),
            Reason::ByteQuota => write!(
                formatter,
                "quota exceeded: a namespace may store {limit} bytes; delete keys or raise --keyvalue-quota"
            ),
            Reason::KeyQuota => write!(
                formatter,
                "quota exceeded: a namespace may store {limit} keys; delete keys or raise --keyvalue-max-keys"
            ),
            Reason::TotalQuota => write!(
                formatter,
                "quota exceeded: all namespaces may store {limit} bytes; delete keys or raise --keyvalue-total-quota"
            ),
            Reason::StoreFull => {
                formatter.write_str("no space left on device: free disk space on the servers, or delete keys")
            }
            Reason::NotACounter => formatter.write_str("the value is not a counter"),
            Reason::Overflow => formatter.write_str("the counter would overflow"),
        }
    }
}
