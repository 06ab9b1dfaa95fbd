//! Watches an app's Pods, EndpointSlices and Events.

use std::{collections::VecDeque, sync::Arc};

use futures::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use k8s_openapi::{
    NamespaceResourceScope,
    api::{
        core::v1::{Event, Pod},
        discovery::v1::EndpointSlice,
    },
};
use kube::{
    Api, Client, Resource, ResourceExt,
    runtime::{
        WatchStreamExt,
        reflector::store::Writer,
        watcher::{self, Config},
    },
};

use super::manifests::APP_LABEL;
use crate::CliError;

/// Maximum number of Events that wait for their Pod to appear in the cache.
const UNMATCHED_EVENTS_MAX: usize = 256;

/// A cache of the app's objects, which [`Self::changed`] keeps up to date.
pub struct Observer {
    name: String,
    updates: BoxStream<'static, watcher::Result<Update>>,
    pods: Writer<Pod>,
    slices: Writer<EndpointSlice>,
    events: VecDeque<Event>,
}

enum Update {
    Pod(Box<watcher::Event<Pod>>),
    Slice(Box<watcher::Event<EndpointSlice>>),
    Event(Box<watcher::Event<Event>>),
}

impl Observer {
    /// Starts the watches and waits for their initial lists. Events from before that are not reported.
    ///
    /// # Errors
    /// Fails if a list fails.
    pub async fn start(client: &Client, namespace: &str, name: &str) -> Result<Self, CliError> {
        let labelled = |label: &str| Config::default().labels(&format!("{label}={name}"));
        let watches = [
            watch(client, namespace, labelled(APP_LABEL), Update::Pod),
            watch(client, namespace, labelled("kubernetes.io/service-name"), Update::Slice),
            watch(client, namespace, Config::default(), Update::Event),
        ];
        let mut unsynced = watches.len();
        let mut observer = Self {
            name: name.to_owned(),
            updates: stream::select_all(watches).boxed(),
            pods: Writer::default(),
            slices: Writer::default(),
            events: VecDeque::new(),
        };

        while unsynced > 0 {
            unsynced -= usize::from(observer.next_update().await?);
        }
        Ok(observer)
    }

    /// Waits for the next change. Cancel-safe.
    ///
    /// # Errors
    /// Fails if a watch breaks. The next call retries it with backoff.
    pub async fn changed(&mut self) -> Result<(), CliError> {
        self.next_update().await.map(drop)
    }

    /// The app's Pods of all revisions, sorted by name.
    pub fn pods(&self) -> Vec<Arc<Pod>> {
        let mut pods = self.pods.as_reader().state();
        pods.sort_by(|a, b| a.metadata.name.cmp(&b.metadata.name));
        pods
    }

    /// The EndpointSlices of the app's Service.
    pub fn slices(&self) -> Vec<Arc<EndpointSlice>> {
        self.slices.as_reader().state()
    }

    /// Removes and returns the new Events of `pods` and of the objects that control the app's Pods.
    pub fn take_events(&mut self, pods: &[Arc<Pod>]) -> VecDeque<Event> {
        let matches = |event: &Event| {
            let object = &event.involved_object;
            let name = object.name.as_deref().unwrap_or_default();
            match object.kind.as_deref() {
                Some("Pod") => pods.iter().any(|pod| pod.uid() == object.uid),
                Some("ReplicaSet") => name.rsplit_once('-').is_some_and(|(deployment, _)| deployment == self.name),
                Some("Deployment" | "Job" | "Service") => name == self.name,
                _ => false,
            }
        };
        let (matched, unmatched) = std::mem::take(&mut self.events).into_iter().partition(matches);
        self.events = unmatched;
        matched
    }

    /// Applies one update to the cache. Returns whether it completed a list.
    async fn next_update(&mut self) -> Result<bool, CliError> {
        use watcher::Event::{Apply, InitDone};

        let update = self.updates.next().await.expect("a watcher never ends").map_err(|error| match error {
            watcher::Error::InitialListFailed(error)
            | watcher::Error::WatchStartFailed(error)
            | watcher::Error::WatchFailed(error) => CliError::from(error),
            other => CliError::Rejected(other.to_string()),
        })?;

        Ok(match update {
            Update::Pod(event) => {
                self.pods.apply_watcher_event(&event);
                matches!(*event, InitDone)
            }
            Update::Slice(event) => {
                self.slices.apply_watcher_event(&event);
                matches!(*event, InitDone)
            }
            Update::Event(event) => match *event {
                Apply(event) if event.involved_object.name.as_ref().is_some_and(|name| self.may_own(name)) => {
                    if self.events.len() == UNMATCHED_EVENTS_MAX {
                        self.events.pop_front();
                    }
                    self.events.push_back(event);
                    false
                }
                other => matches!(other, InitDone),
            },
        })
    }

    fn may_own(&self, object_name: &str) -> bool {
        object_name.starts_with(&self.name)
    }
}

fn watch<K>(
    client: &Client,
    namespace: &str,
    config: Config,
    wrap: fn(Box<watcher::Event<K>>) -> Update,
) -> BoxStream<'static, watcher::Result<Update>>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + api_client::Object,
{
    let events = api_client::full_watcher(Api::namespaced(client.clone(), namespace), config);
    events.default_backoff().map_ok(move |event| wrap(Box::new(event))).boxed()
}
