//! Sends a snapshot to a peer that is too far behind to catch up from the log.
//!
//! The transfer uses a dedicated connection and is rate-limited to leave disk and network capacity for other work. Each
//! chunk carries its offset, and the last frame carries the total length and checksum. The receiver installs the
//! snapshot only if it is complete and verified. After a broken connection, the receiver keeps the partial data. The
//! same snapshot is then sent again, skipping the prefix whose checksum matches.

use std::{
    io::{self, Write},
    time::Duration,
};

use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, sleep_until},
};

use super::{
    Peer, PeerError, Response,
    connection::CallError,
    message::{self, kind},
    snapshot_cache::RETRY_RETENTION,
};
use crate::{
    SnapshotData,
    types::{Snapshot, SnapshotMeta, Vote},
};

/// The size of a snapshot chunk.
const CHUNK_BYTES: usize = 256 << 10;

/// The first frame of a transfer.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SnapshotBegin {
    pub(super) vote: Vote,
    pub(super) meta: SnapshotMeta,
    /// The offset at which the transfer resumes.
    #[serde(default)]
    pub(super) from: u64,
}

/// The length and SHA-256 of the prefix that the receiver already has.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ResumePoint {
    pub(super) length: u64,
    #[serde(rename = "sum")]
    pub(super) checksum: [u8; 32],
}

/// The last frame of a transfer: the total length and SHA-256.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SnapshotEnd {
    pub(super) length: u64,
    #[serde(rename = "sum")]
    pub(super) checksum: [u8; 32],
}

/// An error sending a snapshot.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SendError {
    #[error(transparent)]
    Dial(#[from] PeerError),
    #[error("connection failed: {0}")]
    Call(#[from] CallError),
    #[error("rejected by peer: {0}")]
    Rejected(String),
    #[error("failed to read the local snapshot: {0}")]
    Read(#[source] io::Error),
}

impl SendError {
    /// Whether the connection failed during the transfer, so that it can be resumed.
    pub(crate) fn is_resumable(&self) -> bool {
        matches!(self, Self::Call(_))
    }
}

/// Sends a snapshot and returns the receiver's vote. With `repair`, the receiver accepts it even when it is out of
/// service.
pub(crate) async fn send(peer: &Peer, vote: Vote, snapshot: Snapshot, repair: bool) -> Result<Vote, SendError> {
    let pinned = snapshot.snapshot.pinned();
    let sent = transfer(peer, vote, snapshot, repair).await;
    if let (Some(pinned), Err(SendError::Call(_))) = (pinned, &sent) {
        // Keep the snapshot pinned for the next attempt.
        let closing = peer.local.closing.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = sleep(RETRY_RETENTION) => {}
                () = closing.cancelled() => {}
            }
            drop(pinned);
        });
    }

    if let Err(SendError::Rejected(_)) = &sent {
        // The local replica may be corrupt, so scrub it ahead of schedule.
        peer.local.stats.request_scrub();
    }
    sent
}

