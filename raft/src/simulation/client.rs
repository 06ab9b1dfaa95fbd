//! Simulated clients. Each sends one request at a time to a random server and records the response.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use parking_lot::Mutex;
use rand::{RngExt, rngs::StdRng, seq::IndexedRandom};
use storage::{Compare, CompareOp, KeyRange, Op, RangeRequest, RangeResponse, Store, StoreError, Txn, TxnResponse};

use super::host::{Host, Slot};
use crate::RaftStore;

/// A client request.
#[derive(Debug, Clone)]
pub(super) enum Request {
    /// A transaction. It includes a comparison that always holds and identifies the call; see [`tag`].
    Txn(Txn),
    Range(RangeRequest),
    Grant {
        id: i64,
        ttl: u64,
    },
    KeepAlive {
        id: i64,
    },
    Revoke {
        id: i64,
    },
    Compact {
        revision: u64,
    },
}

/// A successful response.
#[derive(Debug, Clone)]
pub(super) enum Response {
    Txn(TxnResponse),
    Range(RangeResponse),
    /// The lease's TTL, counted from the call.
    Alive(Duration),
    Done,
}

/// One operation in the history.
#[derive(Debug)]
pub(super) struct Call {
    pub(super) number: u64,
    pub(super) request: Request,
    /// The invocation time in milliseconds.
    pub(super) invoked: u64,
    /// The return time and the result, if the call returned.
    pub(super) returned: Option<(u64, Result<Response, StoreError>)>,
}

/// A client with at most one call in flight.
#[derive(Default)]
pub(super) struct Client {
    pending: Option<PendingCall>,
    /// The client is idle until this time.
    next: u64,
}

struct PendingCall {
    /// The call's index in the history.
    call: usize,
    host: usize,
    incarnation: u64,
    slot: Slot<Response>,
    /// The client's deadline.
    deadline: u64,
}

/// Knowledge shared by all clients. It comes only from responses.
#[derive(Default)]
pub(super) struct ClientKnowledge {
    /// The highest revision seen.
    pub(super) revision: u64,
    pub(super) leases: Vec<i64>,
    /// The keys and mod revisions of the latest range response.
    pub(super) versions: Vec<(Bytes, u64)>,
}

const KEYS: [&str; 7] = ["a", "b", "c/1", "c/2", "c/3", "d", "e"];
/// The client timeout in milliseconds.
const TIMEOUT_MS: u64 = 12_000;

impl Client {
    /// Collects the pending response, if any, and sends the next request when it is due.
    pub(super) fn step(
        &mut self,
        now: u64,
        send_requests: bool,
        hosts: &[Host],
        random: &mut StdRng,
        calls: &mut Vec<Call>,
        known: &mut ClientKnowledge,
    ) {
        if let Some(pending) = &self.pending {
            let response = pending.slot.lock().take();
            let server_lost =
                hosts[pending.host].incarnation != pending.incarnation || !hosts[pending.host].is_running();
            if let Some(response) = response {
                let call = &mut calls[pending.call];
                known.learn(&call.request, &response);
                call.returned = Some((now, response));
            } else if !server_lost && now < pending.deadline {
                return;
            }

            self.pending = None;
            self.next = now + random.random_range(0..40);
        }

        if !send_requests || now < self.next {
            return;
        }

        let serving: Vec<&Host> = hosts.iter().filter(|host| host.is_running()).collect();
        let Some(host) = serving.choose(random) else { return };
        let number = calls.len() as u64 + 1;
        let request = known.request(number, random);
        let slot: Slot<Response> = Arc::default();
        let result_slot = slot.clone();
        let to_send = request.clone();
        let sent = host.spawn(|store| async move {
            let result = execute(&store, to_send).await;
            *result_slot.lock() = Some(result);
        });
        if !sent {
            return;
        }

        calls.push(Call { number, request, invoked: now, returned: None });
        let call = calls.len() - 1;
        let deadline = now + TIMEOUT_MS;
        self.pending = Some(PendingCall { call, host: host.index, incarnation: host.incarnation, slot, deadline });
    }

