//! Corruption check: compares this member's digest with its peers', at startup and then periodically if the log has
//! advanced.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::future::join_all;
use serde::{Deserialize, Serialize};
use storage::{Alarm, AlarmKind, Store, keyspace::Digest};
use tokio::time::{sleep, timeout};

use super::{
    GuardOptions,
    admission::SpaceRequest,
    full_disk::DiskMode,
    verdict::{Verdict, judge},
};
use crate::{
    Member, RaftStore,
    network::{Channel, Response, json, kind},
};

/// Timeout of a digest request. The peer may first have to apply the requested entry.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the peer waits for that entry to be applied.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before an inconclusive comparison is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Number of comparisons after which a split without a majority raises the cluster-wide alarm.
const ROUNDS: u32 = 4;
/// Number of quick retries before falling back to the regular interval.
const FAST_RETRIES: u32 = 20;

/// A request for a peer's digests.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct DigestRequest {
    /// The log indexes to return digests for. An empty list only checks that the peer is in service and not about to
    /// leave it.
    indexes: Vec<u64>,
    /// Whether the peer appears to have diverged and should run its own comparison.
    #[serde(rename = "doubted")]
    suspect: bool,
    /// If set, this is a survey by a member whose disk is or was full; see [`super::full_disk`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    disk: Option<DiskMode>,
    /// If set, this is a request for the peer's disk space; see [`super::admission`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    space: Option<SpaceRequest>,
}

impl DigestRequest {
    pub(super) fn disk_survey(mode: DiskMode) -> Self {
        Self { indexes: Vec::new(), suspect: false, disk: Some(mode), space: None }
    }

    pub(super) fn space(request: SpaceRequest) -> Self {
        Self { indexes: Vec::new(), suspect: false, disk: None, space: Some(request) }
    }
}

/// The digests in request order; `None` for an index that the peer has no digest for.
type DigestResponse = Vec<Option<Digest>>;

/// Runs comparisons until the store closes.
pub(super) async fn run(store: RaftStore, guard: GuardOptions) {
    let local = store.local.clone();
    let mut applied = local.digests.last();
    let mut members = store.membership();
    let mut service = local.service.changes();
    let mut alarms = store.keyspace.alarm_changes();
    // Compare immediately at startup, and whenever a peer reports that this member has diverged.
    let mut fast_retries = FAST_RETRIES;

    // The log index up to which the replicas are known to match.
    let mut verified_index = None;
    loop {
        let index = *applied.borrow_and_update();
        let alone = members.borrow_and_update().len() < 2;
        let out_of_service = service.borrow_and_update().is_some();
        let has_alarms = !alarms.borrow_and_update().is_empty();
        if alone && has_alarms {
            // A single member is its own majority.
            disarm_resolved(&store, &BTreeSet::from([store.id()])).await;
        }

        if alone || out_of_service || verified_index == Some(index) {
            tokio::select! {
                changed = applied.changed(), if !alone || has_alarms => if changed.is_err() { return },
                _ = alarms.changed() => {}
                changed = members.changed() => if changed.is_err() { return },
                _ = service.changed() => {}
                () = local.compare_now.notified() => {
                    fast_retries = FAST_RETRIES;
                    verified_index = None;
                }
                () = local.closing.cancelled() => return,
            }
            continue;
        }

        if fast_retries == 0 {
            tokio::select! {
                () = sleep(guard.compare_interval) => {}
                () = local.compare_now.notified() => {}
                () = local.closing.cancelled() => return,
            }
        }

        let index = *applied.borrow();
        if compare_until_conclusive(&store).await {
            fast_retries = 0;
            verified_index = Some(index);
        } else if fast_retries > 0 {
            fast_retries -= 1;
            tokio::select! {
                () = sleep(RETRY_DELAY) => {}
                () = local.closing.cancelled() => return,
            }
        }
    }
}

