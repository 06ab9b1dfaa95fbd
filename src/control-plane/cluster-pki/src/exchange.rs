//! The peer protocol for keyrings: one line of JSON in each direction.

use std::{io, time::Duration};

use auth::keyring::Keyring;
use raft::{
    Member, PeerStream,
    json_lines::{receive, send},
};
use serde::{Deserialize, Serialize};
use tokio::{task::JoinError, time::timeout};

use crate::{InstallError, LeafInfo, Rotation};

const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Serialize, Deserialize)]
struct Request {
    install: Option<Keyring>,
}

/// A server's keys and certificates, after it has handled a request.
#[derive(Serialize, Deserialize)]
pub struct ServerState {
    pub keyring: Keyring,
    pub leaves: Vec<LeafInfo>,
}

/// The response as it is serialized: an error is its message.
type Response = Result<ServerState, String>;

/// The reason that a server did not return its state.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ExchangeError {
    #[error("it is unreachable: {0}")]
    Unreachable(#[source] io::Error),
    /// The peer has responded with this message.
    #[error("{0}")]
    Rejected(String),
    #[error(transparent)]
    Install(#[from] InstallError),
    #[error(transparent)]
    Task(#[from] JoinError),
}

impl Rotation {
    /// Serves one request of the peer that was authenticated as member `from`.
    ///
    /// # Errors
    /// Fails if the peer is not a current member, or the connection fails.
    pub async fn serve_peer(&self, mut stream: impl PeerStream, from: u64) -> io::Result<()> {
        if self.store.members().iter().all(|member| member.id != from) {
            return Err(io::Error::other(format!("server {from} is not a member")));
        }

        let serve = async {
            let state = self.handle(receive(&mut stream).await?).await;
            let response: Response = state.map_err(|error| error.to_string());
            send(&mut stream, &response).await
        };
        timeout(TIMEOUT, serve).await?
    }

    /// Returns the state of `member`, which may be this server, after it has installed the keyring if there is one.
    pub(crate) async fn exchange(
        &self,
        member: &Member,
        install: Option<&Keyring>,
    ) -> Result<ServerState, ExchangeError> {
        let request = Request { install: install.cloned() };
        if member.id == self.store.id() {
            return self.handle(request).await;
        }

        let exchange = async {
            let mut stream = self.peers.connect(member.id, &member.server).await?;
            send(&mut stream, &request).await?;
            receive::<Response>(&mut stream).await
        };
        let response = timeout(TIMEOUT, exchange).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        response.map_err(ExchangeError::Unreachable)?.map_err(ExchangeError::Rejected)
    }

    async fn handle(&self, request: Request) -> Result<ServerState, ExchangeError> {
        let pki = self.pki.clone();
        let handled = tokio::task::spawn_blocking(move || {
            if let Some(keyring) = request.install {
                pki.install(keyring)?;
            }
            Ok(ServerState { keyring: Keyring::clone(&pki.keyring()), leaves: pki.leaves() })
        });
        handled.await?
    }
}
