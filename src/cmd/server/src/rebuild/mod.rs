//! Rebuilds a damaged server from its peers.
//!
//! A member that has lost state may have forgotten a vote, so it never returns under its ID. The cluster's store and the
//! guest store share that ID, so both are rebuilt.
//!
//! ```text
//! 1  A peer removes the member from both Raft groups, and adds a learner with a new ID (`replace`).
//! 2  The server restarts if its stores are open, and repeats the request, which returns the same ID.
//! 3  It renames its databases to NAME.damaged.
//! 4  It writes the new identity, and starts like a server that has just joined.
//! ```
//!
//! Step 1 commits only if the other voters are a quorum of both groups, so they have every acknowledged write. From
//! before step 3, a [`Marker`] makes the next start resume. It names the old ID, so step 4 ends the rebuild atomically.

pub mod replace;
pub mod roster;

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use component_base::Backoff;
use fs_utils::files;
use guest_store::GuestStore;
use raft::{
    Connect, Member, RaftStore,
    json_lines::{receive, send},
};
use serde::{Deserialize, Serialize};
use storage::{DataDir, StoreError};
use tokio::time::timeout;

use self::{
    replace::{Request, Response},
    roster::Roster,
};
use crate::{EncryptionError, ServerError, identity::Identity};

/// The marker's file, in the store's directory.
const MARKER_FILE: &str = "rebuild.json";
/// Time limit for a request, which includes three membership changes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The backoff between rounds of requests.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));

/// The reason that a damaged server cannot be rebuilt.
#[derive(Debug, thiserror::Error)]
pub enum RebuildError {
    /// No other server has a replica.
    #[error(
        "failed to use the store: {0}. No other server has a copy, so it was left in place: stop this server and run \
        `coracle snapshot restore FILE`"
    )]
    OnlyCopy(String),
    /// The other servers are not a majority of the voters.
    #[error(
        "failed to use the store: {0}. The other servers have no quorum without this one, so it was left in place: stop \
        all servers, and run `coracle member reset` on another one or `coracle snapshot restore FILE` on this one"
    )]
    NoQuorum(String),
    /// An operator has removed the member.
    #[error(
        "failed to rebuild server {0}: it was removed from the cluster. Run `coracle member add NAME` on another server, \
        then start this one with an empty data directory, --join and --token-file"
    )]
    Removed(u64),
    /// The server is one of several, and has lost the identity or the keys with which it would authenticate to them.
    #[error(
        "failed to rebuild the server: {} is missing. Run `coracle member remove ID` and `coracle member add NAME` on \
        another server, then start this one with an empty data directory, --join and --token-file",
        .0.display()
    )]
    Credentials(PathBuf),
    /// The only server has lost its PKI directory.
    #[error(
        "failed to load the cluster's CAs: they are missing from {}, and new ones would lock out all nodes and users. Copy that \
        directory back from a backup, or stop this server and run `coracle snapshot restore FILE`",
        .0.display()
    )]
    OnlyKeys(PathBuf),
    /// The keyring is missing, and its PEM copies lack the CAs of the kubelets and the front proxy.
    #[error(
        "failed to load the cluster's CAs: {} and its spare copy are missing. Start another server, which then sends them, or \
        copy that file back from a backup, or stop this server and run `coracle snapshot restore FILE`",
        .0.display()
    )]
    Keyring(PathBuf),
}

/// The persisted intent to replace member `id`.
#[derive(Serialize, Deserialize)]
struct Marker {
    id: u64,
    cause: String,
    /// Whether the store opens, but has lost acknowledged entries. Its vote could elect a leader that lacks them.
    log_lost: bool,
}

/// The damaged server's side of a rebuild.
pub struct Rebuild {
    /// The directory of the server's identity.
    pub dir: PathBuf,
    pub store_dir: Arc<DataDir>,
    pub identity: Identity,
    /// This server's name and addresses.
    pub server: raft::Server,
    /// Connects to the peers' [`replace::serve_peer`].
    pub connect: Arc<dyn Connect>,
}

impl Rebuild {
    /// Returns the cause of a rebuild that an earlier process has begun.
    pub fn pending(&self) -> Option<String> {
        self.marker().map(|marker| marker.cause)
    }

    /// Whether the store must stay closed until this member is replaced.
    pub fn is_log_lost(&self) -> bool {
        self.marker().is_some_and(|marker| marker.log_lost)
    }

    fn marker(&self) -> Option<Marker> {
        let marker: Marker = serde_json::from_slice(&fs::read(self.store_dir.path().join(MARKER_FILE)).ok()?).ok()?;
        (marker.id == self.identity.id).then_some(marker)
    }

