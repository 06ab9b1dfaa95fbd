//! The workload: clients that read and write with preconditions, informers, and watches from arbitrary revisions.

pub mod api;
pub mod leases;
pub mod retrying;
pub mod watchers;
pub mod writers;

use std::{
    sync::{Arc, atomic::AtomicU64},
    time::{Duration, Instant},
};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::{sync::watch, task::JoinSet};

use crate::{
    cluster::Cluster,
    history::{Call, Consistency, Half, History, Key, Operation, Outcome, Recorder, Resource, Revision, Value},
};
use api::Api;
use watchers::Informer;
use writers::Objects;

/// The number of clients that read and write.
const CLIENTS: usize = 9;
/// Timeout for each final phase: the writes, the lists, and the informers catching up.
const FINAL_TIMEOUT: Duration = Duration::from_secs(60);
/// Retry limit and delay for the final requests. A server rechecks a full disk only periodically, and a busy host may
/// need another election first.
const MAX_RETRIES: u64 = 10;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The state that a round's clients share. Each round has its own namespace.
pub struct Round {
    cluster: Arc<Cluster>,
    namespace: Arc<str>,
    servers: usize,
    start: Revision,
    objects: Objects,
    /// The highest revision that any client has observed.
    known: AtomicU64,
    recorder: Arc<Recorder>,
    /// Set when the clients should stop writing.
    stop: watch::Receiver<bool>,
    /// The revision that every informer must reach, set after the final writes.
    end: watch::Receiver<Option<Revision>>,
    given_up: watch::Receiver<bool>,
}

/// The running workload of a round.
pub struct Traffic {
    round: Arc<Round>,
    stop: watch::Sender<bool>,
    end: watch::Sender<Option<Revision>>,
    give_up: watch::Sender<bool>,
    clients: JoinSet<()>,
    /// Tasks that can report a violation: informers and lease holders.
    informers: JoinSet<Result<(), String>>,
}

impl Round {
    fn api(&self, server: usize) -> Api {
        Api::new(self.cluster.client(server), self.namespace.clone())
    }

    async fn given_up(&self) {
        // The sender is not dropped before it sets the flag.
        let _ = self.given_up.clone().wait_for(|given_up| *given_up).await;
    }
}

impl Traffic {
    /// Starts the workload in a new namespace. All `servers` must be ready.
    ///
    /// # Errors
    /// Fails if the namespace cannot be created or listed, or already has workload objects.
    pub async fn start(cluster: Arc<Cluster>, servers: usize, namespace: &str, seed: u64) -> Result<Self, String> {
        let namespace: Arc<str> = namespace.into();
        let api = Api::new(cluster.client(0), namespace.clone());
        let failed = |verb: &str, failure| format!("failed to {verb} namespace {namespace}: {failure:?}");
        api.create_namespace().await.map_err(|failure| failed("create", failure))?;
        let (start, items) =
            api.list(Resource::ConfigMaps, Consistency::Latest).await.map_err(|failure| failed("list", failure))?;
        if !items.is_empty() {
            return Err(format!("namespace {namespace} is already in use"));
        }

        let (stop, stopping) = watch::channel(false);
        let (end, ending) = watch::channel(None);
        let (give_up, given_up) = watch::channel(false);
        let round = Arc::new(Round {
            cluster,
            namespace: namespace.clone(),
            servers,
            start,
            objects: Objects::default(),
            known: AtomicU64::new(start),
            recorder: Arc::new(Recorder::new(start)),
            stop: stopping,
            end: ending,
            given_up,
        });

        let mut random = StdRng::seed_from_u64(seed);
        let mut clients = JoinSet::new();
        let mut informers = JoinSet::new();
        for _ in 0..CLIENTS {
            clients.spawn(writers::client(round.clone(), random.random()));
        }

        for resource in Resource::ALL {
            clients.spawn(watchers::watch_randomly(round.clone(), resource, random.random()));
            for server in (0..servers).map(Some).chain([None, None]) {
                informers.spawn(watchers::run_informer(
                    round.clone(),
                    Informer { server, resource, half: None },
                    random.random(),
                ));
            }

            for (server, half) in [(0, Half::Even), (servers - 1, Half::Odd)] {
                let informer = Informer { server: Some(server), resource, half: Some(half) };
                informers.spawn(watchers::run_informer(round.clone(), informer, random.random()));
            }
        }

        for keeps_alive in [true, false] {
            informers.spawn(leases::hold(round.clone(), keeps_alive, random.random()));
        }
        Ok(Self { round, stop, end, give_up, clients, informers })
    }

