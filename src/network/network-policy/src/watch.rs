//! Watches that reduce objects to the fields that enforcement reads.

use api_client::{Delta, Object, Reflector};
use futures::stream::BoxStream;
use kube::{Api, Client, runtime::watcher::Config};

/// Watches all objects of a resource. `reduce` returns `None` for those that are irrelevant.
pub(crate) fn watch<K: Object, T: Send + 'static>(
    client: &Client,
    reduce: impl Fn(&K) -> Option<T> + Send + 'static,
) -> BoxStream<'static, Delta<T>> {
    Reflector::new(Api::<K>::all(client.clone()), Config::default(), move |object| reduce(&object)).into_stream()
}
