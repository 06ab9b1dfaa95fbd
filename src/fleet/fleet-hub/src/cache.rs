//! The Sites, Rollouts and grants, on every server. The change of a Site wakes only its own session.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use api_client::{ObjectKey, Reflector};
use fleet::{
    Channel, Rollout, Site,
    grants::{self, Grant, Grants},
};
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, Client, runtime::watcher::Config};
use parking_lot::Mutex;
use tokio::sync::watch;

/// The Rollouts by their channels.
pub type Rollouts = HashMap<Channel, Arc<Rollout>>;

#[derive(Default)]
pub struct Cache {
    sites: Mutex<HashMap<ObjectKey, watch::Sender<Arc<Site>>>>,
    /// Signals the change of any Site. It is `false` until they have been listed.
    pub has_sites: watch::Sender<bool>,
    /// `None` until they have been listed.
    pub rollouts: watch::Sender<Option<Arc<Rollouts>>>,
    /// `None` until they have been listed, because a site deletes the values that it no longer gets.
    pub grants: watch::Sender<Option<Arc<Grants>>>,
}

impl Cache {
    /// Follows a Site. The channel closes when that is deleted.
    pub fn subscribe(&self, name: &str) -> Option<watch::Receiver<Arc<Site>>> {
        self.sites.lock().get(&ObjectKey::new("", name)).map(watch::Sender::subscribe)
    }

    /// Returns the sites that follow each channel.
    pub fn followers(&self) -> BTreeMap<Channel, Vec<Arc<Site>>> {
        let mut followers = BTreeMap::<_, Vec<_>>::new();
        for site in self.sites() {
            for channel in &site.spec.channels {
                followers.entry(channel.clone()).or_default().push(site.clone());
            }
        }
        followers
    }

    pub fn sites(&self) -> Vec<Arc<Site>> {
        self.sites.lock().values().map(|site| site.borrow().clone()).collect()
    }

    pub async fn follow(&self, client: &Client) {
        tokio::join!(self.follow_sites(client), self.follow_rollouts(client), self.follow_grants(client));
    }

    async fn follow_sites(&self, client: &Client) {
        let api = Api::<Site>::all(client.clone());
        let mut sites =
            Reflector::new(api, Config::default(), |site| site.metadata.deletion_timestamp.is_none().then_some(site));

        while let Some(delta) = sites.next().await {
            let mut senders = self.sites.lock();
            for (key, site) in delta.into_changes(|| senders.keys().cloned().collect()) {
                match (site, senders.get(&key)) {
                    (Some(site), Some(sender)) => {
                        sender.send_replace(site);
                    }
                    (Some(site), None) => {
                        senders.insert(key, watch::Sender::new(site));
                    }
                    (None, _) => {
                        senders.remove(&key);
                    }
                }
            }
            self.has_sites.send_replace(true);
        }
    }

    async fn follow_rollouts(&self, client: &Client) {
        let mut changes = Reflector::objects(Api::<Rollout>::all(client.clone()), Config::default());
        let mut store = BTreeMap::new();
        while let Some(delta) = changes.next().await {
            delta.apply_to(&mut store);
            let rollouts = store.values().map(|rollout: &Arc<Rollout>| (rollout.channel.clone(), rollout.clone()));
            self.rollouts.send_replace(Some(Arc::new(rollouts.collect())));
        }
    }

    async fn follow_grants(&self, client: &Client) {
        let api = Api::<Secret>::namespaced(client.clone(), grants::NAMESPACE);
        let mut changes = Reflector::new(api, Config::default(), |secret| Grant::from_secret(&secret));
        let mut store = BTreeMap::new();
        while let Some(delta) = changes.next().await {
            if delta.apply_to(&mut store) {
                self.grants.send_replace(Some(Arc::new(store.values().cloned().collect())));
            }
        }
    }
}
