//! Recovery from a permanent loss of quorum, by making one surviving server the only member.

use std::path::Path;

use fs_utils::data_dir;
use raft::{Member, Survivor};
use storage::{DataDir, DataDirError, StoreError};

use crate::{
    ServerError,
    identity::Identity,
    rebuild::{self, roster::Roster},
};

/// The reason a membership reset was not performed. Nothing has been changed.
#[derive(Debug, thiserror::Error)]
pub enum ResetError {
    /// The data directory holds no server state.
    #[error("no server state in {0}; pass the server's data directory with --data-dir")]
    NoServer(String),
    /// The server is already the only member.
    #[error("this server is already the only member of its cluster; just start it")]
    AlreadyAlone,
    /// Another member accepts connections.
    #[error(
        "{0} is reachable. While a majority of servers is running, use `coracle member remove` instead, which loses no \
        data. Otherwise stop the running servers, or pass --force if something else listens at that address"
    )]
    PeerReachable(String),
    /// This server has no usable copy of the guests' data.
    #[error(
        "failed to open the guest store: {0}. Reset another server or restore a snapshot, or pass --force to continue without \
        the key-value and SQLite data"
    )]
    GuestStore(StoreError),
    /// The server's identity could not be read.
    #[error(transparent)]
    Identity(#[from] Box<ServerError>),
    /// The data directory is in use or could not be opened.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The store could not be opened or updated.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Makes the stopped server in `data_dir` the only member of its cluster, and returns the removed members. With
/// `force`, proceeds even if one of them is reachable or the guest store is unusable.
///
/// # Errors
/// Fails if the server is running or already alone, its store is unusable, or another member is reachable.
pub async fn reset_members(data_dir: &Path, force: bool) -> Result<Vec<Member>, ResetError> {
    let server_dir = data_dir.join(data_dir::SERVER);
    let identity = Identity::read(&server_dir).map_err(Box::new)?;
    let identity = identity.ok_or_else(|| ResetError::NoServer(data_dir.display().to_string()))?;

    let store_dir = DataDir::open(server_dir.join("store"))?;
    let survivor = Survivor::open(&store_dir.database())?;
    let guests = guest_store::Survivor::open(&store_dir);
    let is_alone = survivor.others().is_empty();
    let others = if is_alone { guests.others() } else { survivor.others() };
    match &guests {
        guest_store::Survivor::Unchanged if is_alone => return Err(ResetError::AlreadyAlone),
        guest_store::Survivor::Unusable(error) if !force => return Err(ResetError::GuestStore(error.clone())),
        _ => {}
    }
    if !force && let Some(reachable) = backup::find_reachable(&others).await {
        return Err(ResetError::PeerReachable(reachable));
    }

    // The former members must never rebuild this server.
    Roster::delete(&server_dir);
    rebuild::cancel(&store_dir);

    guests.force_new_cluster(&store_dir, &identity.cluster, identity.id)?;
    if !is_alone {
        survivor.force_new_cluster()?;
    }
    Ok(others)
}
