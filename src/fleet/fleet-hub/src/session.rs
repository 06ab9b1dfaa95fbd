//! The authenticated part of a site's connection. It ends when the Site is deleted, or names another certificate or session.
//!
//! A new session displaces the old one, which is usually dead. If the old instance returns, it was alive, so two devices have the
//! certificate. They then keep displacing each other, and the conflict lasts until one session has been left alone.

use std::{convert::Infallible, future::pending, sync::Arc, time::Duration};

use axum::body::Body;
use fleet::{Report, Site, protocol::Assignment};
use futures::StreamExt;
use http::StatusCode;
use tokio::{sync::watch, time::sleep};
use tokio_stream::wrappers::WatchStream;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use crate::{Hub, assignment, connection::Rejection, presence};

const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Limits the writes that one site can cause, after a burst of [`REPORT_BURST`].
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
const REPORT_BURST: u32 = 20;
/// Outlasts the longest delay before a displaced device connects again.
const CONFLICT_TIMEOUT: Duration = Duration::from_secs(120);
const EARLIER_INSTANCES_MAX: usize = 8;
const INSTANCE_CHARS_MAX: usize = 16;

pub struct Session {
    pub name: String,
    pub uid: String,
    pub id: String,
    /// Empty for a site of a release that sends none.
    pub instance: String,
    pub earlier_instances: Vec<String>,
    conflict: watch::Sender<bool>,
    site: watch::Receiver<Arc<Site>>,
    assignment: watch::Sender<Assignment>,
    report: watch::Sender<Option<Report>>,
}

impl Session {
    /// Authenticates a site, and returns the stream of its assignments too. The session and `closed` end each other.
    pub async fn start(
        hub: &Arc<Hub>,
        name: &str,
        certificate_digest: &str,
        instance: &str,
        closed: CancellationToken,
    ) -> Result<(Arc<Self>, Body), Rejection> {
        let is_valid_name = name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.'))
            && name.starts_with(|first: char| first.is_ascii_alphanumeric());
        let stored = if is_valid_name { hub.api().get_opt(name).await? } else { None };
        let stored = stored.filter(|site| site.metadata.deletion_timestamp.is_none());
        let Some(stored) = stored.filter(|site| site.spec.certificate_digest == certificate_digest) else {
            tracing::info!(site = name, certificate_digest, "rejected a site that has no Site with its certificate");
            return Err(Rejection(
                StatusCode::UNAUTHORIZED,
                format!("the hub has no Site {name} with this certificate"),
            ));
        };

        let site = hub.cache.subscribe(name).filter(|site| site.borrow().spec.certificate_digest == certificate_digest);
        let site = site.ok_or_else(|| Rejection::unavailable("this server has not seen the Site yet"))?;

        let instance = format!("{instance:.INSTANCE_CHARS_MAX$}");
        let mut earlier_instances = stored.status.earlier_instances;
        let has_returned = !instance.is_empty() && earlier_instances.contains(&instance);
        earlier_instances.insert(0, stored.status.instance);
        earlier_instances.retain(|earlier| *earlier != instance && !earlier.is_empty());
        earlier_instances.truncate(EARLIER_INSTANCES_MAX);
        if has_returned && !stored.status.conflict {
            tracing::warn!(site = name, "several devices connect as one site");
        }

        let predecessors = [stored.status.session, site.borrow().status.session.clone()];
        let session = Arc::new(Self {
            name: name.to_owned(),
            uid: stored.metadata.uid.unwrap_or_default(),
            id: hub.config.entropy.uuid(),
            instance,
            earlier_instances,
            conflict: watch::Sender::new(has_returned || stored.status.conflict),
            site,
            assignment: watch::Sender::default(),
            report: watch::Sender::new(None),
        });

        let lines = WatchStream::from_changes(session.assignment.subscribe())
            .map(|assignment| Ok::<_, Infallible>(format!("{}\n", serde_json::json!(assignment))));
        let run = session.clone().run(hub.clone(), certificate_digest.to_owned(), predecessors, closed);
        hub.config.tasks.isolated().spawn("site-session", run.in_current_span());
        Ok((session, Body::from_stream(lines)))
    }

