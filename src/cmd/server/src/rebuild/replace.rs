//! A healthy server's side of a rebuild. The peer protocol is one line of JSON in each direction.
//!
//! A request must be repeatable after the old member is gone, but must not bring back a server that an operator has
//! removed. A record in the store distinguishes the two:
//!
//! | key | value |
//! |---|---|
//! | `/coracle/rebuild/v1/CLUSTER/OLD-ID` | empty from before the removal, and then the new ID in decimal |

use std::{io, time::Duration};

use guest_store::GuestStore;
use raft::{
    PeerStream, RaftStore, Server,
    json_lines::{receive, send},
};
use serde::{Deserialize, Serialize};
use storage::{KeyRange, Op, RangeRequest, Store, StoreError, Txn};
use tokio::time::timeout;

use crate::cluster_api::stale_learner;

/// The prefix of the records.
pub const PREFIX: &str = "/coracle/rebuild/v1/";
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// A request to replace the member as which the sender has authenticated.
#[derive(Serialize, Deserialize)]
pub struct Request {
    /// The cluster ID. A restored cluster has the same CAs and member IDs as the original.
    pub cluster: String,
    /// The name and addresses of the new member.
    pub server: Server,
}

/// The outcome of a [`Request`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Response {
    /// The old member is removed, and the learner `id` has been added.
    Replaced { id: u64 },
    /// An operator has removed the member or its replacement.
    Removed,
    /// Another server or a later attempt may succeed.
    Unavailable { reason: String },
}

/// Serves one request of the peer that was authenticated as member `from`.
///
/// # Errors
/// Fails if the connection does.
pub async fn serve_peer(
    store: &RaftStore,
    guest_store: &GuestStore,
    cluster: &str,
    mut stream: impl PeerStream,
    from: u64,
) -> io::Result<()> {
    let request: Request = timeout(RECEIVE_TIMEOUT, receive(&mut stream)).await??;
    let response = if request.cluster == cluster {
        let replaced = replace(store, guest_store, &key(cluster, from), from, request.server).await;
        replaced.unwrap_or_else(|error| Response::Unavailable { reason: error.to_string() })
    } else {
        Response::Unavailable { reason: "it belongs to another cluster".to_owned() }
    };
    send(&mut stream, &response).await
}

async fn replace(
    store: &RaftStore,
    guest_store: &GuestStore,
    key: &str,
    old: u64,
    server: Server,
) -> Result<Response, StoreError> {
    if let Some(record) = read(store, key).await? {
        if record.parse().is_ok_and(|new: u64| store.is_removed(new)) {
            return Ok(Response::Removed);
        }
    } else if store.is_removed(old) {
        return Ok(Response::Removed);
    } else {
        // The store rejects this write while its replicas are in dispute.
        write(store, put(key, String::new())).await?;
    }

    guest_store.remove_member(old).await?;
    // This read also waits until the local membership shows the removal.
    if read(store, key).await?.is_none() {
        return Ok(Response::Removed);
    }
    if let Some(id) = stale_learner(&store.members(), &server).filter(|id| *id != old) {
        return Ok(Response::Replaced { id });
    }

    let id = store.free_id().max(old.saturating_add(1));
    write(store, put(key, id.to_string())).await?;
    store.add_learner(id, server).await?;
    tracing::warn!(old, new = id, "replaced a damaged server with a learner");
    Ok(Response::Replaced { id })
}

/// Ends an unfinished rebuild of member `id`, which an operator is removing.
pub async fn revoke(store: &RaftStore, cluster: &str, id: u64) -> Result<(), StoreError> {
    let key = key(cluster, id);
    // A removal must also work while an alarm blocks writes.
    if read(store, &key).await?.is_none() {
        return Ok(());
    }
    write(store, Op::DeleteRange { range: KeyRange::key(key) }).await
}

fn key(cluster: &str, id: u64) -> String {
    format!("{PREFIX}{cluster}/{id}")
}

async fn read(store: &RaftStore, key: &str) -> Result<Option<String>, StoreError> {
    let found = store.range(RangeRequest::new(KeyRange::key(key.to_owned()))).await?;
    Ok(found.kvs.first().map(|record| String::from_utf8_lossy(&record.value).into_owned()))
}

fn put(key: &str, value: String) -> Op {
    Op::Put { key: key.to_owned().into(), value: value.into(), lease: 0 }
}

async fn write(store: &RaftStore, op: Op) -> Result<(), StoreError> {
    store.txn(Txn { compare: Vec::new(), success: vec![op], failure: Vec::new() }).await.map(drop)
}
