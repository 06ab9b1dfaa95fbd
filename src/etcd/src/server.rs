//! The state shared by all gRPC services.

use std::sync::Arc;

use bytes::Bytes;
use component_base::{SharedEntropy, Tasks};
use storage::{KeyRange, Keyspace, SharedStore, StoreError};
use tonic::Status;

use crate::{Members, error, pb::ResponseHeader};

/// Implements etcd's gRPC services on top of a store.
#[derive(Clone)]
pub struct EtcdServer {
    pub(crate) store: SharedStore,
    /// The store's local keyspace, for requests that etcd also serves from a single member.
    pub(crate) keyspace: Keyspace,
    pub(crate) members: Arc<dyn Members>,
    pub(crate) entropy: SharedEntropy,
    /// The prefixes of the read-only keys.
    reserved: Vec<Bytes>,
    pub(crate) tasks: Tasks,
}

impl EtcdServer {
    /// Creates the services for `store`, whose local keyspace is `keyspace`. Keys with a prefix in `reserved` are
    /// read-only; pass none for a store without an API server. Watches end when `tasks` stop.
    pub fn new(
        store: SharedStore,
        keyspace: Keyspace,
        members: Arc<dyn Members>,
        entropy: SharedEntropy,
        reserved: &[&str],
        tasks: Tasks,
    ) -> Self {
        Self {
            store,
            keyspace,
            members,
            entropy,
            reserved: reserved.iter().map(|prefix| Bytes::copy_from_slice(prefix.as_bytes())).collect(),
            tasks,
        }
    }

    /// Builds a response header for `revision`.
    pub(crate) fn header(&self, revision: u64) -> Option<ResponseHeader> {
        let status = self.members.status();
        Some(ResponseHeader {
            cluster_id: status.cluster,
            member_id: status.id,
            revision: signed(revision),
            raft_term: status.term,
        })
    }

    /// Builds a response header with the current local revision.
    pub(crate) fn current_header(&self) -> Option<ResponseHeader> {
        self.header(self.store.revision())
    }

    /// Rejects a write to a range that overlaps the API server's keys.
    pub(crate) fn check_not_reserved(&self, range: &KeyRange) -> Result<(), Status> {
        self.reserved.iter().try_for_each(|prefix| Self::check_outside(prefix, range))
    }

    fn check_outside(prefix: &Bytes, range: &KeyRange) -> Result<(), Status> {
        let reserved = KeyRange::prefix(prefix.clone());
        let overlaps = match &range.end {
            None => reserved.contains(&range.start),
            Some(end) => {
                let ends_before = end[..] != *KeyRange::UNBOUNDED && *end <= reserved.start;
                let begins_after =
                    reserved.end.as_ref().is_some_and(|end| end[..] != *KeyRange::UNBOUNDED && range.start >= *end);
                !ends_before && !begins_after
            }
        };
        if overlaps { Err(error::read_only(prefix)) } else { Ok(()) }
    }

    /// Rejects operations on a lease that has keys of the API server attached.
    pub(crate) async fn check_lease_not_reserved(&self, id: i64) -> Result<(), Status> {
        if self.reserved.is_empty() {
            return Ok(());
        }
        let keys = self.read_local(move |keyspace| keyspace.lease_keys(id)).await?;
        keys.into_iter().try_for_each(|key| self.check_not_reserved(&KeyRange::key(key)))
    }

    /// Rejects local reads while this member is unhealthy, for example with a corrupt replica.
    pub(crate) fn check_healthy(&self) -> Result<(), Status> {
        match self.members.health_errors().first() {
            Some(reason) => Err(Status::unavailable(format!("etcdserver: {reason}"))),
            None => Ok(()),
        }
    }

    /// Reads the local keyspace on a blocking thread.
    pub(crate) async fn read_local<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Keyspace) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, Status> {
        let keyspace = self.keyspace.clone();
        match tokio::task::spawn_blocking(move || read(&keyspace)).await {
            Ok(result) => result.map_err(error::from_store),
            Err(error) => Err(Status::internal(format!("etcdserver: read task failed: {error}"))),
        }
    }
}

/// Converts a revision or count to a protobuf `int64`, saturating.
pub(crate) fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}