async fn transfer(peer: &Peer, vote: Vote, snapshot: Snapshot, repair: bool) -> Result<Vote, SendError> {
    let Snapshot { meta, snapshot: data } = snapshot;
    let connection = peer.dial_dedicated(repair).await?;

    // Register only after connecting, so that no log is retained for an unreachable peer.
    let _transfer = peer.local.snapshot_cache.begin_transfer();
    let mut resume = ResumePoint::default();
    if let Response::Done(body) = connection.call(kind::SNAPSHOT_HAVE, message::json(&meta)).await? {
        resume = message::from_json(&body).map_err(PeerError::from)?;
    }

    let (requests, mut response) = connection.client_stream()?;
    let sending = async {
        let mut started = false;
        let mut skipping = data.pinned().filter(|_| resume.length > 0);
        let mut chunks = read_chunks(peer, data);
        let mut checksum = Sha256::new();
        let mut length = 0_u64;
        let mut sent = 0_u64;
        let begin = Instant::now();
        loop {
            let Some(chunk) = chunks.recv().await else {
                let Some(pinned) = skipping.take() else { break };
                // This snapshot is shorter than the receiver's prefix, so it is a different one. Start over.
                chunks = read_chunks(peer, SnapshotData::Pinned(pinned));
                checksum = Sha256::new();
                length = 0;
                continue;
            };
            let chunk = chunk.map_err(SendError::Read)?;
            checksum.update(&chunk);

            if skipping.is_some() && length + chunk.len() as u64 <= resume.length {
                length += chunk.len() as u64;
                if length < resume.length {
                    continue;
                }

                if resume.checksum == *checksum.clone().finalize() {
                    tracing::info!(server = peer.id, resume.length, "resuming snapshot transfer");
                    requests
                        .send(kind::SNAPSHOT, message::json(&SnapshotBegin { vote, meta: meta.clone(), from: length }))
                        .await?;
                    started = true;
                    skipping = None;
                    continue;
                }
            }

            if let Some(pinned) = skipping.take() {
                // The receiver's data is not a prefix of this snapshot. Start over.
                chunks = read_chunks(peer, SnapshotData::Pinned(pinned));
                checksum = Sha256::new();
                length = 0;
                continue;
            }

            if !started {
                requests
                    .send(kind::SNAPSHOT, message::json(&SnapshotBegin { vote, meta: meta.clone(), from: 0 }))
                    .await?;
                started = true;
            }

            let mut body = BytesMut::with_capacity(8 + chunk.len());
            body.put_u64(length);
            body.extend_from_slice(&chunk);
            length += chunk.len() as u64;
            sent += chunk.len() as u64;
            requests.send(kind::SNAPSHOT_PART, body).await?;
            if let Some(due) = sent.saturating_mul(1_000_000).checked_div(peer.local.snapshot_rate) {
                sleep_until(begin + Duration::from_micros(due)).await;
            }
        }

        let checksum = checksum.finalize().into();
        requests.send(kind::SNAPSHOT_END, message::json(&SnapshotEnd { length, checksum })).await?;
        Ok::<_, SendError>(())
    };

    // The receiver may reject the snapshot before it has been sent completely.
    let response = tokio::select! {
        biased;
        response = &mut response => response,
        sent = sending => {
            sent?;
            response.await
        }
    };
    let frame = response.map_err(|_| CallError::Broken(requests.close_reason()))?;
    match Response::decode(frame.body).map_err(PeerError::from)? {
        Response::Done(vote) => message::from_json(&vote).map_err(|error| PeerError::from(error).into()),
        Response::Unavailable(reason) | Response::Unknown(reason) | Response::Invalid(reason) => {
            Err(SendError::Rejected(reason))
        }
        Response::NotLeader(_) => Err(SendError::Rejected("unexpected not-leader response".to_owned())),
    }
}

/// Serializes the snapshot on a blocking thread. Dropping the receiver stops it.
fn read_chunks(peer: &Peer, data: SnapshotData) -> mpsc::Receiver<io::Result<Bytes>> {
    let (to, chunks) = mpsc::channel(2);
    #[cfg(test)]
    if let crate::disk::Disk::Simulated(_) = peer.local.disk {
        crate::simulation::read_snapshot(data, to);
        return chunks;
    }

    // The store does not close until the snapshot is released.
    peer.local.open.spawn_blocking(move || {
        let mut writer = ChunkWriter { to: to.clone(), chunk: Vec::with_capacity(CHUNK_BYTES) };
        let written = data.write_to(&mut writer).and_then(|()| writer.send_chunk());
        if let Err(error) = written {
            // This fails too if the error was caused by a dropped receiver.
            let _ = to.blocking_send(Err(error));
        }
    });
    chunks
}

/// A writer that splits its input into chunks and sends them to a channel.
struct ChunkWriter {
    to: mpsc::Sender<io::Result<Bytes>>,
    chunk: Vec<u8>,
}

impl ChunkWriter {
    fn send_chunk(&mut self) -> io::Result<()> {
        let chunk = std::mem::replace(&mut self.chunk, Vec::with_capacity(CHUNK_BYTES));
        self.to.blocking_send(Ok(chunk.into())).map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))
    }
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(CHUNK_BYTES - self.chunk.len());
        self.chunk.extend_from_slice(&bytes[..taken]);
        if self.chunk.len() == CHUNK_BYTES {
            self.send_chunk()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
