//! gRPC errors with etcd's codes and messages.

use storage::StoreError;
use tonic::{Code, Status};

use crate::MemberError;

/// Defines constructors for etcd 3.5's errors. Clients match on the exact code and message.
macro_rules! errors {
    ($($name:ident $code:ident $text:literal)*) => {
        $(pub(crate) fn $name() -> Status { Status::new(Code::$code, concat!("etcdserver: ", $text)) })*
    };
}

errors! {
    empty_key InvalidArgument "key is not provided"
    key_not_found InvalidArgument "key not found"
    value_provided InvalidArgument "value is provided"
    lease_provided InvalidArgument "lease is provided"
    too_many_operations InvalidArgument "too many operations in txn request"
    duplicate_key InvalidArgument "duplicate key given in txn request"
    invalid_sort_option InvalidArgument "invalid sort option"
    too_large InvalidArgument "request is too large"
    compacted OutOfRange "mvcc: required revision has been compacted"
    future_revision OutOfRange "mvcc: required revision is a future revision"
    lease_not_found NotFound "requested lease not found"
    lease_exists FailedPrecondition "lease already exists"
    lease_too_long OutOfRange "too large lease TTL"
    member_not_found NotFound "member not found"
    member_not_learner FailedPrecondition "can only promote a learner member"
    learner_not_ready FailedPrecondition "can only promote a learner member which is in sync with leader"
    bad_member_urls InvalidArgument "given member URLs are invalid"
    not_leader FailedPrecondition "not leader"
    no_leader Unavailable "no leader"
    authentication_not_enabled FailedPrecondition "authentication is not enabled"
    corrupt DataLoss "corrupt cluster"
    no_space ResourceExhausted "mvcc: database space exceeded"
}

/// Builds the error for a write to the API server's keys.
pub(crate) fn read_only(prefix: &[u8]) -> Status {
    Status::permission_denied(format!(
        "etcdserver: permission denied: keys that begin with {} belong to the API server and are read-only here",
        String::from_utf8_lossy(prefix)
    ))
}

/// Converts a store error.
pub(crate) fn from_store(error: StoreError) -> Status {
    match error {
        StoreError::Compacted { .. } => compacted(),
        StoreError::FutureRevision { .. } => future_revision(),
        StoreError::TooLarge { .. } => too_large(),
        StoreError::LeaseNotFound(_) => lease_not_found(),
        StoreError::LeaseExists(_) => lease_exists(),
        StoreError::KeyNotFound(_) => key_not_found(),
        StoreError::DuplicateKey(_) => duplicate_key(),
        StoreError::NoSpace => no_space(),
        StoreError::ClusterCorrupt => corrupt(),
        StoreError::Corrupt { .. } => {
            tracing::error!(%error, "the store is corrupt");
            corrupt()
        }
        StoreError::Invalid(reason) => Status::invalid_argument(format!("etcdserver: {reason}")),
        other => Status::unavailable(format!("etcdserver: {other}")),
    }
}

/// Converts a membership error.
pub(crate) fn from_member(error: MemberError) -> Status {
    match error {
        MemberError::NotFound => member_not_found(),
        MemberError::NotLearner => member_not_learner(),
        MemberError::NotReady => learner_not_ready(),
        MemberError::NotLeader => not_leader(),
        MemberError::Rejected(reason) => Status::failed_precondition(format!("etcdserver: {reason}")),
        MemberError::Store(error) => from_store(error),
    }
}
