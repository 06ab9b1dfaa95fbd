//! Serves an inbound peer connection.

use std::{collections::HashMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{FutureExt, StreamExt, future::join};
use serde::{Serialize, de::DeserializeOwned};
use storage::Command;
use tokio::{
    io::{AsyncWriteExt, BufReader, BufWriter, ReadHalf, WriteHalf, copy, sink, split},
    sync::{Semaphore, mpsc},
    task::JoinSet,
    time::{Instant, timeout},
};
use tokio_stream::wrappers::ReceiverStream;

use super::{
    Channel, PeerError, PeerStream, Response,
    frame::{self, Frame, MAX_FRAME_BYTES},
    heartbeat,
    message::{self, VoteBody, kind},
    snapshot_receiver::Transfer,
};
use crate::{RaftStore, types::Append};

/// Idle timeout. A client sends four keep-alive pings within this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the final responses may take to be sent.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Capacity of the response queue.
const QUEUE_CAPACITY: usize = 64;
/// Number of append batches per stream that may wait for Raft.
const APPEND_QUEUE_CAPACITY: usize = 8;
/// Maximum concurrent requests per connection.
const MAX_CONCURRENT_REQUESTS: usize = 256;

/// Serves a connection from member `from` until it closes. Returns `Ok` if the peer closed it.
pub(crate) async fn serve(store: RaftStore, mut stream: Box<dyn PeerStream>, from: u64) -> Result<(), PeerError> {
    // Every request clones the store. One `Arc` is cheaper to clone than each of its fields.
    let store = Arc::new(store);
    let local = &store.local;
    let channel = tokio::select! {
        handshake = local.server_handshake(from, &mut stream) => handshake?,
        () = local.closing.cancelled() => return Err(PeerError::Closing),
    };

    let (reader, writer) = split(stream);
    let mut reader = BufReader::new(reader);
    let (responses, queued) = mpsc::channel(QUEUE_CAPACITY);
    let mut inbound = InboundConnection {
        store: &store,
        from,
        channel,
        responses,
        appends: HashMap::new(),
        append_tasks: JoinSet::new(),
        transfer: None,
        tasks: JoinSet::new(),
        permits: Arc::new(Semaphore::new(MAX_CONCURRENT_REQUESTS)),
    };

    let mut sending = std::pin::pin!(send(writer, queued));
    let result = tokio::select! {
        result = inbound.read_loop(&mut reader) => result,
        sent = &mut sending => return sent.map_err(PeerError::Io),
        () = local.closing.cancelled() => Err(PeerError::Closing),
    };

    // On shutdown, finish the accepted requests, then send `GOODBYE` to signal that the others were not processed.
    let shutting_down = matches!(result, Err(PeerError::Closing));
    let drain = async move {
        if shutting_down {
            while inbound.tasks.join_next().await.is_some() {}
            inbound.send_frame(Frame::new(kind::GOODBYE, 0, Bytes::new())).await;
        }
    };

    match timeout(DRAIN_TIMEOUT, join(drain, sending)).await {
        Ok(((), Err(error))) => return result.and(Err(error.into())),
        // The peer closes once it has read `GOODBYE`. Closing first, with unread input, would reset the connection,
        // possibly before the peer has read its responses.
        Ok(_) if shutting_down => {
            let _ = timeout(DRAIN_TIMEOUT, copy(&mut reader, &mut sink())).await;
        }
        _ => {}
    }
    result
}

async fn send(to: WriteHalf<Box<dyn PeerStream>>, mut queued: mpsc::Receiver<Frame>) -> std::io::Result<()> {
    let mut to = BufWriter::new(to);
    while let Some(frame) = queued.recv().await {
        let mut next = Some(frame);
        let mut yielded = false;
        while let Some(frame) = next {
            frame::write(&mut to, &frame).await?;
            next = frame::next_in_flush(&mut queued, &mut yielded).await;
        }
        to.flush().await?;
    }
    Ok(())
}

/// The state of an inbound connection.
struct InboundConnection<'a> {
    store: &'a Arc<RaftStore>,
    from: u64,
    channel: Channel,
    responses: mpsc::Sender<Frame>,
    /// The open append streams, by request ID.
    appends: HashMap<u64, mpsc::Sender<Append>>,
    /// The tasks of the append streams. They are aborted when the connection closes.
    append_tasks: JoinSet<()>,
    transfer: Option<Transfer>,
    /// The tasks of all other requests. They are aborted when the connection closes.
    tasks: JoinSet<()>,
    permits: Arc<Semaphore>,
}

