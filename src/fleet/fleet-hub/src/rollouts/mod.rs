//! Keeps the Rollout of each channel current. It runs on the leader, and each write is conditional on the version that it read.
//!
//! Sessions take their versions from the Rollouts and never from the tags, so a moved tag reaches no site before its first wave does.

mod planner;
#[cfg(test)]
mod tests;

use std::{collections::HashMap, sync::Arc, time::Duration};

use fleet::{
    Channel, Rollout, Site,
    artifact::Artifact,
    plan::Request,
    rollout::{Phase, Status},
};
use futures::future::OptionFuture;
use kube::{
    Api,
    api::{ApiResource, DynamicObject, ObjectMeta, PostParams},
};
use serde_json::json;
use tokio::time::{Instant, sleep};
use tower::BoxError;

use self::planner::{Planner, Published};
use crate::{Hub, versions::unless_broken};

const RETRY_DELAY: Duration = Duration::from_secs(1);
/// A pass reads every site, so the pause after it grows with their number.
const PAUSE_PER_SITE: Duration = Duration::from_micros(50);

/// A Rollout as it was last read or written.
struct Tracked {
    metadata: ObjectMeta,
    planner: Planner,
}

pub async fn run(hub: &Hub) {
    let mut leadership = hub.config.store.leadership();
    // An error means that the store is closed.
    while let Ok(term) = leadership.wait_for(Option::is_some).await.map(|term| *term) {
        tokio::select! {
            () = Box::pin(lead(hub)) => {}
            _ = leadership.wait_for(|now| *now != term) => {}
        }
    }
}

async fn lead(hub: &Hub) {
    let mut sites = hub.cache.has_sites.subscribe();
    let mut rollouts = hub.cache.rollouts.subscribe();
    let mut registry = hub.versions.subscribe();
    // Without its sites, a channel would seem small enough for a single wave. The senders are in `hub`, so there is no error.
    let _ = sites.wait_for(|has_sites| *has_sites).await;
    let _ = rollouts.wait_for(Option::is_some).await;

    let mut tracked = HashMap::<Channel, Tracked>::new();
    let mut has_registry_changed = false;
    loop {
        let stored = rollouts.borrow_and_update().clone().unwrap_or_default();
        sites.mark_unchanged();
        let mut channels = hub.cache.followers();
        for channel in stored.keys() {
            channels.entry(channel.clone()).or_default();
        }
        // A deleted Rollout is created again.
        tracked.retain(|channel, _| stored.contains_key(channel));

        let mut delay = None;
        for (channel, followers) in &channels {
            let next = match reconcile(hub, channel, followers, tracked.remove(channel), has_registry_changed).await {
                Ok((rollout, next)) => {
                    tracked.insert(channel.clone(), rollout);
                    next
                }
                Err(error) => {
                    tracing::warn!(%channel, %error, "failed to update a rollout; retrying");
                    Some(RETRY_DELAY)
                }
            };
            delay = delay.into_iter().chain(next).min();
        }

        let count = channels.values().map(Vec::len).sum::<usize>();
        sleep(PAUSE_PER_SITE.saturating_mul(count.try_into().unwrap_or(u32::MAX))).await;
        has_registry_changed = tokio::select! {
            biased;
            _ = registry.changed() => true,
            _ = sites.changed() => false,
            _ = rollouts.changed() => false,
            Some(()) = OptionFuture::from(delay.map(sleep)) => false,
        };
    }
}

/// Also returns the time after which the Rollout may change by itself.
async fn reconcile(
    hub: &Hub,
    channel: &Channel,
    sites: &[Arc<Site>],
    tracked: Option<Tracked>,
    has_registry_changed: bool,
) -> Result<(Tracked, Option<Duration>), BoxError> {
    let must_read_tag = has_registry_changed || tracked.is_none();
    let Tracked { mut metadata, mut planner } = match tracked {
        Some(tracked) => tracked,
        None => read(hub, channel).await?,
    };
    let before = planner.status.clone();

    let now = hub.config.clock.now();
    if must_read_tag {
        let (published, request) = read_tag(hub, channel).await?;
        planner.observe(published, request, sites, now);
    }
    let delay = planner.advance(sites, now, Instant::now());

    if planner.status != before || metadata.uid.is_none() {
        let rollout =
            write(hub, Rollout { metadata, channel: channel.clone(), status: planner.status.clone() }).await?;
        record_event(hub, &before, &rollout);
        metadata = rollout.metadata;
    }
    Ok((Tracked { metadata, planner }, delay))
}

async fn read(hub: &Hub, channel: &Channel) -> kube::Result<Tracked> {
    let name = channel.object_name();
    let (metadata, status) = match Api::<Rollout>::all(hub.client.clone()).get_opt(&name).await? {
        Some(rollout) => (rollout.metadata, rollout.status),
        None => (ObjectMeta { name: Some(name), ..ObjectMeta::default() }, Status::default()),
    };
    Ok(Tracked { metadata, planner: Planner::new(channel.clone(), status) })
}

/// A publisher writes the request before the tag, so this reads it after the tag.
async fn read_tag(hub: &Hub, channel: &Channel) -> Result<(Option<Published>, Option<Request>), BoxError> {
    let repository = oci::Client::new(api_client::service(&hub.client)).repository(&channel.name);
    // One broken channel must not keep a site from its others.
    let Some(manifest) = unless_broken(repository.find(&channel.tag).await)?.flatten() else { return Ok((None, None)) };

    let published = Published {
        digest: manifest.digest.to_string(),
        content: Artifact::content_digest(&manifest).unwrap_or(manifest.digest).to_string(),
        publisher: hub.config.registry.publisher(&channel.name, manifest.digest).await?,
    };
    Ok((Some(published), unless_broken(Request::read(&repository, &channel.tag).await)?.flatten()))
}

async fn write(hub: &Hub, mut rollout: Rollout) -> kube::Result<Rollout> {
    let resource = ApiResource::erase::<Rollout>(&());
    let name = rollout.channel.object_name();
    let mut object =
        DynamicObject::new(&name, &resource).data(json!({"channel": rollout.channel, "status": rollout.status}));
    object.metadata = rollout.metadata;

    let api = Api::<DynamicObject>::all_with(hub.client.clone(), &resource);
    let written = match object.metadata.uid {
        Some(_) => api.replace(&name, &PostParams::default(), &object).await?,
        None => api.create(&PostParams::default(), &object).await?,
    };
    rollout.metadata = ObjectMeta { managed_fields: None, ..written.metadata };
    Ok(rollout)
}

fn record_event(hub: &Hub, before: &Status, rollout: &Rollout) {
    let Status { version, phase, message, wave, waves, .. } = &rollout.status;
    let Some(digest) = rollout.status.digest() else { return };
    let subject = format!("{}@{digest}", rollout.channel);

    match phase {
        _ if (version, phase, wave) == (&before.version, &before.phase, &before.wave) => {}
        Phase::Halted => hub.events.warning(rollout, "Halted", format!("{subject}: {message}")),
        Phase::Failed => hub.events.warning(rollout, "Failed", format!("{subject}: {message}")),
        Phase::Complete => hub.events.normal(rollout, "Complete", subject),
        _ if *wave > 0 && (version, wave) != (&before.version, &before.wave) => {
            hub.events.normal(rollout, "WaveStarted", format!("{subject}: wave {wave} of {waves}"));
        }
        _ => {}
    }
}
