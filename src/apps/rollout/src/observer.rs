//! Watches an app's Deployment, ReplicaSets, Pods, EndpointSlices and Events.

use std::{
    borrow::Borrow,
    collections::{BTreeMap, HashSet, VecDeque},
    future::pending,
    sync::Arc,
    time::Duration,
};

use api_client::{Delta, Object, ObjectKey, Reflector, RequestError};
use component_base::Backoff;
use futures::stream::BoxStream;
use k8s_openapi::{
    NamespaceResourceScope,
    api::{
        apps::v1::{Deployment, ReplicaSet},
        core::v1::{Event, Pod},
        discovery::v1::EndpointSlice,
    },
};
use kube::{
    Api, Client, Resource, ResourceExt,
    runtime::watcher::{self, Config},
};

use crate::{Error, health::is_probe_failure, machine::Observation, pods::backends};

/// Maximum number of Events that wait for their Pod to appear in the cache.
const UNMATCHED_EVENTS_MAX: usize = 256;
/// The API server truncates a longer `generateName`.
const GENERATED_PREFIX_CHARS_MAX: usize = 58;
/// Slower than the default, because each failure is reported.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

type Watch<K> = BoxStream<'static, watcher::Result<watcher::Event<K>>>;

/// A cache of the app's objects, which [`Self::changed`] keeps up to date.
pub struct Observer {
    name: String,
    deployments: Cache<Deployment>,
    replica_sets: Cache<ReplicaSet>,
    pods: Cache<Pod>,
    slices: Cache<EndpointSlice>,
    /// Keeps only failed probes. It includes those from before the start, because the kubelet limits the rate of repeated Events.
    events: Cache<Event>,
    new_events: VecDeque<Arc<Event>>,
    /// By UID.
    ignored_pods: HashSet<Option<String>>,
}

struct Cache<K> {
    /// `None` if the user may not list the kind.
    reflector: Option<Reflector<Arc<K>>>,
    objects: BTreeMap<ObjectKey, Arc<K>>,
}

impl Observer {
    /// Starts the watches and waits for their initial lists. Events from before that are not reported.
    ///
    /// # Errors
    /// Fails if a list fails.
    pub async fn start(client: &Client, namespace: &str, name: &str, selected: Config) -> Result<Self, Error> {
        let deployments = watch(client, namespace, Config::default().fields(&format!("metadata.name={name}")));
        let replica_sets = watch(client, namespace, selected.clone());
        let pods = watch(client, namespace, selected);
        let slices = watch(client, namespace, Config::default().labels(&format!("kubernetes.io/service-name={name}")));
        let events = watch(client, namespace, Config::default());
        Self::from_watches(name, deployments, replica_sets, pods, slices, events).await
    }

    async fn from_watches(
        name: &str,
        deployments: Watch<Deployment>,
        replica_sets: Watch<ReplicaSet>,
        pods: Watch<Pod>,
        slices: Watch<EndpointSlice>,
        events: Watch<Event>,
    ) -> Result<Self, Error> {
        // The names of the app's objects, ReplicaSets and Pods all start with the app's name.
        let prefix: String = name.chars().take(GENERATED_PREFIX_CHARS_MAX).collect();
        let is_relevant =
            move |event: &Event| event.involved_object.name.as_ref().is_some_and(|name| name.starts_with(&prefix));
        let mut observer = Self {
            name: name.to_owned(),
            deployments: Cache::new(deployments, |_| true),
            replica_sets: Cache::new(replica_sets, |_| true),
            pods: Cache::new(pods, |_| true),
            slices: Cache::new(slices, |_| true),
            events: Cache::new(events, is_relevant),
            new_events: VecDeque::new(),
            ignored_pods: HashSet::new(),
        };

        // A reflector's first delta is its list.
        let lists = tokio::try_join!(
            observer.deployments.update(),
            observer.replica_sets.list_if_allowed(),
            observer.pods.list_if_allowed(),
            observer.slices.list_if_allowed(),
            observer.events.list_if_allowed(),
        );
        lists.map_err(watch_error)?;
        observer.events.objects.retain(|_, event| is_probe_failure(event));
        Ok(observer)
    }

    /// Waits for the next change. Cancel-safe.
    ///
    /// # Errors
    /// Fails if a watch breaks. The next call retries it with backoff.
    pub async fn changed(&mut self) -> Result<(), Error> {
        let event = tokio::select! {
            updated = self.deployments.update() => updated.and(Ok(None)),
            updated = self.replica_sets.update() => updated.and(Ok(None)),
            updated = self.pods.update() => updated.and(Ok(None)),
            updated = self.slices.update() => updated.and(Ok(None)),
            updated = self.events.update() => updated,
        };

        // A relist adds none, because it includes the Events of earlier runs.
        self.new_events.extend(event.map_err(watch_error)?);
        if self.new_events.len() > UNMATCHED_EVENTS_MAX {
            self.new_events.pop_front();
        }
        self.events.objects.retain(|_, event| is_probe_failure(event));
        Ok(())
    }

