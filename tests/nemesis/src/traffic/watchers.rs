//! Watch clients. Like informers, they resume from their last revision, on the same server or another one.

use std::{sync::Arc, sync::atomic::Ordering, time::Duration};

use futures::StreamExt;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::time::{Instant, timeout, timeout_at};

use super::{
    Round,
    api::{Api, Failure, WatchEvent},
};
use crate::history::{Change, Consistency, Event, Half, Listing, Resource, Revision, Stream};

/// The range of `timeoutSeconds`. It is short so that watches are resumed often.
const WATCH_SECONDS: std::ops::Range<u64> = 2..20;
/// Delay after a failed watch.
const RETRY_DELAY: Duration = Duration::from_millis(300);
/// How long a watch may outlast its `timeoutSeconds` before the connection is considered dead.
const GRACE: Duration = Duration::from_secs(3);

/// The target of an informer.
#[derive(Debug, Clone, Copy)]
pub struct Informer {
    /// The server to watch; `None` picks a random one for each watch.
    pub server: Option<usize>,
    /// The watched resource.
    pub resource: Resource,
    /// The label selector; `None` watches all objects.
    pub half: Option<Half>,
}

/// Watches and resumes until the informer reaches the round's final revision.
///
/// # Errors
/// Fails if the round times out before then.
pub async fn run_informer(round: Arc<Round>, informer: Informer, seed: u64) -> Result<(), String> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut at = round.start;
    let mut end = round.end.clone();
    loop {
        if end.borrow().is_some_and(|end| at >= end) {
            return Ok(());
        }

        let server = informer.server.unwrap_or_else(|| random.random_range(0..round.servers));
        let watched = watch(&round, server, informer, at, random.random_range(WATCH_SECONDS));
        let ended = tokio::select! {
            ended = watched => ended,
            () = round.given_up() => {
                // If the final writes failed, there is no revision to reach.
                let Some(end) = *end.borrow() else { return Ok(()) };
                return Err(format!("a watch of {informer:?} reached revision {at} instead of {end}"));
            }
        };

        at = match ended {
            Ok(upto) => upto,
            Err((upto, Failure::Status(410, _))) => relist(&round, server, informer.resource).await.unwrap_or(upto),
            Err((upto, _)) => {
                // Back off, but wake up early when the round ends.
                let _ = timeout(RETRY_DELAY, end.changed()).await;
                upto
            }
        };
    }
}

/// Lists to get a new start revision after 410 Gone.
async fn relist(round: &Round, server: usize, resource: Resource) -> Option<Revision> {
    round.api(server).list(resource, Consistency::Latest).await.ok().map(|(revision, _)| revision)
}

/// Runs and records one watch. Returns the revision it reached, with the failure if it did not end normally.
async fn watch(
    round: &Round,
    server: usize,
    informer: Informer,
    from: Revision,
    seconds: u64,
) -> Result<Revision, (Revision, Failure)> {
    let opened = round.recorder.now();
    let Informer { resource, half, .. } = informer;
    let events =
        round.api(server).watch(resource, half, Some(from), seconds).await.map_err(|failure| (from, failure))?;
    let guard = StreamGuard {
        round,
        stream: Some(Stream { server, resource, half, from, opened, events: vec![], ended: String::new() }),
    };
    follow(guard, events, seconds).await
}

/// Records the stream when dropped, so that cancelled watches are recorded too.
struct StreamGuard<'a> {
    round: &'a Round,
    stream: Option<Stream>,
}

impl Drop for StreamGuard<'_> {
    fn drop(&mut self) {
        if let Some(stream) = self.stream.take() {
            self.round.recorder.stream(stream);
        }
    }
}