    pub(super) fn is_idle(&self) -> bool {
        self.pending.is_none()
    }
}

async fn execute(store: &RaftStore, request: Request) -> Result<Response, StoreError> {
    Ok(match request {
        Request::Txn(txn) => Response::Txn(store.txn(txn).await?),
        Request::Range(range) => Response::Range(store.range(range).await?),
        Request::Grant { id, ttl } => {
            store.lease_grant_with_id(id, Duration::from_secs(ttl)).await?;
            Response::Done
        }
        Request::KeepAlive { id } => Response::Alive(store.lease_keep_alive(id).await?),
        Request::Revoke { id } => {
            store.lease_revoke(id).await?;
            Response::Done
        }
        Request::Compact { revision } => {
            store.compact(revision).await?;
            Response::Done
        }
    })
}

/// Returns a comparison that always holds and identifies a transaction in the log as call `number`.
pub(super) fn tag(number: u64) -> Compare {
    Compare::ModRevision { key: format!("call/{number}").into(), op: CompareOp::Equal, value: 0 }
}

/// Returns the call number in a transaction's tag.
pub(super) fn number_of(txn: &Txn) -> Option<u64> {
    let key = txn.compare.last()?.key();
    std::str::from_utf8(key).ok()?.strip_prefix("call/")?.parse().ok()
}

impl ClientKnowledge {
    fn learn(&mut self, request: &Request, response: &Result<Response, StoreError>) {
        match (request, response) {
            (_, Ok(Response::Txn(response))) => self.revision = self.revision.max(response.revision),
            (_, Ok(Response::Range(response))) => {
                self.revision = self.revision.max(response.revision);
                self.versions = response.kvs.iter().map(|kv| (kv.key.clone(), kv.mod_revision)).collect();
            }
            (Request::Grant { id, .. }, Ok(_)) => self.leases.push(*id),
            (Request::Revoke { id }, Ok(_)) => self.leases.retain(|lease| lease != id),
            _ => {}
        }
    }

    fn request(&self, number: u64, random: &mut StdRng) -> Request {
        let key = || Bytes::from_static(KEYS[0].as_bytes());
        let any = KEYS.choose(random).map_or_else(key, |key| Bytes::from_static(key.as_bytes()));
        let lease = self.leases.choose(random).copied();
        let put = |key: Bytes, lease: i64| Op::Put { key, value: format!("value of {number}").into(), lease };
        let txn = |mut compare: Vec<Compare>, success: Vec<Op>, failure: Vec<Op>| {
            compare.push(tag(number));
            Request::Txn(Txn { compare, success, failure })
        };

        let read = |range: KeyRange| RangeRequest::new(range);
        match random.random_range(0..100) {
            0..25 => txn(vec![], vec![put(any, 0)], vec![]),
            25..40 => {
                let (key, value) = self.versions.choose(random).cloned().unwrap_or((any, 0));
                let unchanged = Compare::ModRevision { key: key.clone(), op: CompareOp::Equal, value };
                txn(vec![unchanged], vec![put(key.clone(), 0)], vec![Op::Range(read(KeyRange::key(key)))])
            }
            40..48 => txn(vec![], vec![Op::DeleteRange { range: KeyRange::key(any) }], vec![]),
            48..50 => txn(vec![], vec![Op::DeleteRange { range: KeyRange::prefix("c/") }], vec![]),
            50..55 => txn(vec![], vec![put("c/1".into(), 0), put("c/2".into(), 0)], vec![]),
            55..68 => Request::Range(read(KeyRange::all())),
            68..78 => Request::Range(read(KeyRange::key(any))),
            78..83 => {
                let revision = self.revision.saturating_sub(random.random_range(0..20)).max(1);
                Request::Range(RangeRequest { revision: Some(revision), ..read(KeyRange::prefix("c/")) })
            }
            83..87 => Request::Grant { id: i64::try_from(number).unwrap_or(1), ttl: random.random_range(1..4) },
            87..92 => match lease {
                Some(lease) => txn(vec![], vec![put(any, lease)], vec![]),
                None => Request::Range(read(KeyRange::prefix("c/"))),
            },
            92..96 => match lease {
                Some(id) => Request::KeepAlive { id },
                None => Request::Range(read(KeyRange::all())),
            },
            96..98 => match lease {
                Some(id) => Request::Revoke { id },
                None => Request::Range(read(KeyRange::key(any))),
            },
            _ => Request::Compact { revision: self.revision.saturating_sub(random.random_range(0..30)).max(1) },
        }
    }
}

