//! Watches an app's Pods, EndpointSlices and Events.

use std::{
    borrow::Borrow,
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use api_client::{Delta, Object, ObjectKey, Reflector};
use component_base::Backoff;
use futures::stream::BoxStream;
use k8s_openapi::{
    NamespaceResourceScope,
    api::{
        core::v1::{Event, Pod},
        discovery::v1::EndpointSlice,
    },
};
use kube::{
    Api, Client, Resource, ResourceExt,
    runtime::watcher::{self, Config},
};

use super::{health::probe_error, manifests::APP_LABEL};
use crate::CliError;

/// Maximum number of Events that wait for their Pod to appear in the cache.
const UNMATCHED_EVENTS_MAX: usize = 256;
/// Slower than the default, because each failure prints a warning.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

type Watch<K> = BoxStream<'static, watcher::Result<watcher::Event<K>>>;

/// A cache of the app's objects, which [`Self::changed`] keeps up to date.
pub struct Observer {
    name: String,
    pods: Cache<Pod>,
    slices: Cache<EndpointSlice>,
    event_reflector: Reflector<Event>,
    events: VecDeque<Event>,
    /// Includes those from before the start, because the kubelet limits the rate of repeated Events.
    probe_failures: BTreeMap<ObjectKey, Event>,
}

struct Cache<K> {
    reflector: Reflector<Arc<K>>,
    objects: BTreeMap<ObjectKey, Arc<K>>,
}

impl Observer {
    /// Starts the watches and waits for their initial lists. Events from before that are not reported.
    ///
    /// # Errors
    /// Fails if a list fails.
    pub async fn start(client: &Client, namespace: &str, name: &str) -> Result<Self, CliError> {
        Self::with_pods(client, namespace, name, labelled(APP_LABEL, name)).await
    }

    /// Like [`Self::start`], for an app whose Pods `pods` selects.
    ///
    /// # Errors
    /// Fails if a list fails.
    pub async fn with_pods(client: &Client, namespace: &str, name: &str, pods: Config) -> Result<Self, CliError> {
        let pods = watch(client, namespace, pods);
        let slices = watch(client, namespace, labelled("kubernetes.io/service-name", name));
        let events = watch(client, namespace, Config::default());
        Self::from_watches(name, pods, slices, events).await
    }

    async fn from_watches(
        name: &str,
        pods: Watch<Pod>,
        slices: Watch<EndpointSlice>,
        events: Watch<Event>,
    ) -> Result<Self, CliError> {
        // The names of the app's objects, ReplicaSets and Pods all start with the app's name.
        let prefix = name.to_owned();
        let select = move |event: Event| event.involved_object.name.as_ref()?.starts_with(&prefix).then_some(event);
        let mut observer = Self {
            name: name.to_owned(),
            pods: Cache::new(pods),
            slices: Cache::new(slices),
            event_reflector: Reflector::from_events::<Event, _>(events, select).with_backoff(BACKOFF),
            events: VecDeque::new(),
            probe_failures: BTreeMap::new(),
        };

        // A reflector's first delta is its list.
        let ((), (), events) =
            tokio::try_join!(observer.pods.update(), observer.slices.update(), next(&mut observer.event_reflector))?;
        observer.update_probe_failures(events);
        Ok(observer)
    }

    /// Waits for the next change. Cancel-safe.
    ///
    /// # Errors
    /// Fails if a watch breaks. The next call retries it with backoff.
    pub async fn changed(&mut self) -> Result<(), CliError> {
        let delta = tokio::select! {
            updated = self.pods.update() => return updated,
            updated = self.slices.update() => return updated,
            delta = next(&mut self.event_reflector) => delta?,
        };

        // A relist is ignored, because it includes the Events of earlier runs.
        if let Delta::Apply(_, event) = &delta {
            if self.events.len() == UNMATCHED_EVENTS_MAX {
                self.events.pop_front();
            }
            self.events.push_back(event.clone());
        }
        self.update_probe_failures(delta);
        Ok(())
    }

    fn update_probe_failures(&mut self, delta: Delta<Event>) {
        delta.apply_to(&mut self.probe_failures);
        self.probe_failures.retain(|_, event| probe_error(event).is_some());
    }

    /// The Events of failed startup probes.
    pub fn probe_failures(&self) -> Vec<&Event> {
        self.probe_failures.values().collect()
    }

    /// The app's Pods of all revisions, sorted by name.
    pub fn pods(&self) -> Vec<Arc<Pod>> {
        self.pods.objects.values().cloned().collect()
    }

    /// The EndpointSlices of the app's Service.
    pub fn slices(&self) -> Vec<Arc<EndpointSlice>> {
        self.slices.objects.values().cloned().collect()
    }

    /// Removes and returns the new Events of `pods` and of the objects that control the app's Pods.
    pub fn take_events(&mut self, pods: &[Arc<Pod>]) -> VecDeque<Event> {
        let matches = |event: &Event| {
            let kind = event.involved_object.kind.as_deref();
            matches!(kind, Some("Pod" | "ReplicaSet" | "Deployment" | "Job" | "Service"))
                && is_app_event(event, &self.name, pods)
        };
        let (matched, unmatched) = std::mem::take(&mut self.events).into_iter().partition(matches);
        self.events = unmatched;
        matched
    }
}

impl<K: Object + PartialEq> Cache<K> {
    fn new(watch: Watch<K>) -> Self {
        let reflector = Reflector::from_events::<K, _>(watch, |object| Some(Arc::new(object)));
        Self { reflector: reflector.with_backoff(BACKOFF), objects: BTreeMap::new() }
    }

    /// Waits for the next delta and applies it. Cancel-safe.
    async fn update(&mut self) -> Result<(), CliError> {
        next(&mut self.reflector).await?.apply_to(&mut self.objects);
        Ok(())
    }
}

/// Whether `event` is about one of `pods`, a ReplicaSet of `app`, or another object with its name.
pub fn is_app_event(event: &Event, app: &str, pods: &[impl Borrow<Pod>]) -> bool {
    let object = &event.involved_object;
    let name = object.name.as_deref().unwrap_or_default();
    match object.kind.as_deref() {
        Some("Pod") => pods.iter().any(|pod| pod.borrow().uid() == object.uid),
        Some("ReplicaSet") => name.rsplit_once('-').is_some_and(|(deployment, _)| deployment == app),
        _ => name == app,
    }
}

fn labelled(label: &str, value: &str) -> Config {
    Config::default().labels(&format!("{label}={value}"))
}

fn watch<K>(client: &Client, namespace: &str, config: Config) -> Watch<K>
where
    K: Resource<Scope = NamespaceResourceScope> + Object,
{
    api_client::full_watcher(Api::namespaced(client.clone(), namespace), config)
}

async fn next<V: Send + 'static>(reflector: &mut Reflector<V>) -> Result<Delta<V>, CliError> {
    reflector.next_or_error().await.expect("a watcher never ends").map_err(|error| match error {
        watcher::Error::InitialListFailed(error)
        | watcher::Error::WatchStartFailed(error)
        | watcher::Error::WatchFailed(error) => CliError::from(error),
        other => CliError::Rejected(other.to_string()),
    })
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, StreamExt, stream};
    use serde_json::{from_value, json};
    use watcher::Event::{Apply, Init, InitApply, InitDone};

    use super::*;

    /// A watch that yields `events` and then stays open.
    fn replay<K: Object>(events: Vec<watcher::Event<K>>) -> Watch<K> {
        stream::iter(events).map(Ok).chain(stream::pending()).boxed()
    }

    fn empty<K: Object>() -> Watch<K> {
        replay(vec![Init, InitDone])
    }

    fn pod(name: &str) -> Pod {
        from_value(json!({"metadata": {"name": name}})).unwrap()
    }

    fn event(name: &str, deployment: &str) -> Event {
        let object = json!({"kind": "Deployment", "name": deployment});
        from_value(json!({"metadata": {"name": name}, "involvedObject": object})).unwrap()
    }

    fn pod_names(observer: &Observer) -> Vec<String> {
        observer.pods().iter().map(|pod| pod.name_any()).collect()
    }

    #[tokio::test]
    async fn start_waits_for_every_list() {
        let relisted = replay(vec![Init, InitDone, Init, InitDone]);
        let starting = Observer::from_watches("app", relisted, empty(), replay(vec![Init]));

        assert!(starting.now_or_never().is_none());
    }

    #[tokio::test]
    async fn relist_drops_deleted_pods() {
        let lists = vec![Init, InitApply(pod("b")), InitApply(pod("a")), InitDone, Init, InitApply(pod("b")), InitDone];
        let mut observer = Observer::from_watches("app", replay(lists), empty(), empty()).await.unwrap();
        assert_eq!(pod_names(&observer), ["a", "b"]);

        observer.changed().await.unwrap();
        assert_eq!(pod_names(&observer), ["b"]);
    }

    #[tokio::test]
    async fn only_new_events_of_the_app_are_reported() {
        let list = || vec![Init, InitApply(event("old", "app")), InitDone];
        let events = [list(), vec![Apply(event("foreign", "other")), Apply(event("new", "app"))], list()].concat();
        let mut observer = Observer::from_watches("app", empty(), empty(), replay(events)).await.unwrap();
        while let Some(changed) = observer.changed().now_or_never() {
            changed.unwrap();
        }

        let names: Vec<_> = observer.take_events(&[]).iter().map(ResourceExt::name_any).collect();
        assert_eq!(names, ["new"]);
    }
}