impl InboundConnection<'_> {
    /// Handles frames until the peer closes the connection.
    async fn read_loop(&mut self, from: &mut BufReader<ReadHalf<Box<dyn PeerStream>>>) -> Result<(), PeerError> {
        loop {
            let frame = timeout(IDLE_TIMEOUT, frame::read(from, MAX_FRAME_BYTES))
                .await
                .map_err(|_| PeerError::Timeout(IDLE_TIMEOUT))??;
            let Some(frame) = frame else { return Ok(()) };
            self.handle_frame(frame).await?;
            while self.tasks.try_join_next().or_else(|| self.append_tasks.try_join_next()).is_some() {}
        }
    }

    async fn handle_frame(&mut self, Frame { kind, request_id, body }: Frame) -> Result<(), PeerError> {
        // The peer may have been removed since the handshake.
        self.store.local.check_not_removed(self.from)?;
        match kind {
            kind::PING | kind::DIGEST => {}
            kind::SNAPSHOT_HAVE | kind::SNAPSHOT | kind::SNAPSHOT_PART | kind::SNAPSHOT_END => {
                self.store.local.check_has_space()?;
            }
            _ => self.store.local.check_in_service()?,
        }

        match kind {
            kind::PING => self.send_frame(Frame::new(kind::PONG, request_id, Bytes::new())).await,
            kind::APPEND if self.channel == Channel::Control => {
                self.heartbeat(request_id, message::decode_append(&body)?)
            }
            kind::APPEND => self.append(request_id, message::decode_append(&body)?).await,
            kind::APPEND_END => {
                self.appends.remove(&request_id);
            }
            kind::VOTE | kind::PRE_VOTE | kind::TRANSFER if self.store.local.service.hung_disk().is_some() => {
                self.reject(request_id, "the disk is not responding").await;
            }
            kind::PRE_VOTE if self.store.local.elections.is_in_progress() => {
                self.reject(request_id, "an election is in progress").await;
            }
            kind::VOTE | kind::PRE_VOTE => {
                let raft = self.store.raft.clone();
                let body: VoteBody = parse(&body)?;
                let work = async move {
                    let request = body.into_request(raft.with_raft_state(|state| *state.vote_ref()).await?);
                    if kind == kind::VOTE { raft.vote(request).await } else { raft.pre_vote(request).await }
                };
                self.spawn_request(request_id, work.map(json_response)).await;
            }
            kind::TRANSFER => {
                let raft = self.store.raft.clone();
                let request = parse(&body)?;
                self.spawn_request(
                    request_id,
                    async move { json_response(raft.handle_transfer_leader(request).await) },
                )
                .await;
            }
            kind::PROPOSE => {
                let command =
                    Command::decode(&body).map_err(|error| PeerError::Protocol(format!("invalid command: {error}")))?;
                let store = self.store.clone();
                self.spawn_leader_request(request_id, async move { store.propose_for_peer(command).await }).await;
            }
            kind::READ_INDEX => {
                let store = self.store.clone();
                self.spawn_leader_request(request_id, async move { store.read_index_for_peer().await }).await;
            }
            kind::CHANGE => {
                let store = self.store.clone();
                let change = parse(&body)?;
                self.spawn_leader_request(request_id, async move { store.change_for_peer(change).await }).await;
            }
            kind::LEASE => {
                let store = self.store.clone();
                let request = parse(&body)?;
                self.spawn_leader_request(request_id, async move { store.lease_op_for_peer(request).await }).await;
            }
            kind::DIGEST => {
                let store = self.store.clone();
                let request = parse(&body)?;
                let from = self.from;
                self.spawn_request(request_id, async move { store.digests_for_peer(from, request).await }).await;
            }
            kind::SNAPSHOT_HAVE => {
                let resume_point = self.store.local.snapshot_receiver.resume_point(self.from, &body)?;
                self.spawn_request(request_id, async move { resume_point }).await;
            }
            kind::SNAPSHOT => {
                let local = &self.store.local;
                self.transfer = Some(local.snapshot_receiver.begin(local, self.from, request_id, &body)?);
            }
            kind::SNAPSHOT_PART => match &mut self.transfer {
                Some(transfer) if transfer.request_id == request_id => {
                    transfer.write_chunk(&self.store.local, body)?;
                }
                _ => return Err(PeerError::Protocol("snapshot chunk without a transfer".to_owned())),
            },
            kind::SNAPSHOT_END => match self.transfer.take() {
                Some(transfer) if transfer.request_id == request_id => {
                    let raft = self.store.raft.clone();
                    let local = self.store.local.clone();
                    self.spawn_request(request_id, transfer.finish(raft, local, body)).await;
                }
                _ => return Err(PeerError::Protocol("snapshot end without a transfer".to_owned())),
            },
            kind => return Err(PeerError::Protocol(format!("unknown frame kind {kind}"))),
        }

        Ok(())
    }

    /// Queues a frame. A closed queue is ignored, because the connection is then closing anyway.
    async fn send_frame(&self, frame: Frame) {
        let _ = self.responses.send(frame).await;
    }

    async fn reject(&self, request_id: u64, reason: &str) {
        let body = Response::Unavailable(reason.to_owned()).encode();
        self.send_frame(Frame::new(kind::RESPONSE, request_id, body)).await;
    }

    /// Spawns a request that only the leader can handle. During shutdown or with a hung disk it is rejected as
    /// not-leader instead, so the caller knows that it had no effect and retries with the next leader.
    async fn spawn_leader_request(&mut self, request_id: u64, work: impl Future<Output = Response> + Send + 'static) {
        let local = self.store.local.clone();
        // Check inside the tracked task: either it sees the shutdown, or the shutdown waits for it.
        let work = async move {
            let is_leaving = local.peer_requests.is_closed() || local.service.hung_disk().is_some();
            if is_leaving { Response::NotLeader(None) } else { work.await }
        };
        self.spawn_request(request_id, work).await;
    }

    /// Spawns a task that handles a request and sends its response.
    async fn spawn_request(&mut self, request_id: u64, work: impl Future<Output = Response> + Send + 'static) {
        let responses = self.responses.clone();
        // The semaphore is never closed.
        let Ok(permit) = self.permits.clone().acquire_owned().await else { return };
        let work = async move {
            let mut body = work.await.encode();
            if body.len() > MAX_FRAME_BYTES - 16 {
                body = Response::Unknown(format!(
                    "the request succeeded, but its response of {} bytes is too large",
                    body.len()
                ))
                .encode();
            }
            let _ = responses.send(Frame::new(kind::RESPONSE, request_id, body)).await;
            drop(permit);
        };

        let local = &self.store.local;
        self.tasks.spawn(local.open.track_future(local.peer_requests.track_future(work)));
    }

    /// Spawns a task that responds to a heartbeat, which is an append stream of one empty batch.
    fn heartbeat(&mut self, request_id: u64, append: Append) {
        let store = self.store.clone();
        let responses = self.responses.clone();
        let work = async move {
            if let Some(appended) = heartbeat::respond(&store, append).await {
                let body = message::encode_appended(&appended);
                let _ = responses.send(Frame::new(kind::APPENDED, request_id, body)).await;
            }
            let _ = responses.send(Frame::new(kind::APPEND_DONE, request_id, Bytes::new())).await;
        };
        self.append_tasks.spawn(self.store.open.track_future(work));
    }

    /// Passes a batch to its append stream. Waits while Raft is behind, which applies backpressure to the sender.
    async fn append(&mut self, request_id: u64, append: Append) {
        let stream = self.appends.entry(request_id).or_insert_with(|| {
            let (to, batches) = mpsc::channel(APPEND_QUEUE_CAPACITY);
            let raft = self.store.raft.clone();
            let responses = self.responses.clone();
            let local = self.store.local.clone();
            let work = async move {
                let mut appended = std::pin::pin!(raft.stream_append(ReceiverStream::new(batches)));
                while let Some(Ok(appended)) = appended.next().await {
                    if let Ok(matching) = &appended {
                        local.leader_contact.send_replace(Instant::now());
                        matching
                            .iter()
                            .for_each(|matching| local.snapshot_receiver.discard_if_obsolete(matching.index));
                    }
                    let frame = Frame::new(kind::APPENDED, request_id, message::encode_appended(&appended));
                    if responses.send(frame).await.is_err() {
                        return;
                    }
                }

                let _ = responses.send(Frame::new(kind::APPEND_DONE, request_id, Bytes::new())).await;
            };
            self.append_tasks.spawn(self.store.open.track_future(work));
            to
        });

        // After a conflict the stream is closed, and the sender expects no further responses.
        let _ = stream.send(append).await;
    }
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, PeerError> {
    Ok(message::from_json(body)?)
}

fn json_response<T: Serialize, E: std::fmt::Display>(result: Result<T, E>) -> Response {
    match result {
        Ok(value) => Response::json(&value),
        Err(error) => Response::Unavailable(error.to_string()),
    }
}
