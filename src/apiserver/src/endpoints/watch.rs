//! The `watch` verb.

use std::{sync::Arc, time::Duration};

use axum::body::Body;
use bytes::Bytes;
use futures::stream;
use http::{HeaderValue, Request, Response, header};
use serde_json::json;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{Context, Failure, HandlerResult, Renderer, list, options::ListOptions, selectors::Selection};
use crate::{
    cacher::{Change, Cursor, Entry, RevisionExpired, Scope},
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
/// Maximum changes read from the history per call.
const READ_BATCH: usize = 256;
/// A chunk is flushed once it reaches this many bytes.
const CHUNK_BYTES: usize = 64 * 1024;

/// Handles a watch request. Streams one event per line, or one per message over WebSocket.
pub async fn watch(
    core: &Arc<Core>,
    context: &Context,
    resource: &Arc<Resource>,
    request: Request<Body>,
) -> HandlerResult {
    let events = events(core, context, resource).await?;
    if websocket::is_websocket(&context.headers) {
        return websocket::send_events(request, events).await;
    }
    let mut response = Response::new(events);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    Ok(response)
}

async fn events(core: &Arc<Core>, context: &Context, resource: &Arc<Resource>) -> Result<Body, Failure> {
    let renderer = Renderer::negotiate(core, context, resource)?;
    let mut options = ListOptions::parse(&context.uri, true)?;
    let name = &context.info.name;
    if !name.is_empty() && options.field_selector.is_empty() {
        // The legacy `/watch/` path names a single object.
        options.field_selector = format!("metadata.name={name}");
    }

    let selection = Selection::new(resource, &options)?;
    if !name.is_empty() && selection.name() != Some(name.as_str()) {
        return Err(fail::bad_request("fieldSelector metadata.name doesn't match requested name").into());
    }

    let scope = resource.scope_of(&context.info);
    let requested = match &options.resource_version {
        None => None,
        Some(version) => Some(list::parse_version(version).map_err(|msg| Box::new(fail::unknown(msg)))?),
    };

    let cache = resource.cache(&core.cacher);
    let initial_events = options.send_initial_events.unwrap_or(matches!(requested, None | Some(0)));
    let (initial, initial_revision, cursor) = if initial_events {
        match requested {
            None => core.cacher.sync().await?,
            Some(revision) => core.cacher.wait_for_revision(revision).await?,
        };
        // Read the revision first, so that the objects are at least this new.
        let revision = core.cacher.revision();
        let (mut entries, cursor) = cache.snapshot(&scope);
        entries.retain(|entry| selection.may_match(entry));
        let entries = convert_entries(core, resource, entries).await?;
        (entries, revision.max(cursor.after()), Ok(cursor))
    } else {
        let from = match requested {
            None | Some(0) => core.cacher.sync().await?,
            Some(revision) => revision,
        };
        (Vec::new(), from, cache.watch_from(from).map_err(|RevisionExpired { oldest }| fail::too_old(from, oldest)))
    };
    let cursor = match cursor {
        Ok(cursor) => cursor,
        Err(expired) => return Ok(Body::from(error_event(&expired))),
    };

    let timeout = options.timeout_seconds.filter(|seconds| *seconds > 0).map_or_else(
        || {
            let mut random = [0; 2];
            core.entropy.fill(&mut random);
            MIN_TIMEOUT + MIN_TIMEOUT.mul_f64(f64::from(u16::from_be_bytes(random)) / f64::from(u16::MAX))
        },
        Duration::from_secs,
    );

    let watcher = Watcher {
        core: core.clone(),
        resource: resource.clone(),
        renderer,
        selection,
        scope,
        cursor,
        initial: Some(initial),
        progress: initial_revision,
        announce_initial_end: options.send_initial_events == Some(true) && options.allow_watch_bookmarks,
        bookmarks: options.allow_watch_bookmarks,
        deadline: Instant::now() + timeout,
        bookmark_at: Instant::now() + BOOKMARK_INTERVAL,
        stopping: core.tasks.stopping(),
        serving: core.store.serving(),
        first: true,
        ended: false,
    };
    let chunks = stream::unfold(watcher, |mut watcher| async move {
        let chunk = watcher.next().await?;
        Some((Ok::<_, std::convert::Infallible>(chunk), watcher))
    });
    Ok(Body::from_stream(chunks))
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
    cursor: Cursor,
    initial: Option<Vec<Arc<Entry>>>,
    /// Revision for the next bookmark. All events up to it have been sent once the cursor is drained.
    progress: u64,
    announce_initial_end: bool,
    bookmarks: bool,
    deadline: Instant,
    bookmark_at: Instant,
    stopping: CancellationToken,
    /// Cancelled when the local store replica stops receiving updates, so that the client reconnects to another server.
    serving: CancellationToken,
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
            // Read the revision before draining the cursor, so that a bookmark never gets ahead of the events.
            self.progress = self.progress.max(self.core.cacher.revision());

            let mut chunk = Vec::new();
            loop {
                match self.cursor.read(READ_BATCH) {
                    Ok(changes) if changes.is_empty() => break,
                    Ok(changes) => {
                        let changes = match self.convert_changes(changes).await {
                            Ok(changes) => changes,
                            Err(failure) => {
                                self.ended = true;
                                chunk.extend_from_slice(&error_event(&failure));
                                return Some(chunk.into());
                            }
                        };
                        for change in &changes {
                            self.write(change, &mut chunk);
                            self.progress = self.progress.max(change.revision);
                        }
                    }
                    Err(RevisionExpired { oldest }) => {
                        self.ended = true;
                        chunk.extend_from_slice(&error_event(&fail::too_old(oldest.saturating_sub(1), oldest)));
                        return Some(chunk.into());
                    }
                }

                if chunk.len() >= CHUNK_BYTES {
                    return Some(chunk.into());
                }
            }

            let now = Instant::now();
            if now >= self.deadline {
                self.ended = true;
                if self.bookmarks {
                    chunk.extend_from_slice(&self.renderer.bookmark(self.progress, false));
                }
            } else if self.bookmarks && now >= self.bookmark_at {
                self.bookmark_at = now + BOOKMARK_INTERVAL;
                chunk.extend_from_slice(&self.renderer.bookmark(self.progress, false));
            }

            if !chunk.is_empty() {
                return Some(chunk.into());
            }
            if self.ended {
                return None;
            }

            let wake_at = if self.bookmarks { self.deadline.min(self.bookmark_at) } else { self.deadline };
            tokio::select! {
                () = self.cursor.changed() => {}
                () = tokio::time::sleep_until(wake_at) => {}
                () = self.stopping.cancelled() => return None,
                () = self.serving.cancelled() => return None,
            }
        }
    }

    /// Converts the entries of `changes` to the watched version, if the CRD has a conversion webhook.
    async fn convert_changes(&self, mut changes: Vec<Arc<Change>>) -> Result<Vec<Arc<Change>>, Failure> {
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
        let mut sent = 0;
        for entry in entries.iter() {
            sent += 1;
            if self.selection.selects(entry) {
                chunk.extend_from_slice(&self.renderer.event("ADDED", entry, std::mem::take(&mut self.first)));
            }
            if chunk.len() >= CHUNK_BYTES {
                break;
            }
        }

        entries.drain(..sent);
        if entries.is_empty() {
            self.initial = None;
            if self.announce_initial_end {
                chunk.extend_from_slice(&self.renderer.bookmark(self.progress, true));
            }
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
        let matched = change.before.as_ref().is_some_and(|before| self.selection.selects(before));
        let first = self.first;
        let event = match (matched, matches) {
            (false, true) => self.renderer.event("ADDED", &change.entry, first),
            (true, true) => self.renderer.event("MODIFIED", &change.entry, first),
            (true, false) => {
                // Send the last matching state with the revision of this change.
                let before = change.before.as_ref().map(|before| before.with_revision(change.revision));
                let Some(last) = before else { return };
                self.renderer.event("DELETED", &last, first)
            }
            (false, false) => return,
        };

        self.first = false;
        chunk.extend_from_slice(&event);
    }
}
