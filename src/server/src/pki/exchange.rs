//! The peer protocol for keyrings: one line of JSON in each direction.

use std::{io, time::Duration};

use auth::keyring::Keyring;
use raft::{Member, PeerStream};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    time::timeout,
};

use super::{LeafInfo, Rotation};

const TIMEOUT: Duration = Duration::from_secs(10);
const MESSAGE_BYTES_MAX: u64 = 1 << 20;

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

async fn send(stream: &mut impl PeerStream, message: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    stream.write_all(&line).await?;
    stream.flush().await
}

async fn receive<T: DeserializeOwned>(stream: &mut impl PeerStream) -> io::Result<T> {
    let mut line = Vec::new();
    BufReader::new(stream.take(MESSAGE_BYTES_MAX)).read_until(b'\n', &mut line).await?;
    Ok(serde_json::from_slice(&line)?)
}
