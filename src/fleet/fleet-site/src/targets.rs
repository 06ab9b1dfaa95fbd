//! Derives each channel's target from the assignment, the local hold and the nodes, and runs a follower for it.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use api_client::Reflector;
use component_base::Backoff;
use fleet::{
    Channel, LOCAL_HOLD, Removal,
    protocol::{AppSecret, Assignment},
};
use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use k8s_openapi::api::core::v1::{ConfigMap, Node};
use kube::{Api, Client, ResourceExt, runtime::watcher::Config};
use serde_json::json;
use tokio::sync::watch;

use crate::{
    NAMESPACE, Site,
    follower::Follower,
    records::{Inputs, Records, Version},
    templates::short_hash,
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
    /// See [`Version::order`].
    pub order: Option<(String, u64)>,
    /// `None` leaves the values as they are.
    pub inputs: Option<Inputs>,
    pub secrets: Vec<AppSecret>,
    /// See [`fleet::ChannelStatus::values`].
    pub values_revision: String,
    /// Set instead of `digest` if the channel's objects are to be deleted.
    pub removal: Option<Removal>,
}

impl Target {
    /// Returns the target of a channel that has no version.
    pub fn empty(channel: Channel) -> Self {
        Self {
            channel,
            digest: None,
            hold: None,
            retry: String::new(),
            architectures: Vec::new(),
            order: None,
            inputs: None,
            secrets: Vec::new(),
            values_revision: String::new(),
            removal: None,
        }
    }

    /// Returns `None` if the assignment does not have the channel `name`.
    fn of(assignment: &Assignment, name: &str) -> Option<Self> {
        let Some((channel, digest)) = assignment.channels.iter().find(|(channel, _)| channel.name == name) else {
            let removal = assignment.removals.iter().find(|removal| removal.channel.name == name)?.clone();
            let target = Self { retry: removal.id.clone(), ..Self::empty(removal.channel.clone()) };
            return Some(Self { removal: Some(removal), ..target });
        };

        let values = assignment.values.as_ref();
        let secrets = values.and_then(|values| values.secrets.get(name)).cloned().unwrap_or_default();
        let checksums = Vec::from_iter(secrets.iter().map(|secret| &secret.checksum));
        let hash = if secrets.is_empty() { String::new() } else { short_hash(&json!(checksums)) };
        Some(Self {
            digest: digest.clone(),
            retry: assignment.retry.clone(),
            order: assignment.numbers.get(name).map(|number| (channel.tag.clone(), *number)),
            inputs: values.map(|values| Inputs { variables: values.variables.clone(), secrets: hash }),
            secrets,
            values_revision: values.map(|values| values.revision.clone()).unwrap_or_default(),
            ..Self::empty(channel.clone())
        })
    }

    /// After `coracle site resume` or a change of the values, even the applied version is applied again, which undoes edits on site.
    pub fn is_met_by(&self, applied: &Version) -> bool {
        let is_unchanged = self.retry == applied.retry && self.has_inputs(applied.inputs.as_ref());
        self.digest.as_ref() == Some(&applied.digest) && (is_unchanged || self.hold.is_some())
    }

    /// Whether the values are those of an earlier apply. The variables alone do not restart a version that was applied without values.
    pub fn has_inputs(&self, earlier: Option<&Inputs>) -> bool {
        self.inputs.as_ref().is_none_or(|inputs| earlier.map_or(inputs.secrets.is_empty(), |earlier| earlier == inputs))
    }

    /// Whether `version` is a later one of the same tag, as after the hub has been restored from a snapshot.
    pub fn precedes(&self, version: &Version) -> bool {
        let orders = self.order.as_ref().zip(version.order.as_ref());
        self.digest.as_ref() != Some(&version.digest)
            && orders.is_some_and(|(own, other)| own.0 == other.0 && own.1 < other.1)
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
        let followed = assignment.channels.iter().map(|(channel, _)| channel);
        for channel in followed.chain(assignment.removals.iter().map(|removal| &removal.channel)) {
            start(channel.name.clone(), &mut targets, &followers);
        }
        for (name, sender) in &targets {
            let target =
                Target::of(&assignment, name).map(|it| Target { hold, architectures: architectures.clone(), ..it });
            sender.send_if_modified(|current| std::mem::replace(current, target.clone()) != target);
        }
    }
}

async fn read_records(site: &Site) -> Records {
    let on_error = |error| tracing::warn!(%error, "failed to read the records of the site's channels; retrying");
    BACKOFF.retry(|| Records::read(&site.client), on_error).await
}
