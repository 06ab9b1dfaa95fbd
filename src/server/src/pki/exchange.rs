//! The peer protocol for keyrings: one line of JSON in each direction.

use std::{io, time::Duration};

use auth::keyring::Keyring;
use raft::{Member, PeerStream};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::{LeafInfo, Rotation};
use crate::json_lines::{receive, send};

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

type Reply = Result<ServerState, String>;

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
            let reply = self.handle(receive(&mut stream).await?).await;
            send(&mut stream, &reply).await
        };
        timeout(TIMEOUT, serve).await?
    }

    /// Returns the state of `member`, which may be this server, after it has installed the keyring if there is one.
    pub(super) async fn exchange(&self, member: &Member, install: Option<&Keyring>) -> Reply {
        let request = Request { install: install.cloned() };
        if member.id == self.store.id() {
            return self.handle(request).await;
        }

        let exchange = async {
            let mut stream = self.peers.connect_for_keyring(member).await?;
            send(&mut stream, &request).await?;
            receive::<Reply>(&mut stream).await
        };
        let reply = timeout(TIMEOUT, exchange).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        reply.map_err(|error| format!("it is unreachable or runs an older version: {error}"))?
    }

    async fn handle(&self, request: Request) -> Reply {
        let pki = self.pki.clone();
        let handled = tokio::task::spawn_blocking(move || {
            request.install.map_or(Ok(()), |keyring| pki.install(keyring)).map_err(|error| error.to_string())?;
            Ok(ServerState { keyring: Keyring::clone(&pki.keyring()), leaves: pki.leaves() })
        });
        handled.await.map_err(|error| error.to_string())?
    }
}
