//! etcd's v3 gRPC API on the API server's keyspace, for `etcdctl` and other etcd tooling.
//!
//! ```text
//!  serve        TLS with client certificates, HTTP/2
//!     └─ EtcdServer   shared state: the store, the membership and the read-only prefix
//!         ├─ kv, watch, lease        the keyspace
//!         ├─ cluster, maintenance    the members, through the injected `Members` trait
//!         └─ auth                    responds like etcd with authentication disabled
//! ```
//!
//! Responses, error messages and codes match etcd 3.5. There are a few deliberate differences:
//! - The API server's keys can be read and watched. Changing them, or revoking or renewing their leases, fails with
//!   `PermissionDenied`, because only the API server can enforce their invariants.
//! - Access is controlled by client certificates alone. There are no users or roles.
//! - A lease's TTL is at most one year, and its ID must be positive. Transactions nest at most 16 deep.
//! - A transaction cannot change a key twice. etcd rejects that too, but misses two cases: an unbounded range delete
//!   that covers a key which the transaction puts, and a nested transaction that deletes a key which a sibling puts.
//! - Members join with a token, not with `member add` alone; see [`Members`].
//! - A snapshot is an etcd 3.5 database file, generated from the keyspace; see [`snapshot`].
//!
//! The protobuf code is generated from `proto/rpc.proto`. The `etcd-client` crate cannot replace it: that keeps the
//! messages of `AuthStatus` private, and copies every value.

#![forbid(unsafe_code)]

mod auth;
mod cluster;
mod convert;
mod error;
mod kv;
mod lease;
mod listener;
mod maintenance;
mod members;
pub mod pb;
mod server;
pub mod snapshot;
mod watch;

#[cfg(test)]
mod tests;

pub use self::{
    listener::{dynamic_server_config, serve, server_config},
    members::{Member, MemberError, MemberStatus, Members, SingleMember},
    server::EtcdServer,
};

/// The etcd version to report: the first whose progress notifications never overtake the events they cover.
pub const ETCD_VERSION: &str = "3.5.8";
