//! The leader admits a write only if a quorum has disk space for it; see [`super::budget`].
//!
//! A minority with a low disk therefore rejects nothing. If the leader is part of that minority, it hands the leadership
//! over, because the cluster would stall when its disk fills up.

use std::{collections::BTreeMap, time::Duration};

use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use openraft::async_runtime::watch::WatchReceiver;
use serde::{Deserialize, Serialize};
use storage::{AdmissionError, Demand, StoreError};
use tokio::time::{Instant, timeout};

use super::{
    budget::SpaceReport,
    cleanup,
    compare::{DigestRequest, REQUEST_TIMEOUT},
};
use crate::{
    Member, PeerError, RaftStore, RejectReason,
    network::{Channel, Response, json, kind},
};

/// For this long, a survey also admits small writes. They then cost no round trip.
const SURVEY_TTL: Duration = Duration::from_millis(100);
/// A write is small if it needs at most the surveyed space divided by this.
const SMALL_WRITE_DIVISOR: u64 = 16;
/// How long the leader waits for a peer's cleanup.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);

/// A request for a member's [`SpaceReport`].
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct SpaceRequest {
    /// Whether the member frees its garbage first.
    clean_up: bool,
    /// Whether that is worth any effort, because even a deletion would be rejected.
    is_urgent: bool,
}

/// The reports of the voters that have responded.
struct Survey {
    voters: Vec<Member>,
    demand: Demand,
    reports: BTreeMap<u64, SpaceReport>,
}

impl Survey {
    fn usable(&self, report: &SpaceReport) -> u64 {
        if self.demand.may_overdraw { report.with_overdraft } else { report.spare }
    }

    fn has_space(&self, id: u64) -> bool {
        self.reports.get(&id).is_some_and(|report| self.usable(report) >= self.demand.bytes)
    }

    fn quorum(&self) -> usize {
        self.voters.len() / 2 + 1
    }

    fn has_quorum(&self) -> bool {
        self.voters.iter().filter(|voter| self.has_space(voter.id)).count() >= self.quorum()
    }

    /// Returns the spare space that every member of some quorum has.
    fn quorum_spare(&self) -> u64 {
        let mut spare: Vec<u64> = self.reports.values().map(|report| report.spare).collect();
        spare.sort_unstable();
        spare.into_iter().nth_back(self.quorum() - 1).unwrap_or(0)
    }

    /// Returns the voters that have reported too little space.
    fn lacking(&self) -> Vec<Member> {
        let is_lacking = |voter: &&Member| self.reports.contains_key(&voter.id) && !self.has_space(voter.id);
        self.voters.iter().filter(is_lacking).cloned().collect()
    }

    fn rejection(&self) -> AdmissionError {
        let describe = |member: &Member| {
            let server = format!("server {} ({})", member.id, member.server.name);
            let report = &self.reports[&member.id];
            match (report.available >> 20, self.usable(report) >> 20) {
                (0, _) => format!("the disk of {server} is full"),
                (free, usable) => format!("{server} has {free} MiB free, of which it may use {usable}"),
            }
        };

        let lacking: Vec<String> = self.lacking().iter().map(describe).collect();
        if lacking.is_empty() {
            return StoreError::Unavailable("no quorum has reported its disk space".to_owned()).into();
        }
        let needed = self.demand.bytes.div_ceil(1 << 20);
        AdmissionError::NoSpace(format!("the write needs {needed} MiB, but {}", lacking.join(", and ")))
    }
}

