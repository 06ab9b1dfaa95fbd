//! Recovery from a permanent loss of quorum, by making one surviving server the only member.

use std::{path::Path, time::Duration};

use futures::future::join_all;
use raft::{Member, Survivor};
use storage::{DataDir, DataDirError, StoreError};
use tokio::{net::TcpStream, time::timeout};

use crate::identity;

/// Time limit for checking whether another server is still up.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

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
    /// The data directory is in use or could not be opened.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The store could not be opened or updated.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Makes the stopped server in `data_dir` the only member of its cluster, and returns the removed members. With
/// `force`, proceeds even if one of them is reachable.
///
/// # Errors
/// Fails if the server is running or already alone, its store is unusable, or another member is reachable.
pub async fn reset_members(data_dir: &Path, force: bool) -> Result<Vec<Member>, ResetError> {
    if !identity::has_state(data_dir) {
        return Err(ResetError::NoServer(data_dir.display().to_string()));
    }

    let store_dir = DataDir::open(data_dir.join(identity::SERVER_DIR).join("store"))?;
    let survivor = Survivor::open(&store_dir.database())?;
    let others = survivor.others();
    if others.is_empty() {
        return Err(ResetError::AlreadyAlone);
    }
    if !force && let Some(reachable) = find_reachable(&others).await {
        return Err(ResetError::PeerReachable(reachable));
    }

    survivor.force_new_cluster()?;
    Ok(others)
}

/// Describes the first of `members` whose peer address accepts connections.
pub async fn find_reachable(members: &[Member]) -> Option<String> {
    join_all(members.iter().map(probe)).await.into_iter().flatten().next()
}

/// Returns a description of `member` if its peer address accepts connections.
async fn probe(member: &Member) -> Option<String> {
    let connected = timeout(PROBE_TIMEOUT, TcpStream::connect(&member.server.peer_address)).await;
    connected.is_ok_and(|connected| connected.is_ok()).then(|| describe(member))
}

/// Describes a member for error messages.
fn describe(member: &Member) -> String {
    format!("server {} ({} at {})", member.id, member.server.name, member.server.peer_address)
}