    /// Waits until the peers have replaced this member, and returns the new ID.
    ///
    /// # Errors
    /// Fails if they can never do that.
    pub async fn wait_for_replacement(&self, cause: &str) -> Result<u64, RebuildError> {
        let mut backoff = BACKOFF;
        let mut last_reasons = String::new();
        loop {
            let reasons = match self.request_replacement().await {
                Response::Replaced { id } => return Ok(id),
                Response::Removed => return Err(RebuildError::Removed(self.identity.id)),
                Response::Unavailable { reason } => reason,
            };

            self.check_replaceable(cause)?;
            if reasons != last_reasons {
                tracing::error!(
                    cause,
                    reasons,
                    "the store is damaged; waiting for a quorum of the other servers to rebuild it. If they are lost, \
                    run `coracle member reset` on an intact one, or `coracle snapshot restore FILE`"
                );
                last_reasons = reasons;
            }
            backoff.wait().await;
        }
    }

    /// Sends the request to each peer in turn, until one decides it.
    pub async fn request_replacement(&self) -> Response {
        let peers: Vec<Member> = self.roster().others(self.identity.id).cloned().collect();
        let mut reasons = Vec::new();
        for peer in &peers {
            let reason = match self.request(peer).await {
                Ok(Response::Unavailable { reason }) => reason,
                Ok(decision) => return decision,
                Err(error) => error.to_string(),
            };
            reasons.push(format!("server {}: {reason}", peer.id));
        }
        Response::Unavailable { reason: reasons.join("; ") }
    }

    async fn request(&self, peer: &Member) -> io::Result<Response> {
        let request = Request { cluster: self.identity.cluster.clone(), server: self.server.clone() };
        let exchange = async {
            let mut stream = self.connect.connect(peer.id, &peer.server).await?;
            send(&mut stream, &request).await?;
            receive::<Response>(&mut stream).await
        };
        timeout(REQUEST_TIMEOUT, exchange).await?
    }

    /// Performs steps 3 and 4 for the new member `id`. The stores must be closed.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn start_over(&self, id: u64, cause: &str) -> Result<Identity, ServerError> {
        self.mark(cause)?;
        self.store_dir.set_aside(cause, &format!("set it aside and rejoined the cluster as server {id}"))?;

        let identity = Identity { id, bootstrapped: false, store_opened: false, ..self.identity.clone() };
        identity.write(&self.dir)?;
        cancel(&self.store_dir);
        Ok(identity)
    }

    /// Resolves once the server must restart for its rebuild.
    pub async fn watch(&self, store: &RaftStore, guest_store: &GuestStore) -> ServerError {
        tokio::select! {
            error = self.stop_after_log_loss(store) => error,
            error = self.replace_while_running(guest_store) => error,
        }
    }

    async fn stop_after_log_loss(&self, store: &RaftStore) -> ServerError {
        let cause = store.log_lost().await.to_string();
        // With two voters, no leader is elected without the other one, which has the entries.
        if self.check_replaceable(&cause).is_err() {
            return std::future::pending().await;
        }
        self.write_marker(&cause, true).err().unwrap_or(ServerError::Rebuilding(cause))
    }

    /// The server keeps running until the peers have replaced it, because they may need its store for their quorum.
    async fn replace_while_running(&self, guest_store: &GuestStore) -> ServerError {
        let cause = match self.pending() {
            Some(cause) => cause,
            None => guest_store.damaged().await,
        };

        // Both stores report their damage themselves, so there is nothing to add if a rebuild is impossible.
        if self.check_replaceable(&cause).is_ok() {
            if let Err(error) = self.mark(&cause) {
                tracing::warn!(%error, "failed to record the start of the rebuild");
            }
            match self.wait_for_replacement(&cause).await {
                Ok(_) => return ServerError::Rebuilding(cause),
                Err(error) => tracing::error!("{error}"),
            }
        }
        std::future::pending().await
    }

    /// Turns corruption that has stopped an open store into a rebuild at the next start.
    pub fn after_failure(&self, error: ServerError) -> ServerError {
        let Some(cause) = damage(&error) else { return error };
        if let Err(error) = self.check_replaceable(&cause) {
            return error.into();
        }
        self.mark(&cause).err().unwrap_or(ServerError::Rebuilding(cause))
    }

    /// Fails unless the other servers can form a quorum, according to the last known membership.
    fn check_replaceable(&self, cause: &str) -> Result<(), RebuildError> {
        let roster = self.roster();
        if roster.others(self.identity.id).next().is_none() {
            return Err(RebuildError::OnlyCopy(cause.to_owned()));
        }
        if !roster.has_quorum_without(self.identity.id) {
            return Err(RebuildError::NoQuorum(cause.to_owned()));
        }
        Ok(())
    }

    fn mark(&self, cause: &str) -> Result<(), ServerError> {
        if self.pending().is_some() {
            return Ok(());
        }
        self.write_marker(cause, false)
    }

    fn write_marker(&self, cause: &str, log_lost: bool) -> Result<(), ServerError> {
        let path = self.store_dir.path().join(MARKER_FILE);
        let json = serde_json::to_vec(&Marker { id: self.identity.id, cause: cause.to_owned(), log_lost });
        let written = json.map_err(io::Error::from).and_then(|json| files::write_private(&path, &json));
        written.map_err(|source| ServerError::File { path, source })
    }

    fn roster(&self) -> Roster {
        // A restore leaves the roster of the previous cluster.
        Roster::read(&self.dir).filter(|roster| roster.cluster == self.identity.cluster).unwrap_or_default()
    }
}

