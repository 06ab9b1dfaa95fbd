//! Taking a snapshot that the leader sends: into a file beside the store, and from there into the store only after all of it
//! has arrived and is right. One is taken at a time; a new one ends the one before, whose sender has most likely gone. What
//! has arrived when a connection breaks is kept for the next, until something else makes it superfluous.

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
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use storage::keyspace::verify_image;
use tokio_util::sync::CancellationToken;

use super::{
    Answer, PeerError,
    hello::Local,
    message::{self},
    snapshot::{Begin, End, Have},
};
use crate::{
    Image,
    machine::ImageMeta,
    types::{Raft, Snapshot, SnapshotMeta, Vote},
};

/// Forgets what arrived before this start.
pub(crate) fn clear(folder: &Path) -> io::Result<()> {
    match fs::remove_dir_all(folder) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// The snapshot that arrives, or arrived in part.
#[derive(Default)]
pub(crate) struct Arriving {
    state: Mutex<State>,
    /// Whether there is a part of one: asked often.
    any: AtomicBool,
}

#[derive(Default)]
struct State {
    /// Cancelled when another connection brings one.
    owner: CancellationToken,
    part: Option<Part>,
}

/// What has arrived of one.
struct Part {
    /// Who sends it.
    from: u64,
    meta: SnapshotMeta,
    path: PathBuf,
    file: File,
    sum: Sha256,
    length: u64,
}

/// A connection's claim on the snapshot that arrives.
pub(super) struct Receiving {
    /// The request that it belongs to.
    pub(super) number: u64,
    vote: Vote,
    claim: CancellationToken,
}

impl Drop for Part {
    fn drop(&mut self) {
        // When it stays, the next start removes it.
        let _ = fs::remove_file(&self.path);
    }
}

impl Arriving {
    /// How much is there of the snapshot that server `from` is about to send. Whoever brought it before brings it no more.
    pub(super) fn have(&self, from: u64, body: &[u8]) -> Result<Answer, PeerError> {
        let meta: SnapshotMeta = message::from_json(body)?;
        let state = self.state.lock();
        state.owner.cancel();
        let part = state.part.as_ref().filter(|part| part.from == from && part.meta == meta);
        let have = part.map(|part| Have { length: part.length, sum: part.sum.clone().finalize().into() });
        Ok(Answer::json(&have.unwrap_or_default()))
    }

    /// Begins to take the snapshot of server `from`, or goes on with it.
    pub(super) fn begin(&self, local: &Local, from: u64, number: u64, body: &[u8]) -> Result<Receiving, PeerError> {
        static NAMES: AtomicU64 = AtomicU64::new(0);
        let Begin { vote, meta, from: length } = message::from_json(body)?;
        let mut state = self.state.lock();
        state.owner.cancel();
        let same = |part: &Part| part.from == from && part.meta == meta && part.length == length;
        if length == 0 {
            fs::create_dir_all(&local.incoming)?;
            let path = local.incoming.join(format!("{}.snapshot", NAMES.fetch_add(1, Ordering::Relaxed)));
            let file = File::options().read(true).write(true).create(true).truncate(true).open(&path)?;
            state.part = Some(Part { from, meta, path, file, sum: Sha256::new(), length: 0 });
            self.any.store(true, Ordering::Release);
        } else if !state.part.as_ref().is_some_and(same) {
            return Err(PeerError::Garbage(format!("a snapshot goes on at {length}, where nothing is")));
        }
        let claim = CancellationToken::new();
        state.owner = claim.clone();
        Ok(Receiving { number, vote, claim })
    }

    /// Everything up to the log entry `index` is there: what would have brought it is not needed any more.
    pub(super) fn reached(&self, index: u64) {
        if !self.any.load(Ordering::Acquire) {
            return;
        }
        let mut state = self.state.lock();
        let covered = |part: &Part| part.meta.last_log_id.is_none_or(|last| last.index <= index);
        if state.part.as_ref().is_some_and(covered) {
            state.owner.cancel();
            state.part = None;
            self.any.store(false, Ordering::Release);
        }
    }
}

impl Receiving {
    /// Takes the next piece.
    pub(super) fn part(&mut self, arriving: &Arriving, mut body: Bytes) -> Result<(), PeerError> {
        let mut state = arriving.state.lock();
        let part = self.claimed(&mut state)?;
        let at = body.try_get_u64().map_err(|error| PeerError::Garbage(error.to_string()))?;
        if at != part.length {
            return Err(PeerError::Garbage(format!(
                "a piece of a snapshot belongs to {at}, {} bytes are there",
                part.length
            )));
        }
        part.file.write_all(&body)?;
        part.sum.update(&body);
        part.length += body.len() as u64;
        Ok(())
    }

    fn claimed<'a>(&self, state: &'a mut State) -> Result<&'a mut Part, PeerError> {
        let part = state.part.as_mut().filter(|_| !self.claim.is_cancelled());
        part.ok_or_else(|| PeerError::Garbage("a newer snapshot is on its way".to_owned()))
    }

    /// Checks all of it, then lets Raft install it.
    pub(super) async fn end(self, raft: Raft, local: Arc<Local>, body: Bytes) -> Answer {
        let part = {
            let mut state = local.arriving.state.lock();
            if let Err(error) = self.claimed(&mut state) {
                return Answer::Unavailable(error.to_string());
            }
            local.arriving.any.store(false, Ordering::Release);
            state.part.take()
        };
        let Some(part) = part else { return Answer::Unavailable("nothing of it has arrived".to_owned()) };
        // The file is open before this is dropped, and stays readable after.
        let verified = local.disk.run(move || part.verify(&body)).await;
        let (meta, file) = match verified {
            Ok(Ok(verified)) => verified,
            Ok(Err(why)) => {
                tracing::warn!(%why, "a snapshot from the leader is refused");
                return Answer::Unavailable(why);
            }
            Err(error) => return Answer::Unavailable(error.to_string()),
        };
        match raft.install_full_snapshot(self.vote, Snapshot { meta, snapshot: Image::Received(file) }).await {
            Ok(response) => Answer::json(&response.vote),
            Err(error) => Answer::Unavailable(error.to_string()),
        }
    }
}

impl Part {
    fn verify(mut self, body: &[u8]) -> Result<(SnapshotMeta, File), String> {
        let text = |error: &dyn std::fmt::Display| error.to_string();
        let End { length, sum } = message::from_json(body).map_err(|error| text(&error))?;
        if length != self.length {
            return Err(format!("{} of {length} bytes arrived", self.length));
        }
        if *self.sum.clone().finalize() != sum {
            return Err("its checksum is wrong".to_owned());
        }
        let mut file = self.file.try_clone().map_err(|error| text(&error))?;
        file.rewind().map_err(|error| text(&error))?;
        let meta = verify_image(BufReader::new(&file)).map_err(|error| text(&error))?;
        let meta: ImageMeta = serde_json::from_slice(&meta).map_err(|error| text(&error))?;
        if meta.raft != self.meta {
            return Err(format!("it was taken at {}, not at {}", meta.raft, self.meta));
        }
        self.file.rewind().map_err(|error| text(&error))?;
        Ok((meta.raft, file))
    }
}
