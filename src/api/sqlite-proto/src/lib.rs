//! The protobuf messages of replicated SQLite, which the runtime and the servers exchange.
//!
//! To a server, a database is a file of [`PAGE_BYTES`] pages with a version. It never runs SQL. A client reads the
//! pages of one version, and commits the changed ones on condition that this version is still the latest.
//!
//! Every call is idempotent. The two sides may run different releases, and some messages are persisted. Never reuse a
//! tag.

#![forbid(unsafe_code)]

use std::time::Duration;

use bytes::Bytes;
use prost::{Message, Oneof};
use read_lease::{Grant, LeaseCall};

/// The servers' endpoint. It takes a [`Request`] by POST and returns a [`Response`].
pub const PATH: &str = "/coracle/v1/sqlite";
/// The unit of replication, and SQLite's default page size. A database with another page size is split at the same
/// offsets.
pub const PAGE_BYTES: usize = 4096;
/// Maximum number of pages in a message. A larger transaction is [staged](Call::Stage) in parts.
pub const PART_PAGES_MAX: u32 = 256;
/// Maximum size of a database.
pub const DATABASE_BYTES_MAX: u64 = 2 << 30;
/// Maximum length of [`Request::database`].
pub const NAME_BYTES_MAX: usize = 512;
/// Maximum size of an encoded request or response.
pub const MESSAGE_BYTES_MAX: usize = 2 << 20;
/// A write lock expires this long after it was acquired or renewed, which bounds how long a dead node blocks the
/// others.
pub const LOCK_TTL: Duration = Duration::from_millis(1500);

/// Returns the number of pages in a file of `size` bytes.
pub fn page_count(size: u64) -> u32 {
    u32::try_from(size.div_ceil(PAGE_BYTES as u64)).unwrap_or(u32::MAX)
}

/// A call on one database.
#[derive(Clone, PartialEq, Message)]
pub struct Request {
    /// The namespace of the guest's Pod.
    #[prost(string, tag = "1")]
    pub namespace: String,
    /// The namespace's UID. Empty from a node; the server that authorizes the request sets it.
    #[prost(string, tag = "2")]
    pub namespace_uid: String,
    /// `APP/LABEL`. Empty for [`Call::List`].
    #[prost(string, tag = "3")]
    pub database: String,
    /// `None` if the sender is newer and used an unknown call.
    #[prost(oneof = "Call", tags = "4, 5, 6, 7, 8, 9, 10, 11, 12")]
    pub call: Option<Call>,
}

impl Request {
    /// Checks the request against the protocol's limits.
    pub fn validate(&self) -> Result<(), ValidationError> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte);
        let is_name = (1..=NAME_BYTES_MAX).contains(&self.database.len()) && self.database.bytes().all(is_allowed);
        match &self.call {
            None => Err(ValidationError::UnknownCall),
            Some(Call::List(())) => Ok(()),
            Some(_) if !is_name => Err(ValidationError::Name),
            Some(Call::Read(read)) => read.validate(),
            Some(Call::Stage(write) | Call::Commit(write)) => write.validate(),
            Some(Call::Sync(_) | Call::Lock(_) | Call::Renew(_) | Call::Unlock(_) | Call::Lease(_)) => Ok(()),
        }
    }
}

/// A request that violates the protocol's rules or limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ValidationError {
    /// The sender is of a later release.
    #[error("unknown call; upgrade the servers")]
    UnknownCall,
    /// The database name is invalid.
    #[error("a database name must have 1 to {NAME_BYTES_MAX} letters, digits or characters of `-_./`")]
    Name,
    /// A message has too many pages.
    #[error("a message can have up to {PART_PAGES_MAX} pages")]
    PageCount,
    /// A page is malformed.
    #[error("pages must have {PAGE_BYTES} bytes, be in ascending order and lie within the file")]
    Page,
}

/// The type and arguments of a [`Request`].
#[derive(Clone, PartialEq, Oneof)]
pub enum Call {
    /// Returns the latest [`Reply::Head`], linearizably.
    #[prost(message, tag = "4")]
    Sync(Begin),
    /// Acquires the write lock, and then returns the latest [`Reply::Head`]. Returns [`Reply::Busy`] after a short
    /// wait.
    ///
    /// The lock is lost with the leader. Commits are serializable without it, because each names its base version.
    #[prost(message, tag = "5")]
    Lock(Begin),
    /// Extends the write lock by [`LOCK_TTL`], or takes it again after a change of leader.
    #[prost(message, tag = "6")]
    Renew(TransactionId),
    /// Releases the write lock without a commit.
    #[prost(message, tag = "7")]
    Unlock(TransactionId),
    /// Returns [`Reply::Pages`] or [`Reply::Expired`].
    #[prost(message, tag = "8")]
    Read(Read),
    /// Stores a part of a large transaction. It is invisible until the commit.
    #[prost(message, tag = "9")]
    Stage(Write),
    /// Applies the staged parts and this last one atomically, once no other client has the write lock. It then releases
    /// the lock, unless it returns [`Reply::Retained`].
    #[prost(message, tag = "10")]
    Commit(Write),
    /// Returns [`Reply::Databases`].
    #[prost(message, tag = "11")]
    List(()),
    /// A call for a revocable read lease. Returns [`Reply::Lease`].
    #[prost(message, tag = "12")]
    Lease(LeaseCall),
}

