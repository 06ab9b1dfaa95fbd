//! Receives a snapshot from the leader into a file, and installs it only once it is complete and verified. There is one
//! transfer at a time: a new one cancels the previous, whose sender has most likely failed. After a broken connection,
//! the partial file is kept for resuming until it becomes obsolete.

use std::{
    fs::{self, File},
    io::{self, BufReader, Seek, Write},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use bytes::{Buf, Bytes};
use fs_utils::ignore_not_found;
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use storage::keyspace::verify_snapshot;
use tokio_util::sync::CancellationToken;

use super::{
    PeerError, Response,
    handshake::LocalNode,
    message::{self},
    snapshot::{ResumePoint, SnapshotBegin, SnapshotEnd},
};
use crate::{
    SnapshotData,
    state_machine::SnapshotHeader,
    types::{Raft, Snapshot, SnapshotMeta, Vote},
};

/// Deletes the snapshots received before this start.
pub(crate) fn clear_incoming_dir(dir: &Path) -> io::Result<()> {
    ignore_not_found(fs::remove_dir_all(dir))
}

/// The incoming snapshot, which may be partial.
#[derive(Default)]
pub(crate) struct SnapshotReceiver {
    state: Mutex<State>,
    /// Whether a partial snapshot exists. This is checked on every append, so it avoids the lock.
    has_partial: AtomicBool,
}

#[derive(Default)]
struct State {
    /// Cancelled when another connection takes over the transfer.
    owner: CancellationToken,
    part: Option<PartialSnapshot>,
}

/// The part of a snapshot that has been received.
struct PartialSnapshot {
    /// The sender's member ID.
    from: u64,
    meta: SnapshotMeta,
    path: PathBuf,
    file: File,
    checksum: Sha256,
    length: u64,
}

/// A connection's claim on the incoming snapshot.
pub(super) struct Transfer {
    /// The request ID of the transfer.
    pub(super) request_id: u64,
    vote: Vote,
    claim: CancellationToken,
}

impl Drop for PartialSnapshot {
    fn drop(&mut self) {
        // If this fails, the next start removes the file.
        let _ = fs::remove_file(&self.path);
    }
}

impl SnapshotReceiver {
    /// Reports how much of the snapshot that member `from` is about to send has already arrived, and cancels the
    /// previous transfer.
    pub(super) fn resume_point(&self, from: u64, body: &[u8]) -> Result<Response, PeerError> {
        let meta: SnapshotMeta = message::from_json(body)?;
        let state = self.state.lock();
        state.owner.cancel();
        let part = state.part.as_ref().filter(|part| part.from == from && part.meta == meta);
        let resume_point =
            part.map(|part| ResumePoint { length: part.length, checksum: part.checksum.clone().finalize().into() });
        Ok(Response::json(&resume_point.unwrap_or_default()))
    }

    /// Starts or resumes a transfer from member `from`.
    pub(super) fn begin(
        &self,
        local: &LocalNode,
        from: u64,
        request_id: u64,
        body: &[u8],
    ) -> Result<Transfer, PeerError> {
        static NEXT_FILE_ID: AtomicU64 = AtomicU64::new(0);
        let SnapshotBegin { vote, meta, from: length } = message::from_json(body)?;
        let mut state = self.state.lock();
        state.owner.cancel();

        let same = |part: &PartialSnapshot| part.from == from && part.meta == meta && part.length == length;
        if length == 0 {
            fs::create_dir_all(&local.incoming)?;
            let path = local.incoming.join(format!("{}.snapshot", NEXT_FILE_ID.fetch_add(1, Ordering::Relaxed)));
            let file = File::options().read(true).write(true).create(true).truncate(true).open(&path)?;
            state.part = Some(PartialSnapshot { from, meta, path, file, checksum: Sha256::new(), length: 0 });
            self.has_partial.store(true, Ordering::Release);
        } else if !state.part.as_ref().is_some_and(same) {
            return Err(PeerError::Protocol(format!("no partial snapshot to resume at offset {length}")));
        }

        let claim = CancellationToken::new();
        state.owner = claim.clone();
        Ok(Transfer { request_id, vote, claim })
    }

    /// Discards the partial snapshot if replication has reached `index` and made it obsolete.
    pub(super) fn discard_if_obsolete(&self, index: u64) {
        if !self.has_partial.load(Ordering::Acquire) {
            return;
        }
        let mut state = self.state.lock();
        let covered = |part: &PartialSnapshot| part.meta.last_log_id.is_none_or(|last| last.index <= index);
        if state.part.as_ref().is_some_and(covered) {
            state.owner.cancel();
            state.part = None;
            self.has_partial.store(false, Ordering::Release);
        }
    }
}

impl Transfer {
    /// Appends the next chunk.
    pub(super) fn write_chunk(&mut self, local: &LocalNode, mut body: Bytes) -> Result<(), PeerError> {
        let mut state = local.snapshot_receiver.state.lock();
        let part = self.claimed(&mut state)?;
        let offset = body.try_get_u64().map_err(|error| PeerError::Protocol(error.to_string()))?;
        if offset != part.length {
            return Err(PeerError::Protocol(format!("snapshot chunk has offset {offset}, expected {}", part.length)));
        }

        // The installation writes a second copy, and would stop the store if that did not fit.
        let length = part.length + body.len() as u64;
        if !local.ballast.has_free(body.len() as u64 + length) {
            state.part = None;
            local.snapshot_receiver.has_partial.store(false, Ordering::Release);
            local.ballast.require(2 * length);
            return Err(io::Error::from(io::ErrorKind::StorageFull).into());
        }

        part.file.write_all(&body)?;
        part.checksum.update(&body);
        part.length = length;
        Ok(())
    }

    fn claimed<'a>(&self, state: &'a mut State) -> Result<&'a mut PartialSnapshot, PeerError> {
        let part = state.part.as_mut().filter(|_| !self.claim.is_cancelled());
        part.ok_or_else(|| PeerError::Protocol("superseded by a newer snapshot transfer".to_owned()))
    }

    /// Verifies the complete snapshot, then passes it to Raft for installation.
    pub(super) async fn finish(self, raft: Raft, local: Arc<LocalNode>, body: Bytes) -> Response {
        let part = {
            let mut state = local.snapshot_receiver.state.lock();
            if let Err(error) = self.claimed(&mut state) {
                return Response::Unavailable(error.to_string());
            }
            local.snapshot_receiver.has_partial.store(false, Ordering::Release);
            state.part.take()
        };
        let Some(part) = part else { return Response::Unavailable("no snapshot data was received".to_owned()) };

        // `verify` returns an open handle, which stays readable after dropping `part` has unlinked the file.
        let verified = local.disk.run(move || part.verify(&body)).await;
        let (meta, file) = match verified {
            Ok(Ok(verified)) => verified,
            Ok(Err(reason)) => {
                tracing::warn!(%reason, "rejected a snapshot from the leader");
                return Response::Unavailable(reason.to_string());
            }
            Err(error) => return Response::Unavailable(error.to_string()),
        };
        match raft.install_full_snapshot(self.vote, Snapshot { meta, snapshot: SnapshotData::Received(file) }).await {
            Ok(response) => Response::json(&response.vote),
            Err(error) => Response::Unavailable(error.to_string()),
        }
    }
}

