//! The Sites, as their sessions need them. A change wakes only the session of its own site.

use std::collections::HashMap;

use api_client::{ObjectKey, Reflector};
use fleet::{Site, SiteSpec};
use kube::{Api, runtime::watcher::Config};
use parking_lot::Mutex;
use tokio::sync::watch;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    pub spec: SiteSpec,
    pub is_connected: bool,
}

#[derive(Default)]
pub struct Sites(Mutex<HashMap<ObjectKey, watch::Sender<Entry>>>);

impl Sites {
    /// Follows a Site. The channel closes when that is deleted.
    pub fn subscribe(&self, name: &str) -> Option<watch::Receiver<Entry>> {
        self.0.lock().get(&ObjectKey::new("", name)).map(watch::Sender::subscribe)
    }

    pub async fn follow(&self, api: Api<Site>) {
        let mut sites = Reflector::new(api, Config::default(), |site| {
            let entry = Entry { spec: site.spec.clone(), is_connected: site.status.connected };
            site.metadata.deletion_timestamp.is_none().then_some(entry)
        });

        while let Some(delta) = sites.next().await {
            let mut senders = self.0.lock();
            for (key, entry) in delta.into_changes(|| senders.keys().cloned().collect()) {
                match (entry, senders.get(&key)) {
                    (Some(entry), Some(sender)) => {
                        sender.send_if_modified(|current| std::mem::replace(current, entry.clone()) != entry);
                    }
                    (Some(entry), None) => {
                        senders.insert(key, watch::Sender::new(entry));
                    }
                    (None, _) => {
                        senders.remove(&key);
                    }
                }
            }
        }
    }
}