    pub fn site(&self) -> Arc<Site> {
        self.site.borrow().clone()
    }

    pub fn has_conflict(&self) -> bool {
        *self.conflict.borrow()
    }

    /// Returns the name and the digest of each version that the site has been assigned.
    pub fn versions(&self) -> Vec<(String, String)> {
        let assignment = self.assignment.borrow();
        assignment
            .channels
            .iter()
            .filter_map(|(channel, digest)| Some((channel.name.clone(), digest.clone()?)))
            .collect()
    }

    pub fn set_report(&self, report: Report) {
        self.report.send_replace(Some(report));
    }

    /// `predecessors` are the sessions that the Site may name until this one has reported.
    async fn run(self: Arc<Self>, hub: Arc<Hub>, digest: String, predecessors: [String; 2], closed: CancellationToken) {
        hub.sessions.insert(&self.id);
        let mut site = self.site.clone();
        let mut predecessors = predecessors.as_slice();
        let has_ended = |site: &Arc<Site>| {
            if site.status.session == self.id {
                predecessors = &[];
            }
            let is_displaced = site.status.session != self.id && !predecessors.contains(&site.status.session);
            is_displaced || site.spec.certificate_digest != digest
        };
        tokio::select! {
            // An error means that the Site was deleted.
            _ = site.wait_for(has_ended) => {}
            () = self.send_assignments(&hub) => {}
            () = self.store_reports(&hub) => {}
            () = self.end_conflict() => {}
            () = closed.cancelled() => {}
        }
        closed.cancel();

        hub.sessions.remove(&self.id);
        if !hub.config.tasks.stopping().is_cancelled() {
            Box::pin(presence::end(&hub, &self)).await;
        }
    }

    async fn end_conflict(&self) {
        if self.has_conflict() {
            sleep(CONFLICT_TIMEOUT).await;
            self.conflict.send_replace(false);
            self.report.send_modify(|_| {});
        }
        pending().await
    }

    async fn send_assignments(&self, hub: &Hub) {
        let mut site = self.site.clone();
        let mut rollouts = hub.cache.rollouts.subscribe();
        let mut grants = hub.cache.grants.subscribe();
        let mut conflict = self.conflict.subscribe();
        let mut rotations = hub.config.rotations.clone();
        loop {
            match Box::pin(assignment::of(hub, self)).await {
                Ok(Some(next)) => {
                    self.assignment.send_if_modified(|current| std::mem::replace(current, next.clone()) != next);
                }
                Ok(None) => {}
                Err(error) => {
                    tracing::debug!(%error, "failed to resolve a site's channels; retrying");
                    sleep(RETRY_DELAY).await;
                    continue;
                }
            }

            tokio::select! {
                Ok(()) = site.changed() => {}
                Ok(()) = rollouts.changed() => {}
                Ok(()) = grants.changed() => {}
                Ok(()) = conflict.changed() => {}
                Ok(()) = rotations.changed() => {}
                else => return,
            }
        }
    }

    async fn store_reports(&self, hub: &Hub) {
        let mut site = self.site.clone();
        let mut reports = self.report.subscribe();
        let mut paid_until = tokio::time::Instant::now();
        loop {
            let report = reports.borrow_and_update().clone();
            if let Some(report) = report {
                paid_until = paid_until.max(tokio::time::Instant::now()) + REPORT_INTERVAL;
                if let Err(error) = Box::pin(presence::store(hub, self, report)).await {
                    tracing::debug!(%error, "failed to store a site's report; retrying");
                    sleep(RETRY_DELAY).await;
                    continue;
                }
                sleep(paid_until.duration_since(tokio::time::Instant::now() + REPORT_INTERVAL * REPORT_BURST)).await;
            }

            // Another server may mark the site as disconnected.
            let is_marked = async { while site.changed().await.is_ok() && site.borrow().status.connected {} };
            tokio::select! {
                _ = reports.changed() => {}
                () = is_marked => {}
            }
        }
    }
}
