//! Watches that reduce objects to the fields that enforcement reads.

use std::{collections::HashMap, future::ready, mem};

use futures::{StreamExt, stream::BoxStream};
use kube::{
    Api, Client, ResourceExt,
    runtime::{
        WatchStreamExt,
        watcher::{self, Event},
    },
};

/// A change to the objects of one resource. Objects are named `NAMESPACE/NAME`, or `NAME` if they are cluster-scoped.
#[derive(Debug)]
pub(crate) enum Update<T> {
    /// A complete list, which replaces all objects.
    Listed(HashMap<String, T>),
    /// An object has changed, or is deleted or no longer relevant.
    Changed(String, Option<T>),
}

impl<T> Update<T> {
    /// The new state of each affected object. `known` returns the names of the objects that a list replaces.
    pub fn into_changes(self, known: impl FnOnce() -> Vec<String>) -> Vec<(String, Option<T>)> {
        match self {
            Self::Changed(name, object) => vec![(name, object)],
            Self::Listed(listed) => {
                let deleted: Vec<String> = known().into_iter().filter(|name| !listed.contains_key(name)).collect();
                let listed = listed.into_iter().map(|(name, object)| (name, Some(object)));
                listed.chain(deleted.into_iter().map(|name| (name, None))).collect()
            }
        }
    }
}

/// Watches all objects of a resource. `reduce` returns `None` for those that are irrelevant.
pub(crate) fn watch<K, T>(
    client: &Client,
    reduce: impl Fn(&K) -> Option<T> + Send + 'static,
) -> BoxStream<'static, Update<T>>
where
    K: api_client::Object,
    T: Send + 'static,
{
    let events = api_client::watcher(Api::<K>::all(client.clone()), watcher::Config::default()).default_backoff();
    let mut listed = HashMap::new();

    let updates = events.filter_map(move |event| {
        ready(match event {
            Ok(Event::Init) => {
                listed.clear();
                None
            }
            Ok(Event::InitApply(object)) => {
                listed.extend(reduce(&object).map(|reduced| (name(&*object), reduced)));
                None
            }
            Ok(Event::InitDone) => Some(Update::Listed(mem::take(&mut listed))),
            Ok(Event::Apply(object)) => Some(Update::Changed(name(&*object), reduce(&object))),
            Ok(Event::Delete(object)) => Some(Update::Changed(name(&*object), None)),
            Err(error) => {
                tracing::warn!(%error, resource = %K::plural(&()), "failed to watch; retrying");
                None
            }
        })
    });
    updates.boxed()
}

fn name(object: &impl ResourceExt) -> String {
    match object.namespace() {
        Some(namespace) => format!("{namespace}/{}", object.name_any()),
        None => object.name_any(),
    }
}