/// Compares with all peers, repeating while the result is in doubt. Returns whether it is conclusive.
async fn compare_until_conclusive(store: &RaftStore) -> bool {
    for attempt in 0..ROUNDS {
        let comparison = compare(store).await;
        store.local.stats.record_comparison();

        match comparison.verdict {
            Verdict::Consistent { diverged } if diverged.is_empty() => {
                return disarm_resolved(store, &comparison.matching).await;
            }
            Verdict::Consistent { diverged } => {
                // Those members run their own comparison, and leave service if it confirms this.
                if attempt == 0 {
                    tracing::error!(servers = ?diverged, "replicas diverge from the majority");
                }
            }
            Verdict::Diverged { majority } if attempt > 0 => {
                let own = comparison.own.map_or_else(|| "unknown".to_owned(), |own| own.to_string());
                store.leave_service(&format!("local digest is {own}, but the majority has {majority}")).await;
                return true;
            }
            Verdict::NoMajority if attempt + 1 == ROUNDS => return raise_cluster_alarm(store).await,
            Verdict::Diverged { .. } | Verdict::NoMajority => {}
            Verdict::Inconclusive => return false,
        }

        sleep(RETRY_DELAY).await;
    }

    false
}

/// The result of one comparison with all peers.
struct Comparison {
    verdict: Verdict,
    own: Option<Digest>,
    /// The members whose digest equals the local one.
    matching: BTreeSet<u64>,
}

async fn compare(store: &RaftStore) -> Comparison {
    let own = store.id();
    let members = store.members();
    let indexes = store.local.digests.to_compare();
    let voters: BTreeSet<u64> = members.iter().filter(|member| member.voter).map(|member| member.id).collect();
    let others = members.iter().filter(|member| member.id != own);
    let pending = others.map(|member| async { (member.id, request_digests(store, member, &indexes, false).await) });
    let responses: Vec<(u64, DigestResponse)> =
        join_all(pending).await.into_iter().filter_map(|(id, responses)| Some((id, responses?))).collect();
    let mut last = Comparison { verdict: Verdict::Inconclusive, own: None, matching: BTreeSet::new() };
    for (at, index) in indexes.iter().enumerate() {
        let Some(own_digest) = store.trusted_digest(*index) else { continue };
        let mut digests: BTreeMap<u64, Digest> =
            responses.iter().filter_map(|(id, responses)| Some((*id, (*responses.get(at)?)?))).collect();
        digests.insert(own, own_digest);
        let verdict = judge(own, &voters, &digests);
        let matching = digests.iter().filter(|(_, digest)| **digest == own_digest).map(|(id, _)| *id).collect();
        last = Comparison { verdict, own: Some(own_digest), matching };
        if last.verdict != Verdict::Inconclusive {
            break;
        }
    }

    if let Verdict::Consistent { diverged } = &last.verdict {
        for member in members.iter().filter(|member| diverged.contains(&member.id)) {
            // This only notifies the peer; its digest is already known.
            let _ = request_digests(store, member, &indexes, true).await;
        }
    }
    last
}

/// Counts the `members` that are in service.
pub(super) async fn count_in_service(store: &RaftStore, members: &[&Member]) -> usize {
    join_all(members.iter().map(|member| request_digests(store, member, &[], false)))
        .await
        .into_iter()
        .flatten()
        .count()
}

/// Requests digests from a peer. Returns `None` on any failure or timeout.
async fn request_digests(store: &RaftStore, member: &Member, indexes: &[u64], suspect: bool) -> Option<DigestResponse> {
    let request = DigestRequest { indexes: indexes.to_vec(), suspect, disk: None, space: None };
    let pending = async {
        let connection = store.peers.get(member.id, &member.server).connection(Channel::Control).await.ok()?;
        match connection.call(kind::DIGEST, json(&request)).await.ok()? {
            Response::Done(body) => serde_json::from_slice(&body).ok(),
            _ => None,
        }
    };
    timeout(REQUEST_TIMEOUT, pending).await.ok().flatten()
}

