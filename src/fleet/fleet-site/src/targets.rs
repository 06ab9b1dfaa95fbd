//! Derives each channel's target from the assignment, the local hold and the nodes, and runs a follower for it.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use api_client::Reflector;
use component_base::Backoff;
use fleet::{Channel, LOCAL_HOLD};
use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use k8s_openapi::api::core::v1::{ConfigMap, Node};
use kube::{Api, Client, ResourceExt, runtime::watcher::Config};
use tokio::sync::watch;

use crate::{
    NAMESPACE, Site,
    follower::Follower,
    records::{Records, Version},
};

const ARCHITECTURE_LABEL: &str = "kubernetes.io/arch";
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(30));

/// The desired state of one channel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    pub channel: Channel,
    pub digest: Option<String>,
    /// The reason that the site must keep its version.
    pub hold: Option<&'static str>,
    pub retry: String,
    pub architectures: Vec<String>,
}

impl Target {
    /// After `coracle site resume`, even the applied version is applied again, which undoes edits on site.
    pub fn is_met_by(&self, applied: &Version) -> bool {
        self.digest.as_ref() == Some(&applied.digest) && (self.retry == applied.retry || self.hold.is_some())
    }
}

pub async fn follow(site: &Site, hub: Client) {
    let records = read_records(site).await;
    let followers = FuturesUnordered::new();
    let mut targets = BTreeMap::new();
    let start = |name: String, targets: &mut BTreeMap<_, _>, followers: &FuturesUnordered<_>| {
        targets.entry(name).or_insert_with_key(|name: &String| {
            let (sender, receiver) = watch::channel(None);
            followers.push(Follower::new(site, &records, hub.clone(), name.clone(), receiver).run().boxed());
            sender
        });
    };
    // These finish an interrupted apply, also without the hub.
    for name in records.names().await {
        start(name, &mut targets, &followers);
    }

    let selector = Config::default().fields(&format!("metadata.name={LOCAL_HOLD}"));
    let mut hold_changes =
        Reflector::new(Api::<ConfigMap>::namespaced(site.client.clone(), NAMESPACE), selector, |_| Some(()));
    let mut node_changes = Reflector::new(Api::<Node>::all(site.client.clone()), Config::default(), |node| {
        node.labels().get(ARCHITECTURE_LABEL).cloned()
    });
    let mut assignments = site.assignment.subscribe();
    let mut followers = followers;
    let mut holds = None;
    let mut nodes = None;
    loop {
        tokio::select! {
            Some(delta) = hold_changes.next() => delta.apply_to(holds.get_or_insert_default()),
            Some(delta) = node_changes.next() => delta.apply_to(nodes.get_or_insert_default()),
            Ok(()) = assignments.changed() => true,
            Some(()) = followers.next() => true,
        };
        let (Some(holds), Some(nodes)) = (&holds, &nodes) else { continue };
        let own = apimachinery::architecture().to_owned();
        let architectures = Vec::from_iter(BTreeSet::from_iter(nodes.values().cloned().chain([own])));
        site.update_report(|report| report.architectures.clone_from(&architectures));

        let Some(assignment) = assignments.borrow_and_update().clone() else { continue };
        let hold = (!holds.is_empty()).then_some("held on site").or(assignment.hold.then_some("held by the hub"));
        for (channel, _) in &assignment.channels {
            start(channel.name.clone(), &mut targets, &followers);
        }
        for (name, sender) in &targets {
            let assigned = assignment.channels.iter().find(|(channel, _)| channel.name == *name).cloned();
            let target = assigned.map(|(channel, digest)| Target {
                channel,
                digest,
                hold,
                retry: assignment.retry.clone(),
                architectures: architectures.clone(),
            });
            sender.send_if_modified(|current| std::mem::replace(current, target.clone()) != target);
        }
    }
}

async fn read_records(site: &Site) -> Records {
    let on_error = |error| tracing::warn!(%error, "failed to read the records of the site's channels; retrying");
    BACKOFF.retry(|| Records::read(&site.client), on_error).await
}
