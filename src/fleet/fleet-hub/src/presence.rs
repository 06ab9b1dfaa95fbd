//! Writes the status of Sites, and the Events for its changes. An idle site causes no write, so a server that stops leaves its sites
//! marked as connected. The leader corrects that, or else the server when it starts again.

use std::{collections::HashSet, time::Duration};

use fleet::{
    ChannelState, Report, Site, SiteStatus,
    progress::{Progress, SiteState},
};
use jiff::{Timestamp, Unit};
use kube::{
    ResourceExt,
    api::{ListParams, Patch, PatchParams},
};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::{Hub, session::Session};

const RETRY_DELAY: Duration = Duration::from_secs(5);
const PAGE_SIZE: u32 = 250;

/// The IDs of this server's sessions.
#[derive(Default)]
pub struct LiveSessions(Mutex<HashSet<String>>);

impl LiveSessions {
    pub fn insert(&self, id: &str) {
        self.0.lock().insert(id.to_owned());
    }

    pub fn remove(&self, id: &str) {
        self.0.lock().remove(id);
    }
}

/// Stores a report, and marks the site as connected.
pub async fn store(hub: &Hub, session: &Session, report: Report) -> kube::Result<()> {
    let before = session.site();
    let degraded = report.channels.iter().filter(|status| !status.problem.is_empty()).count();
    let status = SiteStatus {
        connected: true,
        last_seen: Some(whole_seconds(hub.config.clock.now())),
        server: hub.config.store.id(),
        session: session.id.clone(),
        instance: session.instance.clone(),
        earlier_instances: session.earlier_instances.clone(),
        conflict: session.has_conflict(),
        summary: String::new(),
        problems: degraded + report.unready.len() + report.warnings.len() + usize::from(session.has_conflict()),
        report,
    };
    let mut site = Site { status, ..Site::clone(&before) };
    site.status.summary = summary(&site);

    patch(hub, &session.name, json!({"metadata": {"uid": session.uid}, "status": site.status})).await?;
    record_events(hub, &before, &site);
    Ok(())
}

/// Leaves out the channels that have been removed.
fn summary(site: &Site) -> String {
    let channels = site.status.report.channels.iter();
    let channels = channels.filter(|it| it.state != ChannelState::Empty || site.spec.channels.contains(&it.channel));
    Vec::from_iter(channels.map(|it| format!("{}={}", it.channel, Progress::reported(site, Some(it)).state))).join(",")
}

fn record_events(hub: &Hub, before: &Site, site: &Site) {
    for status in &site.status.report.channels {
        let old = before.status.report.channels.iter().find(|old| old.channel == status.channel);
        let old = Progress::reported(before, old).last_state;
        let Progress { state, message, .. } = Progress::reported(site, Some(status));

        let message = format!("{}: {message}", status.channel);
        match state {
            _ if state == old => {}
            SiteState::Failed => hub.events.warning(site, "Failed", message),
            SiteState::Degraded => hub.events.warning(site, "Degraded", message),
            SiteState::Current if old.is_unhealthy() => {
                hub.events.normal(site, "Recovered", status.channel.to_string())
            }
            _ => {}
        }
    }
}

/// Marks a site as disconnected, unless it has a later session.
pub async fn end(hub: &Hub, session: &Session) {
    let mark = async {
        match hub.api().get_opt(&session.name).await?.filter(|site| site.status.session == session.id) {
            Some(site) => {
                hub.events.warning(&site, "Offline", "the site has lost its connection");
                disconnect(hub, &site, hub.config.clock.now()).await
            }
            None => Ok(()),
        }
    };
    let mark: kube::Result<()> = mark.await;
    if let Err(error) = mark {
        tracing::warn!(%error, "failed to mark a site as disconnected");
    }
}

/// Marks the sites of stopped servers as disconnected, after this server's start and after each change of the membership.
pub async fn correct(hub: &Hub) {
    // The CRD may not be established yet. The sender is in `hub`, so there is no error.
    let _ = hub.cache.has_sites.subscribe().wait_for(|has_sites| *has_sites).await;
    let mut membership = hub.config.store.membership();
    loop {
        membership.mark_unchanged();
        if let Err(error) = sweep(hub, hub.config.clock.now()).await {
            tracing::warn!(%error, "failed to find the disconnected sites; retrying");
            sleep(RETRY_DELAY).await;
        } else if membership.changed().await.is_err() {
            return;
        }
    }
}

async fn sweep(hub: &Hub, last_seen: Timestamp) -> kube::Result<()> {
    let store = &hub.config.store;
    let members = store.members();
    let is_live = |status: &SiteStatus| {
        if status.server == store.id() {
            hub.sessions.0.lock().contains(&status.session)
        } else {
            members.iter().any(|member| member.id == status.server && !member.silent)
        }
    };

    let mut parameters = ListParams::default().limit(PAGE_SIZE);
    loop {
        let page = hub.api().list(&parameters).await?;
        for site in page.iter().filter(|site| site.status.connected && !is_live(&site.status)) {
            disconnect(hub, site, last_seen).await?;
        }
        parameters.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if parameters.continue_token.is_none() {
            return Ok(());
        }
    }
}

async fn disconnect(hub: &Hub, site: &Site, last_seen: Timestamp) -> kube::Result<()> {
    let mut current = site.clone();
    loop {
        current.status.connected = false;
        let status = json!({"connected": false, "lastSeen": whole_seconds(last_seen), "summary": summary(&current)});
        let change = json!({"metadata": {"resourceVersion": current.resource_version()}, "status": status});
        match patch(hub, &site.name_any(), change).await {
            Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => {}
            result => return result,
        }

        let latest = hub.api().get_opt(&site.name_any()).await?;
        let Some(latest) = latest.filter(|latest| latest.status.session == site.status.session) else { return Ok(()) };
        current = latest;
    }
}

async fn patch(hub: &Hub, name: &str, patch: Value) -> kube::Result<()> {
    hub.api().patch_status(name, &PatchParams::default(), &Patch::Merge(patch)).await.map(drop)
}

fn whole_seconds(time: Timestamp) -> Timestamp {
    time.round(Unit::Second).unwrap_or(time)
}