/// Raises the cluster-wide `CORRUPT` alarm, which blocks all writes, if this member is the leader.
async fn raise_cluster_alarm(store: &RaftStore) -> bool {
    if store.keyspace.is_alarmed(Alarm::CLUSTER_CORRUPT) || !store.is_leader() {
        return true;
    }
    tracing::error!(
        "the store's replicas diverge and none has a majority: writes are blocked. Remove the corrupt server, or clear \
        the alarm with `coracle alarm disarm`"
    );
    update_alarm(store, Alarm::CLUSTER_CORRUPT, true).await
}

/// Called when a majority agrees: the leader disarms the `CORRUPT` alarms that no longer apply. Returns whether none is
/// left.
async fn disarm_resolved(store: &RaftStore, matching: &BTreeSet<u64>) -> bool {
    if !store.is_leader() {
        return true;
    }

    let mut all = true;
    let members: BTreeMap<u64, bool> = store.members().into_iter().map(|member| (member.id, member.voter)).collect();
    for alarm in store.keyspace.replicated_alarms() {
        let resolved = match alarm {
            // `quota` handles these, and `stale_alarms` handles the alarms of removed members.
            Alarm { kind: AlarmKind::NoSpace, .. } => continue,
            // A member with a corrupt disk reports no digest. With a single member, only an operator can disarm this
            // alarm.
            Alarm::CLUSTER_CORRUPT => {
                members.len() > 1 && members.iter().all(|(id, votes)| !votes || matching.contains(id))
            }
            Alarm { member, .. } if !members.contains_key(&member) => continue,
            Alarm { kind: AlarmKind::Corrupt, member } => matching.contains(&member),
        };
        all &= resolved && update_alarm(store, alarm, false).await;
    }

    all
}

/// Raises or disarms an alarm, and returns whether that succeeded.
pub(super) async fn update_alarm(store: &RaftStore, alarm: Alarm, raised: bool) -> bool {
    let done = store.set_alarm(alarm, raised).await;
    match done {
        Ok(()) => tracing::warn!(%alarm, raised, "updated alarm"),
        Err(ref error) => tracing::warn!(%alarm, raised, %error, "failed to update alarm"),
    }
    done.is_ok()
}

impl RaftStore {
    /// Handles a digest request from member `from`.
    pub(crate) async fn digests_for_peer(&self, from: u64, request: DigestRequest) -> Response {
        if let Some(mode) = request.disk {
            return self.respond_to_disk_survey(from, mode);
        }
        if let Some(request) = request.space {
            return self.respond_to_space_request(request).await;
        }
        if let Some(reason) = self.local.service.out_of_service() {
            return Response::Unavailable(reason.to_string());
        }
        if request.indexes.is_empty() && !self.local.leaving.is_empty() {
            return Response::Unavailable("this server is about to leave service".to_owned());
        }

        if request.suspect {
            self.local.compare_now.notify_one();
            self.local.stats.request_scrub();
        }

        let digests = &self.local.digests;
        if let Some(index) = request.indexes.iter().max() {
            let mut last = digests.last();
            // On timeout, the digest is reported as unknown.
            let _ = timeout(APPLY_TIMEOUT, last.wait_for(|last| last >= index)).await;
        }

        let responses: DigestResponse = request.indexes.iter().map(|index| self.trusted_digest(*index)).collect();
        Response::json(&responses)
    }

    /// Returns the local digest at a log index, if it is cached and trustworthy. Under the cluster-wide `CORRUPT`
    /// alarm, that requires a successful scrub since startup.
    fn trusted_digest(&self, index: u64) -> Option<Digest> {
        let unverified = self.local.stats.scrubs() == 0 && self.keyspace.is_alarmed(Alarm::CLUSTER_CORRUPT);
        self.local.digests.get(index).filter(|_| !unverified)
    }
}