    /// Returns the cached objects, sorted by name.
    pub fn observation(&self) -> Observation {
        let mut pods = self.pods.to_vec();
        pods.retain(|pod| !self.ignored_pods.contains(&pod.metadata.uid));
        Observation {
            deployment: self.deployments.to_vec().pop(),
            replica_sets: self.replica_sets.to_vec(),
            pods,
            backends: (!self.slices.objects.is_empty()).then(|| backends(&self.slices.to_vec())),
            probe_failures: self.events.to_vec(),
            is_partial: self.replica_sets.reflector.is_none()
                || self.pods.reflector.is_none()
                || self.slices.reflector.is_none(),
        }
    }

    /// Leaves a Pod out of later observations.
    pub fn ignore(&mut self, pod: &Pod) {
        self.ignored_pods.insert(pod.uid());
    }

    /// Removes and returns the new Events of `pods`, of the object with the UID `owner`, and of the app's Deployment and Service.
    pub fn take_events(&mut self, owner: Option<String>, pods: &[Arc<Pod>]) -> Vec<Arc<Event>> {
        let matches = |event: &Arc<Event>| match event.involved_object.kind.as_deref() {
            Some("Pod" | "Deployment" | "Service") => is_app_event(event, &self.name, pods),
            _ => owner.is_some() && event.involved_object.uid == owner,
        };
        let (matched, unmatched) = self.new_events.drain(..).partition(matches);
        self.new_events = unmatched;
        matched.into()
    }
}

impl<K: Object + PartialEq> Cache<K> {
    fn new(watch: Watch<K>, is_relevant: impl Fn(&K) -> bool + Send + 'static) -> Self {
        let reflector =
            Reflector::from_events::<K, _>(watch, move |object| is_relevant(&object).then(|| Arc::new(object)));
        Self { reflector: Some(reflector.with_backoff(BACKOFF)), objects: BTreeMap::new() }
    }

    async fn list_if_allowed(&mut self) -> watcher::Result<()> {
        match self.update().await {
            Err(
                watcher::Error::InitialListFailed(kube::Error::Api(status))
                | watcher::Error::WatchStartFailed(kube::Error::Api(status))
                | watcher::Error::WatchError(status),
            ) if status.code == 403 => {
                self.reflector = None;
                Ok(())
            }
            result => result.map(drop),
        }
    }

    /// Waits for the next delta and applies it. Returns the object if one was added or changed. Cancel-safe.
    async fn update(&mut self) -> watcher::Result<Option<Arc<K>>> {
        let Some(reflector) = &mut self.reflector else { return pending().await };
        let delta = reflector.next_or_error().await.expect("a watcher never ends")?;
        let applied = if let Delta::Apply(_, object) = &delta { Some(object.clone()) } else { None };
        delta.apply_to(&mut self.objects);
        Ok(applied)
    }

    fn to_vec(&self) -> Vec<Arc<K>> {
        self.objects.values().cloned().collect()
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

fn watch<K>(client: &Client, namespace: &str, config: Config) -> Watch<K>
where
    K: Resource<Scope = NamespaceResourceScope> + Object,
{
    api_client::full_watcher(Api::namespaced(client.clone(), namespace), config)
}

fn watch_error(error: watcher::Error) -> Error {
    match error {
        watcher::Error::InitialListFailed(error)
        | watcher::Error::WatchStartFailed(error)
        | watcher::Error::WatchFailed(error) => Error::from(error),
        other => RequestError::Rejected(other.to_string()).into(),
    }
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
        observer.observation().pods.iter().map(|pod| pod.name_any()).collect()
    }

    #[tokio::test]
    async fn start_waits_for_every_list() {
        let relisted = replay(vec![Init, InitDone, Init, InitDone]);
        let starting = Observer::from_watches("app", empty(), empty(), relisted, empty(), replay(vec![Init]));

        assert!(starting.now_or_never().is_none());
    }

    #[tokio::test]
    async fn relist_drops_deleted_pods() {
        let lists = vec![Init, InitApply(pod("b")), InitApply(pod("a")), InitDone, Init, InitApply(pod("b")), InitDone];
        let mut observer =
            Observer::from_watches("app", empty(), empty(), replay(lists), empty(), empty()).await.unwrap();
        assert_eq!(pod_names(&observer), ["a", "b"]);

        observer.changed().await.unwrap();
        assert_eq!(pod_names(&observer), ["b"]);
    }

    #[tokio::test]
    async fn only_new_events_of_the_app_are_reported() {
        let list = || vec![Init, InitApply(event("old", "app")), InitDone];
        let events = [list(), vec![Apply(event("foreign", "other")), Apply(event("new", "app"))], list()].concat();
        let mut observer =
            Observer::from_watches("app", empty(), empty(), empty(), empty(), replay(events)).await.unwrap();
        while let Some(changed) = observer.changed().now_or_never() {
            changed.unwrap();
        }

        let names: Vec<_> = observer.take_events(None, &[]).iter().map(|event| event.name_any()).collect();
        assert_eq!(names, ["new"]);
    }
}
