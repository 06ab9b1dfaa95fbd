//! Sending a snapshot to a server that is too far behind for the log.
//!
//! On a connection of its own, in pieces that say where they belong, with the length and the checksum of the whole at the
//! end; not faster than a disk and a network can bear beside everything else. The other side takes it only when all of it is
//! there and right. When a connection breaks, it keeps what it has; the same snapshot is sent again, and of what is there
//! already, by its checksum, only what is missing.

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
    Answer, Peer, PeerError,
    link::CallError,
    message::{self, kind},
    unsent::KEPT,
};
use crate::{
    Image,
    types::{Snapshot, SnapshotMeta, Vote},
};

/// The size of a piece.
const PIECE: usize = 256 << 10;

/// The first frame.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Begin {
    pub(super) vote: Vote,
    pub(super) meta: SnapshotMeta,
    /// How much of it is not sent, because it is there already.
    #[serde(default)]
    pub(super) from: u64,
}

/// How much of a snapshot is there.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Have {
    pub(super) length: u64,
    pub(super) sum: [u8; 32],
}

/// The last frame.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct End {
    pub(super) length: u64,
    pub(super) sum: [u8; 32],
}

/// Why a snapshot did not arrive.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SendError {
    #[error(transparent)]
    Dial(#[from] PeerError),
    #[error("the connection broke: {0}")]
    Call(#[from] CallError),
    #[error("it was not taken: {0}")]
    Refused(String),
    #[error("it cannot be read here: {0}")]
    Read(String),
}

impl SendError {
    /// Whether it is the connection that broke, on its way.
    pub(crate) fn is_broken(&self) -> bool {
        matches!(self, Self::Call(_))
    }
}

/// Sends a snapshot, and returns the vote of the server that took it; with `repair`, to one that is out of service too.
pub(crate) async fn send(peer: &Peer, vote: Vote, snapshot: Snapshot, repair: bool) -> Result<Vote, SendError> {
    let pinned = snapshot.snapshot.pinned();
    let sent = transfer(peer, vote, snapshot, repair).await;
    if let (Some(pinned), Err(SendError::Call(_))) = (pinned, &sent) {
        // For the next try.
        let closing = peer.local.closing.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = sleep(KEPT) => {}
                () = closing.cancelled() => {}
            }
            drop(pinned);
        });
    }
    if let Err(SendError::Refused(_)) = &sent {
        // What is sent may be damaged: it is looked at now, not when its time comes.
        peer.local.seen.suspect();
    }
    sent
}

async fn transfer(peer: &Peer, vote: Vote, snapshot: Snapshot, repair: bool) -> Result<Vote, SendError> {
    let Snapshot { meta, snapshot: image } = snapshot;
    let link = peer.dial_alone(repair).await?;
    // Only now: for a server that is not there no log is kept.
    let _under_way = peer.local.unsent.transfer();
    let mut have = Have::default();
    if peer.server.level >= 1
        && let Answer::Done(body) = link.call(kind::SNAPSHOT_HAVE, message::json(&meta)).await?
    {
        have = message::from_json(&body).map_err(PeerError::from)?;
    }
    let (conversation, mut answer) = link.conversation()?;
    let sending = async {
        let (mut begun, mut skipping) = (false, image.pinned().filter(|_| have.length > 0));
        let mut pieces = read(peer, image);
        let (mut sum, mut length, mut sent, begin) = (Sha256::new(), 0_u64, 0_u64, Instant::now());
        loop {
            let Some(piece) = pieces.recv().await else {
                let Some(pinned) = skipping.take() else { break };
                // It is shorter than what is there, and so another one.
                pieces = read(peer, Image::Pinned(pinned));
                (sum, length) = (Sha256::new(), 0);
                continue;
            };
            let piece = piece.map_err(SendError::Read)?;
            sum.update(&piece);
            if skipping.is_some() && length + piece.len() as u64 <= have.length {
                length += piece.len() as u64;
                if length < have.length {
                    continue;
                }
                if have.sum == *sum.clone().finalize() {
                    tracing::info!(server = peer.id, have.length, "a snapshot is sent on from where it broke off");
                    conversation
                        .say(kind::SNAPSHOT, message::json(&Begin { vote, meta: meta.clone(), from: length }))
                        .await?;
                    (begun, skipping) = (true, None);
                    continue;
                }
            }
            if let Some(pinned) = skipping.take() {
                // What is there is not the beginning of this one.
                pieces = read(peer, Image::Pinned(pinned));
                (sum, length) = (Sha256::new(), 0);
                continue;
            }
            if !begun {
                conversation.say(kind::SNAPSHOT, message::json(&Begin { vote, meta: meta.clone(), from: 0 })).await?;
                begun = true;
            }
            let mut body = BytesMut::with_capacity(8 + piece.len());
            body.put_u64(length);
            body.extend_from_slice(&piece);
            length += piece.len() as u64;
            sent += piece.len() as u64;
            conversation.say(kind::SNAPSHOT_PART, body).await?;
            if let Some(due) = sent.saturating_mul(1_000_000).checked_div(peer.local.snapshot_rate) {
                sleep_until(begin + Duration::from_micros(due)).await;
            }
        }
        let sum = sum.finalize().into();
        conversation.say(kind::SNAPSHOT_END, message::json(&End { length, sum })).await?;
        Ok::<_, SendError>(())
    };
    // It may be refused before all of it is there.
    let answer = tokio::select! {
        biased;
        answer = &mut answer => answer,
        sent = sending => {
            sent?;
            answer.await
        }
    };
    let frame = answer.map_err(|_| CallError::Broken(conversation.why()))?;
    match Answer::decode(frame.body).map_err(PeerError::from)? {
        Answer::Done(vote) => message::from_json(&vote).map_err(|error| PeerError::from(error).into()),
        Answer::Unavailable(why) | Answer::Unknown(why) | Answer::Invalid(why) => Err(SendError::Refused(why)),
        Answer::Elsewhere(_) => Err(SendError::Refused("it asks for a leader".to_owned())),
    }
}

/// Reads the image where it may wait for the disk. Whoever drops the pieces ends that.
fn read(peer: &Peer, image: Image) -> mpsc::Receiver<Result<Bytes, String>> {
    let (to, pieces) = mpsc::channel(2);
    #[cfg(test)]
    if let crate::disk::Disk::Simulated(_) = peer.local.disk {
        crate::simulation::read_image(image, to);
        return pieces;
    }
    // The store does not close before the image is let go.
    peer.local.open.spawn_blocking(move || {
        let mut out = Pieces { to: to.clone(), piece: Vec::with_capacity(PIECE) };
        let written = image.write_to(&mut out).and_then(|()| out.pass_on());
        if let Err(error) = written {
            // When it is the receiver who has gone this fails as well.
            let _ = to.blocking_send(Err(error.to_string()));
        }
    });
    pieces
}

/// Cuts what is written into pieces.
struct Pieces {
    to: mpsc::Sender<Result<Bytes, String>>,
    piece: Vec<u8>,
}

impl Pieces {
    fn pass_on(&mut self) -> io::Result<()> {
        let piece = std::mem::replace(&mut self.piece, Vec::with_capacity(PIECE));
        self.to.blocking_send(Ok(piece.into())).map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))
    }
}

impl Write for Pieces {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(PIECE - self.piece.len());
        self.piece.extend_from_slice(&bytes[..taken]);
        if self.piece.len() == PIECE {
            self.pass_on()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
