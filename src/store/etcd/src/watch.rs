//! The `Watch` service, which multiplexes many watches on one bidirectional stream.
//!
//! One task serves each stream. It pulls events from the store only as fast as the client reads them. A slow client's
//! watches fall behind in the store and replay from history, so they use no memory here.
//!
//! A progress notification guarantees that all events up to its revision were sent before it. The task therefore reads
//! the store's published revision, drains all watches, and only then sends the notification.
//!
//! A stream ends as soon as this member becomes unavailable, so that the client reconnects to another one instead of
//! waiting for events that never come. etcd only does this for clients that set `WithRequireLeader`.

use std::{collections::BTreeSet, task::Poll, time::Duration};

use futures::{StreamExt, future::poll_fn};
use prost::Message;
use storage::{EventKind, KeyRange, StoreError, WatchBatch, WatchStream};
use tokio::{
    sync::mpsc,
    time::{Instant, MissedTickBehavior, interval_at},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::{
    EtcdServer, convert, error,
    pb::{
        self, WatchCreateRequest, WatchRequest, WatchResponse, watch_create_request::FilterType,
        watch_request::RequestUnion, watch_server::Watch,
    },
    server::signed,
};

/// Number of responses buffered for the client before backpressure applies.
const RESPONSE_QUEUE_CAPACITY: usize = 16;
/// Interval of progress notifications for idle watches that requested them, as in etcd.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(600);
/// Maximum response size for a watch with fragmentation: the request limit plus 512 KiB, as in etcd.
const MAX_RESPONSE_BYTES: usize = storage::MAX_REQUEST_BYTES + (512 << 10);
/// The watch ID of a stream-wide progress notification, and of the response to a failed create request.
const NO_WATCH: i64 = -1;

#[tonic::async_trait]
impl Watch for EtcdServer {
    type WatchStream = ReceiverStream<Result<WatchResponse, Status>>;

    async fn watch(&self, request: Request<Streaming<WatchRequest>>) -> Result<Response<Self::WatchStream>, Status> {
        let (responses, stream) = mpsc::channel(RESPONSE_QUEUE_CAPACITY);
        let session = Session {
            server: self.clone(),
            responses,
            watchers: Vec::new(),
            next_id: 0,
            poll_start: 0,
            pending_progress: PendingProgress::default(),
        };
        self.tasks.isolated().spawn("etcd-watch", session.run(request.into_inner()));
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}

/// The stream has ended, usually because the client disconnected.
struct StreamClosed;

/// The watches of one stream.
struct Session {
    server: EtcdServer,
    responses: mpsc::Sender<Result<WatchResponse, Status>>,
    watchers: Vec<Watcher>,
    next_id: i64,
    /// The watch to poll first. It rotates, so that a busy watch cannot starve the others.
    poll_start: usize,
    pending_progress: PendingProgress,
}

struct Watcher {
    id: i64,
    stream: WatchStream,
    prev_kv: bool,
    fragment: bool,
    no_put: bool,
    no_delete: bool,
    notify: bool,
    /// Whether nothing was sent since the last progress tick.
    idle: bool,
}

/// The progress notifications to send once all events up to `revision` have been sent.
#[derive(Default)]
struct PendingProgress {
    revision: u64,
    all: bool,
    ids: BTreeSet<i64>,
}

enum SessionEvent {
    /// A watch produced a batch, failed or ended.
    Batch(usize, Option<Result<WatchBatch, StoreError>>),
    /// All watches are drained, and a progress notification is pending.
    Idle,
}

impl Session {
    async fn run(mut self, mut requests: Streaming<WatchRequest>) {
        let mut ticks = interval_at(Instant::now() + PROGRESS_INTERVAL, PROGRESS_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        let responses = self.responses.clone();
        let serving = self.server.store.serving();
        loop {
            let served = tokio::select! {
                event = self.next_event() => match event {
                    SessionEvent::Batch(index, batch) => self.batch(index, batch).await,
                    SessionEvent::Idle => self.progress().await,
                },
                request = requests.next() => match request {
                    Some(Ok(WatchRequest { request_union: Some(request) })) => self.request(request).await,
                    // As in etcd, an empty request is ignored.
                    Some(Ok(WatchRequest { request_union: None })) => Ok(()),
                    Some(Err(_)) | None => Err(StreamClosed),
                },
                _ = ticks.tick() => {
                    self.schedule_progress();
                    Ok(())
                }
                () = responses.closed() => Err(StreamClosed),
                () = serving.cancelled() => {
                    // The client may already have disconnected.
                    let _ = responses.send(Err(error::no_leader())).await;
                    Err(StreamClosed)
                }
            };
            if served.is_err() {
                return;
            }
        }
    }

    /// Waits for the next batch from any watch, or until a pending progress notification can be sent.
    fn next_event(&mut self) -> impl Future<Output = SessionEvent> {
        // Disable cooperative scheduling: `Pending` must mean that a watch is drained, not that the task's budget is
        // spent.
        tokio::task::unconstrained(poll_fn(|context| {
            let count = self.watchers.len();
            for step in 0..count {
                let index = (self.poll_start + step) % count;
                if let Poll::Ready(batch) = self.watchers[index].stream.poll_next_unpin(context) {
                    self.poll_start = index + 1;
                    return Poll::Ready(SessionEvent::Batch(index, batch));
                }
            }

            if self.pending_progress.all || !self.pending_progress.ids.is_empty() {
                Poll::Ready(SessionEvent::Idle)
            } else {
                Poll::Pending
            }
        }))
    }

    async fn request(&mut self, request: RequestUnion) -> Result<(), StreamClosed> {
        match request {
            RequestUnion::CreateRequest(request) => self.create(request).await,
            RequestUnion::CancelRequest(request) => self.cancel(request.watch_id).await,
            RequestUnion::ProgressRequest(_) => {
                self.pending_progress.revision = self.server.keyspace.published_revision();
                self.pending_progress.all = true;
                Ok(())
            }
        }
    }

    async fn create(&mut self, request: WatchCreateRequest) -> Result<(), StreamClosed> {
        let revision = self.server.store.revision();
        let mut response = WatchResponse { header: self.server.header(revision), created: true, ..empty_response() };
        let (id, store_request) = match self.prepare_watch(&request, revision) {
            Ok(planned) => planned,
            Err(reason) => {
                response.watch_id = NO_WATCH;
                response.canceled = true;
                response.cancel_reason = reason.to_owned();
                return self.send(response).await;
            }
        };
        response.watch_id = id;

        let stream = self.server.store.watch(store_request);
        self.send(response).await?;

        match stream {
            Ok(stream) => {
                let filtered = |filter: FilterType| request.filters.contains(&filter.into());
                self.watchers.push(Watcher {
                    id,
                    stream,
                    prev_kv: request.prev_kv,
                    fragment: request.fragment,
                    no_put: filtered(FilterType::Noput),
                    no_delete: filtered(FilterType::Nodelete),
                    notify: request.progress_notify,
                    idle: true,
                });
                Ok(())
            }
            Err(error) => self.cancel_with_error(id, &error).await,
        }
    }

    /// Validates a create request, and returns the watch ID and the store request, or the cancel reason.
    fn prepare_watch(
        &mut self,
        request: &WatchCreateRequest,
        revision: u64,
    ) -> Result<(i64, storage::WatchRequest), &'static str> {
        // An empty key stands for the smallest key.
        let key = if request.key.is_empty() { KeyRange::UNBOUNDED.into() } else { request.key.clone() };
        let range = convert::key_range(key, request.range_end.clone());
        if range.end.as_ref().is_some_and(|end| end[..] != *KeyRange::UNBOUNDED && *end <= range.start) {
            return Err("mvcc: watcher range is empty");
        }

        let taken = |id| self.watchers.iter().any(|watcher| watcher.id == id);
        let id = if request.watch_id == 0 {
            let free = (self.next_id..).find(|id| !taken(*id)).expect("a stream cannot use up all watch IDs");
            self.next_id = free + 1;
            free
        } else if taken(request.watch_id) {
            return Err("mvcc: duplicate watch ID provided on the WatchStream");
        } else {
            request.watch_id
        };

        // The revision in the create response is the last one that the watch does not see.
        let start =
            if request.start_revision == 0 { revision + 1 } else { convert::unsigned(request.start_revision).max(1) };
        Ok((id, storage::WatchRequest { range, start_revision: Some(start) }))
    }

    async fn cancel(&mut self, id: i64) -> Result<(), StreamClosed> {
        let Some(index) = self.watchers.iter().position(|watcher| watcher.id == id) else { return Ok(()) };
        self.watchers.swap_remove(index);
        let header = self.server.current_header();
        self.send(WatchResponse { header, watch_id: id, canceled: true, ..empty_response() }).await
    }

    /// Sends the cancel response for a watch that failed in the store.
    async fn cancel_with_error(&mut self, id: i64, error: &StoreError) -> Result<(), StreamClosed> {
        let mut response = WatchResponse { watch_id: id, canceled: true, ..empty_response() };
        match error {
            StoreError::Compacted { compacted, .. } => {
                // As in etcd, this response has no revision, because the store's revision says nothing about this
                // watch's progress.
                response.header = self.server.header(0);
                response.compact_revision = signed(*compacted);
            }
            error => {
                response.header = self.server.current_header();
                response.cancel_reason = error::from_store(error.clone()).message().to_owned();
            }
        }

        self.send(response).await
    }

    async fn batch(&mut self, index: usize, batch: Option<Result<WatchBatch, StoreError>>) -> Result<(), StreamClosed> {
        let watcher = &mut self.watchers[index];
        let id = watcher.id;
        match batch {
            Some(Ok(batch)) => {
                let wanted = |kind| match kind {
                    EventKind::Put => !watcher.no_put,
                    EventKind::Delete => !watcher.no_delete,
                };
                let events = batch.events.iter().filter(|event| wanted(event.kind));
                let events: Vec<_> = events.map(|event| convert::event(event, watcher.prev_kv)).collect();
                if events.is_empty() {
                    return Ok(());
                }

                watcher.idle = false;
                let fragment = watcher.fragment;
                let header = self.server.header(batch.revision);
                let response = WatchResponse { header, watch_id: id, events, ..empty_response() };
                if !fragment || response.encoded_len() < MAX_RESPONSE_BYTES {
                    return self.send(response).await;
                }

                for part in fragments(response) {
                    self.send(part).await?;
                }
                Ok(())
            }
            Some(Err(error)) => {
                self.watchers.swap_remove(index);
                self.cancel_with_error(id, &error).await
            }
            // The store is shutting down.
            None => Err(StreamClosed),
        }
    }

    /// Schedules a progress notification for each idle watch that requested them.
    fn schedule_progress(&mut self) {
        let idle = self.watchers.iter().filter(|watcher| watcher.notify && watcher.idle).map(|watcher| watcher.id);
        self.pending_progress.ids.extend(idle);
        self.pending_progress.revision = self.server.keyspace.published_revision();
        self.watchers.iter_mut().for_each(|watcher| watcher.idle = true);
    }

    async fn progress(&mut self) -> Result<(), StreamClosed> {
        let PendingProgress { revision, all, ids } = std::mem::take(&mut self.pending_progress);
        let ids = ids.into_iter().filter(|id| self.watchers.iter().any(|watcher| watcher.id == *id));
        let ids: Vec<_> = ids.chain(all.then_some(NO_WATCH)).collect();
        for watch_id in ids {
            let header = self.server.header(revision);
            self.send(WatchResponse { header, watch_id, ..empty_response() }).await?;
        }
        Ok(())
    }

    // Takes `&mut self` because the watch streams are `Send` but not `Sync`.
    async fn send(&mut self, response: WatchResponse) -> Result<(), StreamClosed> {
        self.responses.send(Ok(response)).await.map_err(|_| StreamClosed)
    }
}

fn empty_response() -> WatchResponse {
    WatchResponse::default()
}

/// Splits a response into parts that fit the size limit or contain a single event. All but the last have `fragment`
/// set.
fn fragments(response: WatchResponse) -> Vec<WatchResponse> {
    let WatchResponse { events, .. } = response;
    let empty = WatchResponse { events: Vec::new(), fragment: true, ..response };
    let capacity = MAX_RESPONSE_BYTES - empty.encoded_len();
    let mut parts: Vec<Vec<pb::Event>> = vec![Vec::new()];
    let mut size = 0;
    for event in events {
        // Its tag and its length take a few bytes more.
        let added = event.encoded_len() + 8;
        if size + added > capacity && size > 0 {
            parts.push(Vec::new());
            size = 0;
        }
        size += added;
        parts.last_mut().expect("`parts` starts with one element").push(event);
    }

    let last = parts.len() - 1;
    let part = |(index, events)| WatchResponse { events, fragment: index != last, ..empty.clone() };
    parts.into_iter().enumerate().map(part).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fragments_preserve_event_order_and_mark_all_but_the_last() {
        let event = |number: i64| pb::Event {
            kv: Some(pb::KeyValue {
                mod_revision: number,
                value: vec![0; 700 << 10].into(),
                ..pb::KeyValue::default()
            }),
            ..pb::Event::default()
        };
        let parts = fragments(WatchResponse { watch_id: 7, events: (0..7).map(event).collect(), ..empty_response() });
        assert_eq!(parts.iter().map(|part| part.events.len()).collect::<Vec<_>>(), [2, 2, 2, 1]);
        assert_eq!(parts.iter().map(|part| part.fragment).collect::<Vec<_>>(), [true, true, true, false]);
        assert!(parts.iter().all(|part| part.watch_id == 7 && part.encoded_len() <= MAX_RESPONSE_BYTES));

        let revisions = parts.iter().flat_map(|part| &part.events).filter_map(|event| event.kv.as_ref());
        assert!(revisions.map(|kv| kv.mod_revision).eq(0..7));
    }
}