async fn follow(
    mut guard: StreamGuard<'_>,
    mut events: futures::stream::BoxStream<'static, WatchEvent>,
    seconds: u64,
) -> Result<Revision, (Revision, Failure)> {
    let deadline = Instant::now() + Duration::from_secs(seconds) + GRACE;
    let mut end = guard.round.end.clone();
    let stream = guard.stream.as_mut().expect("the stream is taken only on drop");
    loop {
        if end.borrow_and_update().is_some_and(|end| stream.upto() >= end) {
            stream.ended = "reached the final revision".to_owned();
            return Ok(stream.upto());
        }

        let event = tokio::select! {
            event = timeout_at(deadline, events.next()) => event,
            Ok(()) = end.changed() => continue,
        };

        match event {
            Ok(Some(WatchEvent::Change(kind, (name, value, revision)))) => {
                guard.round.known.fetch_max(revision, Ordering::Relaxed);
                stream.events.push(Event::Change(Change { revision, kind, name, value }));
            }
            Ok(Some(WatchEvent::Other(revision))) => stream.events.push(Event::Other(revision)),
            Ok(Some(WatchEvent::Bookmark(revision, _))) => stream.events.push(Event::Bookmark(revision)),
            Ok(Some(WatchEvent::Error(failure))) => {
                stream.ended = format!("{failure:?}");
                return Err((stream.upto(), failure));
            }
            Ok(None) => {
                stream.ended = "closed by the server".to_owned();
                return Ok(stream.upto());
            }
            Err(_) => {
                stream.ended = "timed out".to_owned();
                return Err((stream.upto(), Failure::Transport("watch timed out".to_owned())));
            }
        }
    }
}

/// Opens short watches from a past revision, from a future revision, or with initial events, until the round stops.
pub async fn watch_randomly(round: Arc<Round>, resource: Resource, seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let mut stop = round.stop.clone();
    while !*stop.borrow() {
        let server = random.random_range(0..round.servers);
        let known = round.known.load(Ordering::Relaxed);
        let seconds = random.random_range(1..4);
        let half = *[None, Some(Half::Even), Some(Half::Odd)].get(random.random_range(0..3)).unwrap_or(&None);
        let informer = Informer { server: Some(server), resource, half };
        let failed = match random.random_range(0..3) {
            0 => {
                let from = known.saturating_sub(random.random_range(1..400)).max(round.start);
                watch(&round, server, informer, from, seconds).await.is_err()
            }
            1 => watch(&round, server, informer, known + random.random_range(1..60), seconds).await.is_err(),
            _ => streaming_list(&round, server, resource, seconds).await.is_err(),
        };
        let wait = if failed { RETRY_DELAY } else { Duration::from_millis(20) };

        // Wait until the next watch, or until `stop`.
        let _ = timeout(wait, stop.wait_for(|stop| *stop)).await;
    }
}

/// Runs a streaming list (`sendInitialEvents`). Records the initial events as a list and the rest as a watch.
async fn streaming_list(round: &Round, server: usize, resource: Resource, seconds: u64) -> Result<(), Failure> {
    let called = round.recorder.now();
    let api: Api = round.api(server);
    let mut events = api.watch(resource, None, None, seconds).await?;
    let deadline = Instant::now() + Duration::from_secs(seconds) + GRACE;
    let mut items = Vec::new();
    loop {
        match timeout_at(deadline, events.next()).await {
            Ok(Some(WatchEvent::Change(_, item))) => items.push(item),
            Ok(Some(WatchEvent::Bookmark(revision, true))) => {
                let returned = round.recorder.now();
                items.sort();

                // Without a `resourceVersion`, the initial events are a consistent read.
                let consistency = Consistency::Latest;
                let listing = Listing { server, resource, consistency, called, returned, revision, items, last: false };
                round.recorder.listing(listing);

                let stream = Stream {
                    server,
                    resource,
                    half: None,
                    from: revision,
                    opened: called,
                    events: vec![],
                    ended: String::new(),
                };
                let guard = StreamGuard { round, stream: Some(stream) };
                return follow(guard, events, seconds).await.map(drop).map_err(|(_, failure)| failure);
            }
            Ok(Some(WatchEvent::Other(_))) => {}
            Ok(Some(WatchEvent::Bookmark(..)) | None) | Err(_) => return Ok(()),
            Ok(Some(WatchEvent::Error(failure))) => return Err(failure),
        }
    }
}