/// The reason that a received snapshot was rejected.
#[derive(Debug, thiserror::Error)]
enum VerifyError {
    #[error("received {received} of {expected} bytes")]
    Length { received: u64, expected: u64 },
    #[error("checksum mismatch")]
    Checksum,
    #[error("snapshot was taken at {found}, expected {expected}")]
    Position { found: Box<SnapshotMeta>, expected: Box<SnapshotMeta> },
    #[error(transparent)]
    EndFrame(#[from] message::MessageError),
    #[error(transparent)]
    Header(#[from] serde_json::Error),
    #[error(transparent)]
    Keyspace(#[from] storage::keyspace::SnapshotError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl PartialSnapshot {
    fn verify(mut self, body: &[u8]) -> Result<(SnapshotMeta, File), VerifyError> {
        let SnapshotEnd { length, checksum } = message::from_json(body)?;
        if length != self.length {
            return Err(VerifyError::Length { received: self.length, expected: length });
        }
        if *self.checksum.clone().finalize() != checksum {
            return Err(VerifyError::Checksum);
        }

        let mut file = self.file.try_clone()?;
        file.rewind()?;
        let meta = verify_snapshot(BufReader::new(&file))?;
        let meta: SnapshotHeader = serde_json::from_slice(&meta)?;
        if meta.raft != self.meta {
            return Err(VerifyError::Position { found: meta.raft.into(), expected: self.meta.clone().into() });
        }

        self.file.rewind()?;
        Ok((meta.raft, file))
    }
}
