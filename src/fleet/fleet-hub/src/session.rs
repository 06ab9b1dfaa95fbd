//! The authenticated part of a site's connection. It ends when the Site is deleted or names another certificate.

use std::{convert::Infallible, sync::Arc, time::Duration};

use axum::body::Body;
use fleet::{Channel, Report, protocol::Assignment};
use futures::StreamExt;
use http::StatusCode;
use tokio::{sync::watch, time::sleep};
use tokio_stream::wrappers::WatchStream;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use crate::{Hub, connection::Rejection, presence, sites::Entry};

const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Limits the writes that one site can cause, after a burst of [`REPORT_BURST`].
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
const REPORT_BURST: u32 = 20;

pub struct Session {
    pub name: String,
    pub uid: String,
    pub id: String,
    site: watch::Receiver<Entry>,
    report: watch::Sender<Option<Report>>,
}

impl Session {
    /// Authenticates a site, and returns the stream of its assignments too. The session and `closed` end each other.
    pub async fn start(
        hub: &Arc<Hub>,
        name: &str,
        certificate_digest: &str,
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

        hub.start();
        let site = hub.sites.subscribe(name).filter(|site| site.borrow().spec.certificate_digest == certificate_digest);
        let session = Arc::new(Self {
            name: name.to_owned(),
            uid: stored.metadata.uid.unwrap_or_default(),
            id: hub.config.entropy.uuid(),
            site: site.ok_or_else(|| Rejection::unavailable("this server has not seen the Site yet"))?,
            report: watch::Sender::new(None),
        });

        let (assignments, receiver) = watch::channel(Assignment::default());
        let run = session.clone().run(hub.clone(), certificate_digest.to_owned(), assignments, closed);
        hub.config.tasks.isolated().spawn("site-session", run.in_current_span());
        let lines = WatchStream::from_changes(receiver)
            .map(|assignment| Ok::<_, Infallible>(format!("{}\n", serde_json::json!(assignment))));
        Ok((session, Body::from_stream(lines)))
    }

    pub fn channels(&self) -> Vec<Channel> {
        self.site.borrow().spec.channels.clone()
    }

    pub fn set_report(&self, report: Report) {
        self.report.send_replace(Some(report));
    }

    async fn run(
        self: Arc<Self>,
        hub: Arc<Hub>,
        digest: String,
        assignments: watch::Sender<Assignment>,
        closed: CancellationToken,
    ) {
        hub.sessions.insert(&self.id);
        let mut site = self.site.clone();
        tokio::select! {
            // An error means that the Site was deleted.
            _ = site.wait_for(|site| site.spec.certificate_digest != digest) => {}
            () = self.send_assignments(&hub, &assignments) => {}
            () = self.store_reports(&hub) => {}
            () = closed.cancelled() => {}
        }
        closed.cancel();

        hub.sessions.remove(&self.id);
        if !hub.config.tasks.stopping().is_cancelled() {
            Box::pin(presence::end(&hub, &self)).await;
        }
    }

    async fn send_assignments(&self, hub: &Hub, assignments: &watch::Sender<Assignment>) {
        let mut site = self.site.clone();
        let mut versions = hub.versions.subscribe();
        let mut rotations = hub.config.rotations.clone();
        loop {
            match Box::pin(self.assignment(hub)).await {
                Ok(next) => {
                    assignments.send_if_modified(|current| std::mem::replace(current, next.clone()) != next);
                }
                Err(error) => {
                    tracing::debug!(%error, "failed to resolve a site's channels; retrying");
                    sleep(RETRY_DELAY).await;
                    continue;
                }
            }

            tokio::select! {
                Ok(()) = site.changed() => {}
                Ok(()) = versions.changed() => {}
                Ok(()) = rotations.changed() => {}
                else => return,
            }
        }
    }

    async fn assignment(&self, hub: &Hub) -> Result<Assignment, oci::Error> {
        let spec = self.site.borrow().spec.clone();
        let mut channels = Vec::new();
        for channel in spec.channels {
            let digest = hub.versions.digest(&channel).await?;
            channels.push((channel, digest));
        }
        Ok(Assignment { channels, hold: spec.hold, retry: spec.retry, cas: (hub.config.cas)() })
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

            // Another server, or an earlier session, may mark the site as disconnected.
            let is_marked = async { while site.changed().await.is_ok() && site.borrow().is_connected {} };
            tokio::select! {
                _ = reports.changed() => {}
                () = is_marked => {}
            }
        }
    }
}
