//! The `watch` verb.

use std::{pin::Pin, sync::Arc, time::Duration, vec};

use apimachinery::status::Status;
use axum::body::Body;
use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture, stream};
use http::{HeaderValue, Request, Response, header};
use serde_json::json;
use tokio::time::{Instant, Sleep, sleep_until};

use super::{
    Context, Failure, HandlerResult, Renderer, deflate, list, options::ListOptions, protobuf, selectors::Selection,
};
use crate::{
    cacher::{Change, ChangeStream, Entry, ListQuery, RevisionExpired, Scope},
    core::Core,
    custom::convert_entries,
    fail,
    resources::Resource,
    subresources::websocket,
};

/// Without `timeoutSeconds`, a watch lasts a random time between this and twice this.
const MIN_TIMEOUT: Duration = Duration::from_secs(1800);
/// Interval between bookmarks.
const BOOKMARK_INTERVAL: Duration = Duration::from_secs(60);
/// A chunk is flushed once it reaches this many bytes.
const CHUNK_BYTES: usize = 64 * 1024;

/// Handles a watch request. Streams one event per line or protobuf frame, or one per message over WebSocket.
pub async fn watch(
    core: &Arc<Core>,
    context: &Context,
    resource: &Arc<Resource>,
    request: Request<Body>,
) -> HandlerResult {
    let renderer = Renderer::negotiate(core, context, resource)?;
    let is_protobuf = renderer.is_protobuf();
    let events = events(core, context, resource, renderer).await?;
    if websocket::is_websocket(&context.headers) {
        return websocket::send_events(request, events, is_protobuf).await;
    }

    let (body, media_type) = if is_protobuf {
        (protobuf::frame_events(events), protobuf::WATCH_MEDIA_TYPE)
    } else {
        (events, "application/json")
    };
    let mut response = Response::new(body);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
    if is_protobuf {
        return Ok(response);
    }
    Ok(deflate::if_accepted(&core.deflate_cache, &context.info, &context.headers, response))
}

/// Starts the watch, and returns its events as lines of JSON.
async fn events(
    core: &Arc<Core>,
    context: &Context,
    resource: &Arc<Resource>,
    renderer: Renderer,
) -> Result<Body, Failure> {
    let mut options = ListOptions::parse(&context.uri, true)?;
    let name = &context.info.name;
    if !name.is_empty() && options.field_selector.is_empty() {
        // The legacy `/watch/` path names a single object.
        options.field_selector = format!("metadata.name={name}");
    }

    let selection = Selection::new(resource, &options)?;
    if !name.is_empty() && selection.name() != Some(name.as_str()) {
        return Err(Status::bad_request("fieldSelector metadata.name doesn't match requested name").into());
    }

    let scope = resource.scope_of(&context.info);
    let requested = match &options.resource_version {
        None => None,
        Some(version) => Some(list::parse_version(version).map_err(|msg| Box::new(Status::unknown(msg)))?),
    };

    let cache = resource.cache(&core.cacher);
    let index = selection.index(resource, &scope);
    let mut cursor = cache.cursor(index.clone());
    let initial_events = options.send_initial_events.unwrap_or(matches!(requested, None | Some(0)));
    let (initial, from) = if initial_events {
        match requested {
            None => core.cacher.sync().await?,
            Some(revision) => core.cacher.wait_for_revision(revision).await?,
        };
        let query = ListQuery { index: index.as_ref(), ..ListQuery::new(&scope) };
        let listed = core.cacher.list(&cache, &query, &mut |entry| selection.may_match(entry)).await;
        let (listing, revision) = listed.map_err(|error| Box::new(fail::store(&error)))?;
        (listing.entries, revision)
    } else {
        match requested {
            None | Some(0) => (Vec::new(), core.cacher.sync().await?),
            Some(revision) => (Vec::new(), revision),
        }
    };

    cursor.seek(from);
    let changes = match core.cacher.follow(cursor) {
        Ok(changes) => changes,
        Err(RevisionExpired { oldest }) => return Ok(Body::from(error_event(&fail::too_old(from, oldest)))),
    };
    let initial = convert_entries(core, resource, initial).await?;

    let timeout = options.timeout_seconds.filter(|seconds| *seconds > 0).map_or_else(
        || {
            let mut random = [0; 2];
            core.entropy.fill(&mut random);
            MIN_TIMEOUT + MIN_TIMEOUT.mul_f64(f64::from(u16::from_be_bytes(random)) / f64::from(u16::MAX))
        },
        Duration::from_secs,
    );

    let stopping = core.tasks.stopping();
    let serving = core.store.serving();
    let interrupted = async move { _ = serving.run_until_cancelled(stopping.cancelled()).await };
    let deadline = Instant::now() + timeout;
    let bookmarks = options.allow_watch_bookmarks;
    let watcher = Watcher {
        core: core.clone(),
        resource: resource.clone(),
        renderer,
        selection,
        scope,
        changes,
        initial: Some(initial.into_iter()),
        announce_initial_end: options.send_initial_events == Some(true) && bookmarks,
        bookmarks,
        deadline,
        timer: Box::pin(sleep_until(next_wakeup(deadline, bookmarks))),
        interrupted: interrupted.boxed(),
        first: true,
        ended: false,
    };
    let chunks = stream::unfold(watcher, |mut watcher| async move {
        let chunk = watcher.next().await?;
        Some((Ok::<_, std::convert::Infallible>(chunk), watcher))
    });
    Ok(Body::from_stream(chunks))
}