impl Call {
    /// Returns the name of the call, for logs.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Sync(_) => "sync",
            Self::Lock(_) => "lock",
            Self::Renew(_) => "renew",
            Self::Unlock(_) => "unlock",
            Self::Read(_) => "read",
            Self::Stage(_) => "stage",
            Self::Commit(_) => "commit",
            Self::List(()) => "list",
            Self::Lease(_) => "lease",
        }
    }
}

/// Identifies a lock or a commit across retries.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct TransactionId {
    /// A random ID. A client has at most one write transaction at a time.
    #[prost(fixed64, tag = "1")]
    pub client: u64,
    /// Increases with each lock and each commit of the client.
    #[prost(uint64, tag = "2")]
    pub sequence: u64,
}

impl TransactionId {
    /// Whether `other` is this transaction or an earlier one of the same client.
    pub fn covers(self, other: Self) -> bool {
        self.client == other.client && self.sequence >= other.sequence
    }
}

/// The arguments of [`Call::Sync`] and [`Call::Lock`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Begin {
    /// For a sync, the client's latest transaction.
    #[prost(message, required, tag = "1")]
    pub transaction: TransactionId,
    /// The version of the client's cache.
    #[prost(uint64, tag = "2")]
    pub cached_version: u64,
    /// Requests a short read lease. The client must stop using it before it starts its next transaction.
    #[prost(bool, tag = "3")]
    pub wants_lease: bool,
    /// Requests an exclusive read lease, which the client may use during its own transactions too.
    #[prost(bool, tag = "4")]
    pub wants_exclusive_lease: bool,
}

/// The arguments of [`Call::Read`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Read {
    /// A version from a [`Head`] or a commit.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    /// The number of the first page.
    #[prost(uint32, tag = "2")]
    pub first: u32,
    /// The number of consecutive pages, all within the file.
    #[prost(uint32, tag = "3")]
    pub count: u32,
}

impl Read {
    fn validate(&self) -> Result<(), ValidationError> {
        if !(1..=PART_PAGES_MAX).contains(&self.count) {
            return Err(ValidationError::PageCount);
        }
        self.first.checked_add(self.count).map(drop).ok_or(ValidationError::Page)
    }
}

/// The arguments of [`Call::Stage`] and [`Call::Commit`].
#[derive(Clone, PartialEq, Message)]
pub struct Write {
    /// The same in all parts.
    #[prost(message, required, tag = "1")]
    pub transaction: TransactionId,
    /// The version that the transaction read.
    #[prost(uint64, tag = "2")]
    pub base_version: u64,
    /// The new size of the file in bytes. 0 deletes the database.
    #[prost(uint64, tag = "3")]
    pub size: u64,
    /// The number of earlier parts.
    #[prost(uint32, tag = "4")]
    pub part: u32,
    /// Changed pages. A transaction must write every page by which it extends the file.
    #[prost(message, repeated, tag = "5")]
    pub pages: Vec<Page>,
    /// Whether the client wants to keep the write lock after the commit.
    #[prost(bool, tag = "6")]
    pub keeps_lock: bool,
}

impl Write {
    fn validate(&self) -> Result<(), ValidationError> {
        let file_pages = page_count(self.size);
        if self.pages.len() > PART_PAGES_MAX as usize || self.part > file_pages / PART_PAGES_MAX {
            return Err(ValidationError::PageCount);
        }

        let is_valid = self.pages.iter().all(|page| page.data.len() == PAGE_BYTES && page.number < file_pages)
            && self.pages.is_sorted_by(|left, right| left.number < right.number);
        if is_valid { Ok(()) } else { Err(ValidationError::Page) }
    }
}

/// A block of a database file.
#[derive(Clone, PartialEq, Message)]
pub struct Page {
    /// The offset in pages. Unlike SQLite's page numbers, it starts at 0.
    #[prost(uint32, tag = "1")]
    pub number: u32,
    /// [`PAGE_BYTES`] bytes.
    #[prost(bytes = "bytes", tag = "2")]
    pub data: Bytes,
}

