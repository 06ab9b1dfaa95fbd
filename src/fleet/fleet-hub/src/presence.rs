//! Writes the status of Sites. An idle site causes no write, so a server that stops leaves its sites marked as connected. Those that
//! do not come back are corrected later.

use std::{collections::HashSet, time::Duration};

use fleet::{Report, Site, SiteStatus};
use jiff::{Timestamp, Unit};
use kube::{
    ResourceExt,
    api::{ListParams, Patch, PatchParams},
};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::{Hub, session::Session};

/// The time in which the sites of a stopped server connect again.
const RECONNECT_GRACE: Duration = Duration::from_secs(150);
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
    let channels: Vec<_> = report.channels.iter().map(|it| format!("{}={}", it.channel, it.state)).collect();
    let status = SiteStatus {
        connected: true,
        last_seen: Some(whole_seconds(hub.config.clock.now())),
        server: hub.config.store.id(),
        session: session.id.clone(),
        summary: channels.join(","),
        problems: report.unready.len() + report.warnings.len(),
        report,
    };
    patch(hub, &session.name, json!({"metadata": {"uid": session.uid}, "status": status})).await
}

/// Marks a site as disconnected, unless it has a later session.
pub async fn end(hub: &Hub, session: &Session) {
    let mark = async {
        match hub.api().get_opt(&session.name).await?.filter(|site| site.status.session == session.id) {
            Some(site) => disconnect(hub, &site, hub.config.clock.now()).await,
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
    let mut membership = hub.config.store.membership();
    loop {
        let last_seen = hub.config.clock.now();
        sleep(RECONNECT_GRACE).await;
        membership.mark_unchanged();
        if let Err(error) = sweep(hub, last_seen).await {
            tracing::warn!(%error, "failed to find the disconnected sites; retrying");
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
        let status = json!({"connected": false, "lastSeen": whole_seconds(last_seen)});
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
