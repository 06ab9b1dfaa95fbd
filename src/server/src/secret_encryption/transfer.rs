//! Copies keys between servers. The protocol has no request: once the peers have authenticated each other, the
//! accepting one sends its keyring and closes the connection.

use std::{io, time::Duration};

use encryption::{Key, KeyId, Keyring};
use futures::{StreamExt, stream::FuturesUnordered};
use raft::{Member, PeerStream};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::timeout,
};

use super::{Encryption, EncryptionError};

const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
const KEYRING_BYTES_MAX: u64 = 1 << 20;

impl Encryption {
    /// Sends the keys to the peer that was authenticated as member `from`.
    ///
    /// # Errors
    /// Fails if the peer is not a current member, or the connection fails.
    pub async fn serve_peer(&self, mut stream: impl PeerStream, from: u64) -> io::Result<()> {
        if self.store.members().iter().all(|member| member.id != from) {
            return Err(io::Error::other(format!("server {from} is not a member")));
        }

        let send = async {
            stream.write_all(self.keys.keyring().encode().as_bytes()).await?;
            stream.shutdown().await
        };
        timeout(TRANSFER_TIMEOUT, send).await?
    }

    /// Copies the key `id` from any peer, unless this server has it.
    pub(super) async fn ensure_key(&self, id: KeyId) -> Result<(), EncryptionError> {
        if self.keys.contains(id) {
            return Ok(());
        }

        let peers = self.store.members().into_iter().filter(|member| member.id != self.store.id());
        let mut attempts: FuturesUnordered<_> = peers.map(|peer| self.fetch_key(peer, id)).collect();
        while let Some(attempt) = attempts.next().await {
            match attempt {
                Ok(key) => return self.keys.add(key).await,
                Err(error) => tracing::debug!(%error, %id, "failed to copy an encryption key from a peer"),
            }
        }
        Err(EncryptionError::MissingKey { id, path: self.keys.path().display().to_string() })
    }

    async fn fetch_key(&self, peer: Member, id: KeyId) -> io::Result<Key> {
        let mut stream = self.peers.connect(peer.id, &peer.server).await?.take(KEYRING_BYTES_MAX);
        let mut bytes = Vec::new();
        timeout(TRANSFER_TIMEOUT, stream.read_to_end(&mut bytes)).await??;
        Keyring::decode(&bytes).map_err(io::Error::other)?.get(id).cloned().map_err(io::Error::other)
    }
}
