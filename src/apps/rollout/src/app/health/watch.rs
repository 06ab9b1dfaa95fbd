//! Follows the health of all workloads of a namespace or a cluster.

use std::{collections::BTreeMap, time::Duration};

use api_client::{Delta, Object, ObjectKey, Reflector};
use component_base::{Backoff, Clock, SystemClock};
use futures::{
    FutureExt, StreamExt,
    future::OptionFuture,
    stream::{self, BoxStream, SelectAll},
};
use k8s_openapi::{
    NamespaceResourceScope,
    api::{
        apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet},
        batch::v1::{CronJob, Job},
        core::v1::{Event, Pod},
    },
};
use kube::{
    Api, Client,
    runtime::watcher::{self, Config},
};
use tokio::time::sleep;

use super::{Assessment, PodWarning, Summary, assess};

/// A forbidden list is retried too, in case the user gets the permission.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));

#[derive(PartialEq)]
enum Entry {
    Object(Box<Summary>),
    Warning(PodWarning),
}

/// Watches the workloads, their Pods and the warnings of those. A kind that the user may not list counts as empty.
pub struct HealthWatch {
    changes: SelectAll<BoxStream<'static, (usize, Delta<Entry>)>>,
    /// One store for each watch, which is `None` until its first list.
    stores: Vec<Option<BTreeMap<ObjectKey, Entry>>>,
    has_changed: bool,
}

impl HealthWatch {
    /// Sends no request before [`Self::next`].
    pub fn new(client: &Client, namespace: Option<&str>) -> Self {
        let watches = [
            summaries::<Deployment>(client, namespace),
            summaries::<ReplicaSet>(client, namespace),
            summaries::<StatefulSet>(client, namespace),
            summaries::<DaemonSet>(client, namespace),
            summaries::<CronJob>(client, namespace),
            summaries::<Job>(client, namespace),
            summaries::<Pod>(client, namespace),
            watch::<Event>(client, namespace, "type=Warning", |event| PodWarning::of(event).map(Entry::Warning)),
        ];
        let stores = watches.iter().map(|_| None).collect();
        let changes = watches.into_iter().enumerate().map(|(index, it)| it.map(move |delta| (index, delta)).boxed());
        Self { changes: stream::select_all(changes), stores, has_changed: false }
    }

    /// Returns the health of all objects once it is known, and then whenever it may have changed. It is cancel-safe.
    pub async fn next(&mut self) -> Vec<Assessment> {
        while !self.has_changed || self.stores.iter().any(Option::is_none) {
            let expiry = self.until_crash_expires().filter(|_| !self.has_changed);
            tokio::select! {
                Some(change) = self.changes.next() => self.apply(change),
                Some(()) = OptionFuture::from(expiry.map(sleep)) => self.has_changed = true,
            }
        }
        while let Some(Some(change)) = self.changes.next().now_or_never() {
            self.apply(change);
        }

        self.has_changed = false;
        let warnings =
            self.entries().filter_map(|it| if let Entry::Warning(warning) = it { Some(warning) } else { None });
        assess(&Vec::from_iter(self.objects()), warnings, SystemClock.now())
    }

    fn apply(&mut self, (index, delta): (usize, Delta<Entry>)) {
        self.has_changed |= delta.apply_to(self.stores[index].get_or_insert_default());
    }

    fn until_crash_expires(&self) -> Option<Duration> {
        let now = SystemClock.now();
        let crashes = self.objects().filter_map(|object| object.crash.as_ref());
        crashes.filter_map(|crash| now.duration_until(crash.counts_until).try_into().ok()).min()
    }

    fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.stores.iter().flatten().flat_map(BTreeMap::values)
    }

    fn objects(&self) -> impl Iterator<Item = &Summary> {
        self.entries().filter_map(|entry| if let Entry::Object(object) = entry { Some(&**object) } else { None })
    }
}

fn summaries<K>(client: &Client, namespace: Option<&str>) -> BoxStream<'static, Delta<Entry>>
where
    K: Object<Scope = NamespaceResourceScope>,
    Summary: for<'a> From<&'a K>,
{
    watch::<K>(client, namespace, "", |object| Some(Entry::Object(Box::new(object.into()))))
}

fn watch<K: Object<Scope = NamespaceResourceScope>>(
    client: &Client,
    namespace: Option<&str>,
    fields: &str,
    project: fn(&K) -> Option<Entry>,
) -> BoxStream<'static, Delta<Entry>> {
    let api = namespace.map_or_else(|| Api::<K>::all(client.clone()), |it| Api::namespaced(client.clone(), it));
    let config = if fields.is_empty() { Config::default() } else { Config::default().fields(fields) };
    let reflector = Reflector::new(api, config, move |object| project(&object)).with_backoff(BACKOFF);

    let next = async |mut reflector: Reflector<Entry>| {
        loop {
            match reflector.next_or_error().await? {
                Ok(delta) => return Some((delta, reflector)),
                Err(watcher::Error::InitialListFailed(kube::Error::Api(status))) if status.code == 403 => {
                    return Some((Delta::Replace(BTreeMap::new()), reflector));
                }
                Err(error) => tracing::debug!(%error, "failed to watch the health of workloads; retrying"),
            }
        }
    };
    stream::unfold(reflector, next).boxed()
}