    /// The round's recorder, in which the nemesis records its faults.
    pub fn recorder(&self) -> &Arc<Recorder> {
        &self.round.recorder
    }

    /// Ends the round after all faults have healed: makes the final writes, lists from every server, and waits for the
    /// informers to catch up. The last two steps are skipped if the writes fail.
    ///
    /// Returns the history and the violations found on the way.
    pub async fn end(mut self) -> (History, Vec<String>) {
        let mut violations = Vec::new();
        self.stop.send_replace(true);
        while self.clients.join_next().await.is_some() {}

        match self.final_writes().await {
            Ok(last) => {
                violations.extend(self.final_lists().await);
                self.end.send_replace(Some(last));
            }
            Err(cause) => {
                violations.push(cause);
                self.give_up.send_replace(true);
            }
        }

        let give_up = &self.give_up;
        let informers = &mut self.informers;
        let informers_done = async move {
            let mut errors = Vec::new();
            while let Some(result) = informers.join_next().await {
                errors.extend(result.map_err(|error| error.to_string()).and_then(|result| result).err());
            }
            errors
        };
        tokio::pin!(informers_done);

        violations.extend(match tokio::time::timeout(FINAL_TIMEOUT, &mut informers_done).await {
            Ok(errors) => errors,
            Err(_) => {
                give_up.send_replace(true);
                informers_done.await
            }
        });

        let api = self.round.api(0);
        // A leftover namespace does not affect later rounds.
        let _ = api.delete_namespace().await;
        (self.round.recorder.take(), violations)
    }

    /// Writes one object per resource and half, so that every informer gets an event. Returns the lowest of their
    /// revisions.
    async fn final_writes(&self) -> Result<Revision, String> {
        let mut first = None;
        let started = Instant::now();
        for (server, value) in [(1, u64::MAX - 1), (2, u64::MAX)] {
            for (index, resource) in (0..).zip(Resource::ALL) {
                let mut tries = 0;
                let revision = loop {
                    // The values stay unique, and subtracting even numbers preserves the half.
                    match self.write(server % self.round.servers, resource, value - 2 * index - 4 * tries).await {
                        Ok(revision) => break revision,
                        Err(cause) if tries == MAX_RETRIES || started.elapsed() > FINAL_TIMEOUT => return Err(cause),
                        Err(_) => tries += 1,
                    }
                    tokio::time::sleep(RETRY_DELAY).await;
                };
                first.get_or_insert(revision);
            }
        }

        first.ok_or_else(|| "nothing was written".to_owned())
    }

    /// Lists each resource from each server, and returns the failures.
    async fn final_lists(&self) -> Vec<String> {
        let mut violations = Vec::new();
        let started = Instant::now();
        for server in 0..self.round.servers {
            let api = self.round.api(server);
            for resource in Resource::ALL {
                let mut tries = 0..MAX_RETRIES;
                while !writers::list(&self.round, &api, server, resource, Consistency::Latest, true).await {
                    if tries.next().is_none() || started.elapsed() > FINAL_TIMEOUT {
                        violations.push(format!("s{} failed to list {resource:?} after all faults healed", server + 1));
                        break;
                    }
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }

        violations
    }

    /// Creates an object with `value` and records the operation.
    async fn write(&self, server: usize, resource: Resource, value: Value) -> Result<Revision, String> {
        let key = Key { resource, name: format!("{}last-{value}", api::PREFIX).into() };
        let call = Call::Create(value);
        let called = self.round.recorder.now();
        let outcome = self.round.api(server).call(&key, &call).await;
        let returned = self.round.recorder.now();
        let written = if let Outcome::Written(revision) = outcome { Some(revision) } else { None };
        let error = format!("s{} failed the final write: {outcome:?}", server + 1);
        self.round.recorder.operation(Operation { server, key, call, called, returned, outcome });
        written.ok_or(error)
    }
}