/// A client watch that resumes on another server whenever it ends.
pub(super) struct Watcher {
    pub(super) range: KeyRange,
    /// The received events. A new segment starts after each compaction error.
    pub(super) segments: Vec<Segment>,
    running: Option<(usize, u64, Arc<Mutex<WatchBuffer>>)>,
}

/// A gapless run of watch events.
#[derive(Default)]
pub(super) struct Segment {
    /// The start revision.
    pub(super) start: u64,
    pub(super) batches: Vec<storage::WatchBatch>,
}

#[derive(Default)]
struct WatchBuffer {
    batches: Vec<storage::WatchBatch>,
    ended: Option<Result<(), StoreError>>,
}

impl Watcher {
    pub(super) fn new(range: KeyRange) -> Self {
        Self { range, segments: vec![Segment { start: 1, batches: Vec::new() }], running: None }
    }

    /// Returns the revision at which to resume.
    fn next(&self) -> u64 {
        let segment = self.segments.last().expect("there is always a segment");
        segment.batches.iter().map(|batch| batch.revision + 1).max().unwrap_or(segment.start).max(segment.start)
    }

    /// Collects the received batches, and resumes on a random server if the watch has ended.
    pub(super) fn step(&mut self, hosts: &[Host], random: &mut StdRng, known: &ClientKnowledge) -> Result<(), String> {
        if let Some((host, incarnation, buffer)) = &self.running {
            let server_lost = hosts[*host].incarnation != *incarnation || !hosts[*host].is_running();
            let (batches, ended) = {
                let mut buffer = buffer.lock();
                (std::mem::take(&mut buffer.batches), buffer.ended.take())
            };
            self.segments.last_mut().expect("there is always a segment").batches.extend(batches);

            match ended {
                Some(Err(StoreError::Compacted { compacted, .. })) => {
                    if self.next() >= compacted {
                        return Err(format!("watch from {} failed with compacted revision {compacted}", self.next()));
                    }
                    let start = known.revision.max(compacted) + 1;
                    self.segments.push(Segment { start, batches: Vec::new() });
                }
                Some(Err(error)) => return Err(format!("watch failed: {error}")),
                Some(Ok(())) => {}
                None if server_lost => {}
                // Occasionally switch servers for no reason.
                None if random.random_range(0..2000) == 0 => {}
                None => return Ok(()),
            }

            self.running = None;
        }

        let serving: Vec<&Host> = hosts.iter().filter(|host| host.is_serving()).collect();
        let Some(host) = serving.choose(random) else { return Ok(()) };
        let buffer: Arc<Mutex<WatchBuffer>> = Arc::default();
        let request = storage::WatchRequest { range: self.range.clone(), start_revision: Some(self.next()) };
        let to = buffer.clone();
        host.spawn(|store| async move {
            use futures::StreamExt;
            let mut watch = match store.watch(request) {
                Ok(watch) => watch,
                // The watcher moves on to another server.
                Err(StoreError::Unavailable(_)) if store.local.service.hung_disk().is_some() => {
                    to.lock().ended = Some(Ok(()));
                    return;
                }
                Err(error) => {
                    to.lock().ended = Some(Err(error));
                    return;
                }
            };

            loop {
                match watch.next().await {
                    Some(Ok(batch)) => to.lock().batches.push(batch),
                    Some(Err(error)) => {
                        to.lock().ended = Some(Err(error));
                        return;
                    }
                    None => {
                        to.lock().ended = Some(Ok(()));
                        return;
                    }
                }
            }
        });

        self.running = Some((host.index, host.incarnation, buffer));
        Ok(())
    }
}