/// Returns the time of the next bookmark, or the deadline.
fn next_wakeup(deadline: Instant, bookmarks: bool) -> Instant {
    if bookmarks { deadline.min(Instant::now() + BOOKMARK_INTERVAL) } else { deadline }
}

fn error_event(status: &apimachinery::status::Status) -> Vec<u8> {
    format!("{}\n", json!({"type": "ERROR", "object": status})).into_bytes()
}

/// The state of one watch stream.
struct Watcher {
    core: Arc<Core>,
    resource: Arc<Resource>,
    renderer: Renderer,
    selection: Selection,
    scope: Scope,
    changes: ChangeStream,
    initial: Option<vec::IntoIter<Arc<Entry>>>,
    announce_initial_end: bool,
    bookmarks: bool,
    deadline: Instant,
    /// Fires at the next bookmark or the deadline.
    timer: Pin<Box<Sleep>>,
    /// Completes on shutdown, or when the local store replica stops receiving updates. The client then reconnects to
    /// another server.
    interrupted: BoxFuture<'static, ()>,
    first: bool,
    ended: bool,
}

impl Watcher {
    /// Returns the next chunk of events, or `None` when the watch ends.
    async fn next(&mut self) -> Option<Bytes> {
        if self.ended {
            return None;
        }
        if let Some(chunk) = self.initial_chunk() {
            return Some(chunk);
        }

        loop {
            // Read the revision before the changes, so that a bookmark never gets ahead of the events.
            let revision = self.core.cacher.revision();
            let mut chunk = Vec::new();
            if let Err(failure) = self.write_changes(&mut chunk).await {
                self.ended = true;
                chunk.extend_from_slice(&error_event(&failure));
            } else if chunk.len() < CHUNK_BYTES && Instant::now() >= self.timer.deadline() {
                self.ended = Instant::now() >= self.deadline;
                self.timer.as_mut().reset(next_wakeup(self.deadline, self.bookmarks));
                if self.bookmarks {
                    chunk.extend_from_slice(&self.renderer.bookmark(revision.max(self.changes.after()), false));
                }
            }

            if !chunk.is_empty() {
                return Some(chunk.into());
            }
            if self.ended {
                return None;
            }

            tokio::select! {
                biased;
                () = &mut self.interrupted => return None,
                () = self.changes.changed() => {}
                () = &mut self.timer => {}
            }
        }
    }

    /// Appends events until all changes have been read or the chunk has [`CHUNK_BYTES`].
    async fn write_changes(&mut self, chunk: &mut Vec<u8>) -> Result<(), Failure> {
        while chunk.len() < CHUNK_BYTES {
            let changes = self.changes.read().await;
            let changes = changes.map_err(|expired| fail::too_old(self.changes.after(), expired.oldest))?;
            if changes.is_empty() {
                break;
            }
            for change in self.convert_changes(changes).await? {
                self.write(&change, chunk);
            }
        }
        Ok(())
    }

    /// Converts the entries of `changes` to the watched version, if the CRD has a conversion webhook.
    async fn convert_changes(&mut self, mut changes: Vec<Arc<Change>>) -> Result<Vec<Arc<Change>>, Failure> {
        if self.resource.custom.as_ref().is_none_or(|custom| custom.webhook.is_none()) {
            return Ok(changes);
        }
        changes.retain(|change| {
            self.scope.contains(&change.entry.key) && change.entries().any(|entry| self.selection.may_match(entry))
        });
        let entries = changes.iter().flat_map(|change| change.entries().cloned()).collect();
        let mut entries = convert_entries(&self.core, &self.resource, entries).await?.into_iter();
        Ok(changes.iter().map(|change| Arc::new(change.with_entries(&mut entries))).collect())
    }

    /// Returns the next chunk of initial `ADDED` events, followed by the initial-events-end bookmark if requested.
    fn initial_chunk(&mut self) -> Option<Bytes> {
        let entries = self.initial.as_mut()?;
        let mut chunk = Vec::new();
        for entry in entries.filter(|entry| self.selection.selects(entry)) {
            self.renderer.write_event(&mut chunk, "ADDED", &entry, std::mem::take(&mut self.first));
            if chunk.len() >= CHUNK_BYTES {
                return Some(chunk.into());
            }
        }

        self.initial = None;
        if self.announce_initial_end {
            chunk.extend_from_slice(&self.renderer.bookmark(self.changes.after(), true));
        }
        (!chunk.is_empty()).then(|| chunk.into())
    }

    /// Appends the event for a change. An object that starts matching the selectors is `ADDED`; one that stops is
    /// `DELETED`.
    fn write(&mut self, change: &Change, chunk: &mut Vec<u8>) {
        if !self.scope.contains(&change.entry.key) {
            return;
        }

        let matches = !change.deleted && self.selection.selects(&change.entry);
        let matched = change.before.as_ref().filter(|before| self.selection.selects(before));
        match (matched, matches) {
            (None, true) => self.renderer.write_event(chunk, "ADDED", &change.entry, self.first),
            (Some(_), true) => self.renderer.write_event(chunk, "MODIFIED", &change.entry, self.first),
            // Send the last matching state with the revision of this change.
            (Some(before), false) => {
                self.renderer.write_event(chunk, "DELETED", &before.with_revision(change.revision), self.first);
            }
            (None, false) => return,
        }
        self.first = false;
    }
}
