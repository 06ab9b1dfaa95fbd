//! Going on with one server where most of the others are lost for good.

use std::{path::Path, time::Duration};

use futures::future::join_all;
use raft::{Member, Survivor};
use storage::{DataDir, DataDirError, StoreError};
use tokio::{net::TcpStream, time::timeout};

use crate::identity;

/// How long another server may take to show that it is there.
const PATIENCE: Duration = Duration::from_secs(2);

/// Why a server does not go on alone. Nothing has changed then.
#[derive(Debug, thiserror::Error)]
pub enum ResetError {
    /// There is none.
    #[error("there is no server in {0}: name its data directory with --data-dir")]
    NoServer(String),
    /// It is the only one.
    #[error("this server is its cluster's only one already: start it")]
    Alone,
    /// Another server is there.
    #[error(
        "{0} answers: while most of the servers run nothing is lost, and `coracle member remove` removes others. Stop those that \
         run, or say --force where something else answers there"
    )]
    Answers(String),
    /// The data directory is in use, or cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The store cannot be used.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Makes the server that has its state in `data_dir`, and does not run, the only member of its cluster; returns who belonged to it
/// besides. With `force`, also where one of them answers.
///
/// # Errors
/// When it runs, is alone or cannot be used, or others answer.
pub async fn reset_members(data_dir: &Path, force: bool) -> Result<Vec<Member>, ResetError> {
    if !identity::has_state(data_dir) {
        return Err(ResetError::NoServer(data_dir.display().to_string()));
    }
    let held = DataDir::open(data_dir.join(identity::FOLDER).join("store"))?;
    let survivor = Survivor::open(&held.database())?;
    let others = survivor.others();
    if others.is_empty() {
        return Err(ResetError::Alone);
    }
    if !force && let Some(there) = join_all(others.iter().map(answers)).await.into_iter().flatten().next() {
        return Err(ResetError::Answers(there));
    }
    survivor.force_new_cluster()?;
    Ok(others)
}

/// The name of a server that somebody answers for.
async fn answers(member: &Member) -> Option<String> {
    let connected = timeout(PATIENCE, TcpStream::connect(&member.server.peer_address)).await;
    connected.is_ok_and(|connected| connected.is_ok()).then(|| named(member))
}

/// A server, for people.
fn named(member: &Member) -> String {
    format!("server {} ({} at {})", member.id, member.server.name, member.server.peer_address)
}