/// Describes the damage to the cluster's store, if that has caused `error`.
pub fn damage(error: &ServerError) -> Option<String> {
    let is_damage = matches!(
        error,
        ServerError::StoreLost { .. }
            | ServerError::Store(StoreError::Corrupt { .. })
            | ServerError::Encryption(EncryptionError::Store(StoreError::Corrupt { .. }))
            | ServerError::Api(apiserver::StartError::Store(StoreError::Corrupt { .. }))
    );
    is_damage.then(|| component_base::errors::error_chain(error))
}

/// Deletes the marker. One that remains causes only a request to the peers.
pub fn cancel(store_dir: &DataDir) {
    remove(&store_dir.path().join(MARKER_FILE));
}

fn remove(path: &Path) {
    if let Err(error) = files::ignore_not_found(fs::remove_file(path)) {
        tracing::warn!(%error, path = %path.display(), "failed to delete file");
    }
}

#[cfg(test)]
mod tests {
    use component_base::OsEntropy;

    use super::*;

    fn rebuild(dir: &Path, voters: &[u64], learners: &[u64]) -> Rebuild {
        let identity = Identity { store_opened: true, ..Identity::bootstrap(&OsEntropy) };
        let store_dir = Arc::new(DataDir::open(dir.join("store")).unwrap());
        fs::create_dir(store_dir.database()).unwrap();
        Roster { cluster: identity.cluster.clone(), ..roster::tests::roster(voters, learners) }.write(dir).unwrap();
        let connect = Arc::new(raft::NoPeers);
        Rebuild { dir: dir.to_owned(), store_dir, identity, server: raft::Server::default(), connect }
    }

    #[tokio::test(start_paused = true)]
    async fn replica_stays_in_place_without_a_quorum_of_the_others() {
        for (voters, learners, command) in [
            (&[1][..], &[][..], Some("coracle snapshot restore")),
            (&[1], &[2], Some("coracle member reset")),
            (&[1, 2, 3], &[], None),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let rebuild = rebuild(dir.path(), voters, learners);

            let result = timeout(Duration::from_secs(600), rebuild.wait_for_replacement("damage")).await;

            let message = result.ok().map(|result| result.unwrap_err().to_string());
            assert_eq!(message.is_some(), command.is_some(), "{message:?}");
            assert!(message.zip(command).is_none_or(|(message, command)| message.contains(command)));
            assert!(rebuild.store_dir.database().exists() && rebuild.pending().is_none());
        }
    }

    #[test]
    fn rebuild_is_pending_until_the_new_identity_is_written() {
        let dir = tempfile::tempdir().unwrap();
        let old = rebuild(dir.path(), &[1, 2, 3], &[]);
        let corruption = StoreError::Corrupt { file: "a file".to_owned(), message: "a cause".to_owned() };
        assert!(matches!(old.after_failure(corruption.into()), ServerError::Rebuilding(_)));
        assert_eq!(old.pending().as_deref(), Some("a file is corrupt: a cause"));

        let identity = old.start_over(4, "damage").unwrap();
        assert_eq!(Identity::read(dir.path()).unwrap().as_ref(), Some(&identity));
        assert!(!identity.bootstrapped && !identity.store_opened && !old.store_dir.database().exists());

        // A power cut has brought the marker back.
        old.mark("damage").unwrap();
        assert_eq!(Rebuild { identity, ..old }.pending(), None);
    }

    #[test]
    fn marker_sample_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let rebuild = rebuild(dir.path(), &[1, 2, 3], &[]);
        fs::write(dir.path().join("store/rebuild.json"), r#"{"id":1,"cause":"damage","log_lost":true}"#).unwrap();
        assert_eq!(rebuild.pending().as_deref(), Some("damage"));

        rebuild.mark("later damage").unwrap();
        assert!(rebuild.is_log_lost());
    }
}