/// The response to a [`Request`].
#[derive(Clone, PartialEq, Message)]
pub struct Response {
    /// `None` if the sender is newer and used an unknown reply.
    #[prost(oneof = "Reply", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14")]
    pub reply: Option<Reply>,
}

/// The result of one attempt to run a call.
#[derive(Clone, PartialEq, Oneof)]
pub enum Reply {
    /// The call succeeded and has no result.
    #[prost(message, tag = "1")]
    Done(()),
    /// The latest version.
    #[prost(message, tag = "2")]
    Head(Head),
    /// All requested pages.
    #[prost(message, tag = "3")]
    Pages(Pages),
    /// The transaction created this version, in this attempt or an earlier one.
    #[prost(uint64, tag = "4")]
    Committed(u64),
    /// The namespace's databases.
    #[prost(message, tag = "5")]
    Databases(Databases),
    /// Another transaction has committed since the base version. This one has not, and never will.
    #[prost(message, tag = "6")]
    Conflict(()),
    /// The history no longer has the version to read, or the record of whether an earlier attempt committed.
    #[prost(message, tag = "7")]
    Expired(()),
    /// The database is working on another call, or on an earlier attempt of this one. The server has waited, so retry
    /// at once.
    #[prost(message, tag = "8")]
    Busy(()),
    /// A quota or the disk is exhausted. This attempt had no effect.
    #[prost(string, tag = "9")]
    Full(String),
    /// A transient failure. A commit may have been applied; retry with the same transaction ID.
    #[prost(string, tag = "10")]
    Unavailable(String),
    /// The request is invalid, or the node may not access the namespace. This attempt had no effect.
    #[prost(string, tag = "11")]
    Rejected(String),
    /// The server has too many requests. This attempt had no effect; retry.
    #[prost(message, tag = "12")]
    Overloaded(()),
    /// A read lease, or its denial.
    #[prost(message, tag = "13")]
    Lease(Grant),
    /// Like [`Self::Committed`], and the write lock now belongs to the commit's transaction ID.
    #[prost(message, tag = "14")]
    Retained(Retained),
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

/// The latest version of a database, and its difference from the client's cache.
#[derive(Clone, PartialEq, Message)]
pub struct Head {
    /// 0 if the database was never written. Versions increase except in a restore, and are never reused.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    /// The size of the file in bytes.
    #[prost(uint64, tag = "2")]
    pub size: u64,
    /// `None` if any page may have changed since the cached version.
    #[prost(message, optional, tag = "3")]
    pub changes: Option<Changes>,
    /// For this long after the request was sent, only the client's own later transactions can create a version.
    #[prost(uint64, tag = "4")]
    pub lease_micros: u64,
    /// Whether no other client learns of such a version during the lease either.
    #[prost(bool, tag = "5")]
    pub is_lease_exclusive: bool,
    /// Set in the reply to [`Call::Lock`] if the lock may serve several transactions.
    #[prost(message, optional, tag = "6")]
    pub lock: Option<LockTerms>,
}

/// The conditions on which a client holds the write lock.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct LockTerms {
    /// For this long after the request was sent, no other client can commit, even after a change of leader. Releasing
    /// the lock ends that.
    #[prost(uint64, tag = "1")]
    pub lease_micros: u64,
    /// Whether another client waits for the lock, or has had it recently.
    #[prost(bool, tag = "2")]
    pub is_contended: bool,
}

/// The result of a commit that has kept the write lock.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Retained {
    /// The version that the commit created.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    /// They replace the earlier ones.
    #[prost(message, required, tag = "2")]
    pub terms: LockTerms,
}

/// The difference between two versions.
#[derive(Clone, PartialEq, Message)]
pub struct Changes {
    /// The pages that may differ.
    #[prost(uint32, repeated, tag = "1")]
    pub numbers: Vec<u32>,
    /// The new content of some of them, which saves the client a round trip for each.
    #[prost(message, repeated, tag = "2")]
    pub pages: Vec<Page>,
}

/// A list of pages.
#[derive(Clone, PartialEq, Message)]
pub struct Pages {
    /// In ascending order.
    #[prost(message, repeated, tag = "1")]
    pub pages: Vec<Page>,
}

/// The result of [`Call::List`].
#[derive(Clone, PartialEq, Message)]
pub struct Databases {
    /// The databases that are not empty, ordered by name.
    #[prost(message, repeated, tag = "1")]
    pub databases: Vec<DatabaseInfo>,
}

/// An entry of [`Databases`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct DatabaseInfo {
    /// As in [`Request::database`].
    #[prost(string, tag = "1")]
    pub name: String,
    /// The size of the file in bytes.
    #[prost(uint64, tag = "2")]
    pub size: u64,
}