impl RaftStore {
    /// Checks that a quorum has space for a write that this member is about to propose as the leader. Garbage is freed first
    /// if necessary. A store without a [budget](crate::GuardOptions::disk_budget) admits everything.
    ///
    /// # Errors
    /// Fails if no quorum has the space or responds, or if this member has transferred the leadership because it has none.
    pub fn admit(&self, demand: Demand) -> BoxFuture<'_, Result<(), AdmissionError>> {
        self.admit_unboxed(demand).boxed()
    }

    async fn admit_unboxed(&self, demand: Demand) -> Result<(), AdmissionError> {
        let Some(budget) = &self.local.budget else { return Ok(()) };
        let is_surveyed = budget
            .last_survey
            .lock()
            .is_some_and(|(spare, at)| at.elapsed() < SURVEY_TTL && demand.bytes <= spare / SMALL_WRITE_DIVISOR);
        if (is_surveyed || self.is_sole_voter()) && demand.bytes <= self.spare_space() {
            return Ok(());
        }

        let mut survey = self.survey_space(demand).await?;
        if !survey.has_quorum() && !survey.lacking().is_empty() {
            cleanup::compact_history(self, self.keyspace.revision()).await;
            let lacking = survey.lacking();
            let request = SpaceRequest { clean_up: true, is_urgent: demand.may_overdraw };
            self.collect_reports(&mut survey, &lacking, request).await;
        }

        *budget.last_survey.lock() = Some((survey.quorum_spare(), Instant::now()));
        if !survey.has_quorum() {
            return Err(survey.rejection());
        }
        if !survey.has_space(self.id()) && self.hand_over(&survey).await {
            let message = format!("server {} has given up the leadership, because its disk is low", self.id());
            tracing::warn!("{message}");
            return Err(StoreError::Unavailable(message).into());
        }
        Ok(())
    }

    /// Returns the IDs of the voters that lack `bytes` of spare space, unless a quorum has them.
    ///
    /// # Errors
    /// Fails if the store is shutting down.
    pub fn voters_without_space(&self, bytes: u64) -> BoxFuture<'_, Result<Vec<u64>, StoreError>> {
        let list = move |survey: Survey| {
            if survey.has_quorum() { Vec::new() } else { survey.lacking().iter().map(|member| member.id).collect() }
        };
        self.survey_space(Demand { bytes, may_overdraw: false }).map(move |survey| survey.map(list)).boxed()
    }

    /// Measures this member's disk, and then those of its peers until a quorum has space.
    async fn survey_space(&self, demand: Demand) -> Result<Survey, StoreError> {
        let voters: Vec<Member> = self.members().into_iter().filter(|member| member.voter).collect();
        let (own, peers): (Vec<Member>, Vec<Member>) = voters.iter().cloned().partition(|voter| voter.id == self.id());
        let mut survey = Survey { voters, demand, reports: BTreeMap::new() };
        if !own.is_empty() {
            survey.reports.insert(self.id(), self.measure_space().await?);
        }

        self.collect_reports(&mut survey, &peers, SpaceRequest::default()).await;
        Ok(survey)
    }

    async fn collect_reports(&self, survey: &mut Survey, members: &[Member], request: SpaceRequest) {
        let mut pending = FuturesUnordered::new();
        for member in members {
            pending.push(async move { (member.id, self.request_report(member, request).await) });
        }

        while !survey.has_quorum()
            && let Some((id, report)) = pending.next().await
        {
            survey.reports.extend(report.map(|report| (id, report)));
        }
    }

    /// Returns `None` if the member is unreachable or corrupt.
    async fn request_report(&self, member: &Member, request: SpaceRequest) -> Option<SpaceReport> {
        if member.id == self.id() {
            return self.report_space(request).await.ok();
        }

        let call = async {
            let connection = match self.peers.get(member.id, &member.server).connection(Channel::Control).await {
                Ok(connection) => connection,
                Err(error) => {
                    let is_full = matches!(*error, PeerError::Rejected { reason: RejectReason::DiskFull, .. });
                    return is_full.then(SpaceReport::default);
                }
            };
            match connection.call(kind::DIGEST, json(&DigestRequest::space(request))).await.ok()? {
                Response::Done(body) => serde_json::from_slice(&body).ok(),
                _ => None,
            }
        };
        timeout(if request.clean_up { CLEANUP_TIMEOUT } else { REQUEST_TIMEOUT }, call).await.ok().flatten()
    }

    async fn report_space(&self, request: SpaceRequest) -> Result<SpaceReport, StoreError> {
        if request.clean_up {
            // The leader has just compacted the history.
            self.read_barrier().await?;
            self.free_garbage(if request.is_urgent { 0 } else { self.worthwhile_garbage() }).await?;
        }
        self.measure_space().await
    }

    /// Handles a peer's request for this member's report.
    pub(super) async fn respond_to_space_request(&self, request: SpaceRequest) -> Response {
        if self.local.service.is_disk_full() {
            return Response::json(&SpaceReport::default());
        }
        if let Some(reason) = self.local.service.out_of_service() {
            return Response::Unavailable(reason.to_string());
        }

        match self.report_space(request).await {
            Ok(report) => Response::json(&report),
            Err(error) => Response::Unavailable(error.to_string()),
        }
    }

    /// Transfers the leadership to the member with space that has the longest log. Returns whether it is gone.
    async fn hand_over(&self, survey: &Survey) -> bool {
        let progress = self.raft.data_metrics().borrow_watched().replication.clone().unwrap_or_default();
        let candidates = survey.reports.keys().copied().filter(|id| survey.has_space(*id));
        if let Some(successor) = candidates.max_by_key(|id| progress.get(id).copied().flatten())
            && self.is_leader()
            && let Err(response) = self.transfer_to(successor).await
        {
            tracing::warn!(?response, successor, "failed to transfer leadership");
        }
        !self.is_leader()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Server;

    const MIB: u64 = 1 << 20;

    /// Returns a survey for 10 MiB. Each voter has a spare space in MiB, and 5 MiB more with the overdraft, or is unreachable.
    fn survey(spare: &[Option<u64>], may_overdraw: bool) -> Survey {
        let member = |id| Member {
            id,
            server: Server { name: format!("s{id}"), ..Server::default() },
            voter: true,
            leader: false,
            corrupt: false,
            disk_full: false,
            silent: false,
        };
        let report = |spare| SpaceReport {
            available: (spare + 20) * MIB,
            spare: spare * MIB,
            with_overdraft: (spare + 5) * MIB,
        };
        Survey {
            voters: (1..=spare.len() as u64).map(member).collect(),
            demand: Demand { bytes: 10 * MIB, may_overdraw },
            reports: (1..).zip(spare).filter_map(|(id, spare)| Some((id, report((*spare)?)))).collect(),
        }
    }

    #[test]
    fn write_needs_space_on_a_quorum() {
        let cases: [(&[Option<u64>], bool, u64); 7] = [
            (&[Some(10)], true, 10),
            (&[Some(9)], false, 9),
            (&[Some(50), Some(9)], false, 9),
            (&[Some(0), Some(20), Some(30)], true, 20),
            (&[Some(50), Some(0), Some(7)], false, 7),
            (&[Some(50), None, Some(40)], true, 40),
            (&[Some(50), None, None], false, 0),
        ];
        for (spare, has_quorum, quorum_spare) in cases {
            let survey = survey(spare, false);
            assert_eq!((survey.has_quorum(), survey.quorum_spare() / MIB), (has_quorum, quorum_spare), "{spare:?}");
        }
        assert!(survey(&[Some(50), Some(0), Some(7)], true).has_quorum());
    }

    #[test]
    fn rejection_names_only_the_servers_that_lack_space() {
        let AdmissionError::NoSpace(cause) = survey(&[Some(50), None, Some(3)], false).rejection() else { panic!() };
        assert_eq!(cause, "the write needs 10 MiB, but server 3 (s3) has 23 MiB free, of which it may use 3");
        assert!(matches!(survey(&[Some(50), None, None], false).rejection(), AdmissionError::Store(_)));
    }
}
