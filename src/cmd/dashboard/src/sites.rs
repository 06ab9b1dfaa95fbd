//! The Sites view's summary of a hub: each channel's rollout, and the state of each site, as `coracle channel status` has them.

use std::{collections::BTreeMap, sync::Arc};

use api_client::{Delta, ObjectKey, Reflector};
use fleet::{
    Channel, Rollout, Site,
    progress::{self, Progress},
    rollout::Status,
};
use futures::{Stream, StreamExt, stream};
use kube::{Api, Client, ResourceExt, runtime::watcher::Config};
use serde_json::{Value, json};

/// The changes that one summary covers, so that it keeps up with a large fleet.
const BATCH_MAX: usize = 10_000;

enum Change {
    Site(Delta<Arc<Site>>),
    Rollout(Delta<Arc<Rollout>>),
}

/// Yields a summary once both kinds have been listed, and after each batch of changes.
pub fn watch(client: &Client) -> impl Stream<Item = Value> + use<> {
    let sites = Reflector::objects(Api::all(client.clone()), Config::default()).into_stream().map(Change::Site);
    let rollouts = Reflector::objects(Api::all(client.clone()), Config::default()).into_stream().map(Change::Rollout);

    let mut listed_sites = None;
    let mut listed_rollouts = None;
    stream::select(sites, rollouts).ready_chunks(BATCH_MAX).filter_map(move |changes| {
        for change in changes {
            match change {
                Change::Site(delta) => delta.apply_to(listed_sites.get_or_insert_default()),
                Change::Rollout(delta) => delta.apply_to(listed_rollouts.get_or_insert_default()),
            };
        }
        std::future::ready(
            listed_sites.as_ref().zip(listed_rollouts.as_ref()).map(|(sites, rollouts)| summarize(sites, rollouts)),
        )
    })
}

fn summarize(sites: &BTreeMap<ObjectKey, Arc<Site>>, rollouts: &BTreeMap<ObjectKey, Arc<Rollout>>) -> Value {
    let statuses = BTreeMap::from_iter(rollouts.values().map(|rollout| (&rollout.channel, &rollout.status)));
    let no_rollout = Status::default();
    let status_of = |channel: &Channel| statuses.get(channel).copied().unwrap_or(&no_rollout);

    let mut followers = BTreeMap::<&Channel, Vec<Progress>>::new();
    let mut rows = Vec::new();
    for site in sites.values() {
        let labels = Vec::from_iter(site.labels().iter().map(|(key, value)| format!("{key}={value}"))).join(" ");
        let row = |channel: String, progress: &Progress| {
            json!({"name": progress.name, "channel": channel, "state": progress.state, "message": progress.message,
                "connected": progress.connected, "lastSeen": progress.last_seen, "labels": labels})
        };

        if site.spec.channels.is_empty() {
            rows.push(row(String::new(), &Progress::without_channel(site)));
        }
        for channel in &site.spec.channels {
            let progress = Progress::in_rollout(site, channel, status_of(channel));
            rows.push(row(channel.to_string(), &progress));
            followers.entry(channel).or_default().push(progress);
        }
    }

    let channels = followers.iter().map(|(channel, sites)| {
        let Status { phase, message, wave, waves, .. } = status_of(channel);
        json!({"channel": channel, "digest": status_of(channel).digest(), "phase": phase, "message": message, "wave": wave,
            "waves": waves, "counts": Vec::from_iter(progress::count(sites))})
    });
    json!({"channels": Vec::from_iter(channels), "sites": rows})
}
