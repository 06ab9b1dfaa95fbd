//! Clients that send one read, list or write at a time, each to a random server.

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};

use super::{Round, api::Api, api::PREFIX};
use crate::history::{Call, Consistency, Key, Listing, Operation, Outcome, Resource, Revision};

/// Objects in use per resource. There are few, so that clients contend.
const OBJECTS_PER_RESOURCE: usize = 4;
/// An object is retired after this many requests, which keeps its history short enough to check.
const MAX_REQUESTS: usize = 100;
/// An object is also retired after this many indeterminate operations, because each is concurrent with all later ones.
const MAX_INDETERMINATE: usize = 5;
/// How long a client avoids a server after a failure, in milliseconds.
const BACKOFF_MS: std::ops::Range<u64> = 500..3000;
/// Delay between a client's requests, in milliseconds.
const THINK_TIME_MS: std::ops::Range<u64> = 0..24;

/// The pool of objects that the clients currently use.
#[derive(Debug)]
pub struct Objects {
    live: Mutex<Vec<ActiveObject>>,
    names: AtomicU64,
    values: AtomicU64,
}

#[derive(Debug, Clone)]
struct ActiveObject {
    key: Key,
    requests: usize,
    unknown: usize,
    /// The last observed revision, which may be stale.
    at: Option<Revision>,
}

impl Default for Objects {
    fn default() -> Self {
        let objects = Self { live: Mutex::default(), names: AtomicU64::new(1), values: AtomicU64::new(1) };
        for resource in Resource::ALL {
            for _ in 0..OBJECTS_PER_RESOURCE {
                let fresh = objects.fresh(resource);
                objects.with(|live| live.push(fresh));
            }
        }
        objects
    }
}

impl Objects {
    fn with<T>(&self, action: impl FnOnce(&mut Vec<ActiveObject>) -> T) -> T {
        action(&mut self.live.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn fresh(&self, resource: Resource) -> ActiveObject {
        let name = format!("{PREFIX}{}", self.names.fetch_add(1, Ordering::Relaxed));
        ActiveObject { key: Key { resource, name: name.into() }, requests: 0, unknown: 0, at: None }
    }

    fn value(&self) -> u64 {
        self.values.fetch_add(1, Ordering::Relaxed)
    }

    fn choose(&self, random: &mut StdRng) -> (Key, Option<Revision>) {
        self.with(|live| {
            let index = random.random_range(0..live.len());
            live[index].requests += 1;
            let chosen = (live[index].key.clone(), live[index].at);
            if live[index].requests >= MAX_REQUESTS || live[index].unknown >= MAX_INDETERMINATE {
                live[index] = self.fresh(chosen.0.resource);
            }
            chosen
        })
    }

    fn observe(&self, key: &Key, outcome: &Outcome) {
        self.with(|live| {
            let Some(object) = live.iter_mut().find(|object| object.key == *key) else { return };
            match outcome {
                Outcome::Found(_, revision) | Outcome::Written(revision) => object.at = Some(*revision),
                Outcome::Deleted | Outcome::Absent => object.at = None,
                Outcome::Unknown(_) => object.unknown += 1,
                Outcome::Exists | Outcome::Conflict | Outcome::Refused(_) => {}
            }
        });
    }
}

/// Runs one client until the round stops.
pub async fn client(round: Arc<Round>, seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let mut servers: Vec<(Option<Api>, Instant)> = vec![(None, Instant::now()); round.servers];
    let mut stop = round.stop.clone();
    while !*stop.borrow() {
        let now = Instant::now();
        let available: Vec<usize> = (0..round.servers).filter(|server| servers[*server].1 <= now).collect();
        let server = available.choose(&mut random).copied().unwrap_or_else(|| random.random_range(0..round.servers));
        let api = servers[server].0.get_or_insert_with(|| round.api(server)).clone();
        if !step(&round, &api, server, &mut random).await {
            // Drop the client too, because its connection may be dead.
            servers[server] = (None, Instant::now() + Duration::from_millis(random.random_range(BACKOFF_MS)));
        }
        let think = Duration::from_millis(random.random_range(THINK_TIME_MS));
        // Wait for the think time, or until `stop`.
        let _ = tokio::time::timeout(think, stop.wait_for(|stop| *stop)).await;
    }
}

/// Sends one random request. Returns whether the server handled it.
async fn step(round: &Round, api: &Api, server: usize, random: &mut StdRng) -> bool {
    let dice = random.random_range(0..100);
    if dice < 12 {
        let resource = if random.random_bool(0.5) { Resource::ConfigMaps } else { Resource::Leases };
        let known = round.known.load(Ordering::Relaxed);
        let consistency = match dice {
            0..6 => Consistency::Latest,
            6..9 => Consistency::Exactly(known.saturating_sub(random.random_range(0..300)).max(round.start)),
            9..11 => Consistency::NotOlder(known.saturating_sub(random.random_range(0..100)).max(round.start)),
            _ => Consistency::NotOlder(0),
        };
        return list(round, api, server, resource, consistency, false).await;
    }

    let (key, at) = round.objects.choose(random);
    let call = match (dice, at) {
        (12..35, _) => Call::Get,
        (35..50, _) | (50..80, None) => Call::Create(round.objects.value()),
        (50..80, at) => Call::Update(round.objects.value(), at),
        // Leases do not allow unconditional updates.
        (80..84, _) if key.resource == Resource::ConfigMaps => Call::Update(round.objects.value(), None),
        (80..90, _) => Call::Patch(round.objects.value()),
        (90..96, at) => Call::Delete(at),
        _ => Call::Delete(None),
    };

    let called = round.recorder.now();
    let outcome = api.call(&key, &call).await;
    let returned = round.recorder.now();
    if let Outcome::Found(_, revision) | Outcome::Written(revision) = outcome {
        round.known.fetch_max(revision, Ordering::Relaxed);
    }

    round.objects.observe(&key, &outcome);
    let handled = !matches!(outcome, Outcome::Unknown(_) | Outcome::Refused(_));
    round.recorder.operation(Operation { server, key, call, called, returned, outcome });
    handled
}

/// Lists and records the result. Returns whether the server handled the request. A rejected list, such as one at a
/// compacted revision, is not recorded.
pub async fn list(
    round: &Round,
    api: &Api,
    server: usize,
    resource: Resource,
    consistency: Consistency,
    last: bool,
) -> bool {
    let called = round.recorder.now();
    let response = api.list(resource, consistency).await;
    let returned = round.recorder.now();
    match response {
        Ok((revision, items)) => {
            round.recorder.listing(Listing { server, resource, consistency, called, returned, revision, items, last });
            true
        }
        Err(super::api::Failure::Status(code, _)) => code == 410,
        Err(super::api::Failure::Transport(_)) => false,
    }
}
