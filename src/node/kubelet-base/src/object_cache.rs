//! A watch-based cache of the ConfigMaps, Secrets and PVCs that this node's Pods reference.
//!
//! A kubelet may read only objects that its Pods reference, so it cannot use one informer for all of them. Each object
//! has its own watch, which its Pods share and which ends with the last of them. A change wakes those Pods.

use std::{
    collections::HashMap,
    fmt::Debug,
    sync::{Arc, Weak},
};

use api_client::{Delta, Reflector};
use k8s_openapi::NamespaceResourceScope;
use kube::{Api, Client, Resource, runtime::watcher};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use crate::{objects::Lookup, retry::WATCH_BACKOFF};

/// A callback that is invoked when an object changes.
pub type Wake = Arc<dyn Fn() + Send + Sync>;

/// The watched objects of one kind.
pub struct ObjectCache<K> {
    client: Client,
    entries: Arc<Mutex<HashMap<Key, Weak<Entry<K>>>>>,
}

type Key = (String, String);

struct Entry<K> {
    state: watch::Sender<Option<Lookup<K>>>,
    subscribers: Mutex<HashMap<usize, Wake>>,
    /// The watch task, aborted when the entry is dropped.
    watch_task: Mutex<Option<tokio::task::AbortHandle>>,
}

impl<K> Drop for Entry<K> {
    fn drop(&mut self) {
        if let Some(watch_task) = self.watch_task.get_mut().take() {
            watch_task.abort();
        }
    }
}

/// A Pod's subscription to one object, cancelled on drop.
pub struct Subscription<K> {
    entry: Arc<Entry<K>>,
    id: usize,
}

impl<K> Drop for Subscription<K> {
    fn drop(&mut self) {
        let mut subscribers = self.entry.subscribers.lock();
        subscribers.remove(&self.id);
        crate::shrink_if_sparse(&mut subscribers);
    }
}

impl<K> Subscription<K> {
    /// Returns the object's state, waiting for the first result of the watch.
    pub async fn get(&self) -> Lookup<K> {
        let mut state = self.entry.state.subscribe();
        match state.wait_for(Option::is_some).await {
            Ok(known) => known.clone().unwrap_or(Lookup::Absent),
            // Unreachable: `self` holds the entry, which owns the sender.
            Err(_closed) => Lookup::Failed("the watch ended".to_owned()),
        }
    }
}

impl<K> Clone for ObjectCache<K> {
    fn clone(&self) -> Self {
        Self { client: self.client.clone(), entries: self.entries.clone() }
    }
}

impl<K> ObjectCache<K>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
        + Clone
        + Debug
        + DeserializeOwned
        + Send
        + Sync
        + 'static,
{
    /// Creates an empty cache.
    pub fn new(client: Client) -> Self {
        Self { client, entries: Arc::default() }
    }

    /// Subscribes to an object, starting a watch if needed. `wake` is called whenever the object changes.
    pub fn subscribe(&self, namespace: &str, name: &str, wake: Wake) -> Subscription<K> {
        let key = (namespace.to_owned(), name.to_owned());
        let mut entries = self.entries.lock();
        let entry = match entries.get(&key).and_then(Weak::upgrade) {
            Some(entry) => entry,
            None => {
                if entries.len() > 64 && entries.len().is_power_of_two() {
                    entries.retain(|_, entry| entry.strong_count() > 0);
                }

                let entry = Arc::new(Entry {
                    state: watch::Sender::new(None),
                    subscribers: Mutex::default(),
                    watch_task: Mutex::default(),
                });
                let api = Api::namespaced(self.client.clone(), namespace);
                let task = tokio::spawn(follow(api, name.to_owned(), Arc::downgrade(&entry)));
                *entry.watch_task.lock() = Some(task.abort_handle());
                entries.insert(key, Arc::downgrade(&entry));
                entry
            }
        };

        drop(entries);

        // The callback's address identifies the subscription.
        let id = Arc::as_ptr(&wake).cast::<()>() as usize;
        entry.subscribers.lock().insert(id, wake);
        Subscription { entry, id }
    }
}

async fn follow<K>(api: Api<K>, name: String, entry: Weak<Entry<K>>)
where
    K: api_client::Object,
{
    let config = watcher::Config::default().fields(&format!("metadata.name={name}"));
    let mut reflector = Reflector::objects(api, config).with_backoff(WATCH_BACKOFF);

    while let Some(delta) = reflector.next_or_error().await {
        let state = match delta {
            Ok(Delta::Replace(listed)) => listed.into_values().next().map_or(Lookup::Absent, Lookup::Found),
            Ok(Delta::Apply(_, object)) => Lookup::Found(object),
            Ok(Delta::Delete(..)) => Lookup::Absent,
            Err(error) => {
                let Some(entry) = entry.upgrade() else { return };
                tracing::debug!(%error, name, "failed to watch object");
                // Keep serving the last known state. Report the error only if there is none.
                if matches!(*entry.state.borrow(), Some(Lookup::Found(_) | Lookup::Absent)) {
                    continue;
                }
                Lookup::Failed(error.to_string())
            }
        };

        let Some(entry) = entry.upgrade() else { return };
        let changed = entry.state.send_if_modified(move |known| {
            let same = match (&known, &state) {
                (Some(Lookup::Found(old)), Lookup::Found(new)) => {
                    old.meta().resource_version.is_some() && old.meta().resource_version == new.meta().resource_version
                }
                (Some(Lookup::Absent), Lookup::Absent) => true,
                (Some(Lookup::Failed(old)), Lookup::Failed(new)) => old == new,
                _ => false,
            };
            *known = Some(state);
            !same
        });

        if changed {
            let subscribers: Vec<Wake> = entry.subscribers.lock().values().cloned().collect();
            for wake in subscribers {
                wake();
            }
        }
    }
}
