//! A watch of one object.

use std::sync::Arc;

use api_client::{Delta, Object, Reflector};
use futures::{StreamExt, future::ready, stream::BoxStream};
use kube::{Api, runtime::watcher::Config};

/// Yields the object `name` after each list and each update, while it exists. Failures are retried.
pub fn watch_object<K: Object>(api: Api<K>, name: &str) -> BoxStream<'static, Arc<K>> {
    reflect_object(api, name).into_stream().filter_map(|delta| ready(current_object(delta))).boxed()
}

/// Like [`watch_object`], for a caller that handles deletions or failures.
pub fn reflect_object<K: Object>(api: Api<K>, name: &str) -> Reflector<Arc<K>> {
    Reflector::objects(api, Config::default().fields(&format!("metadata.name={name}")))
}

/// The object after a delta from [`reflect_object`], or `None` if it does not exist.
pub fn current_object<V>(delta: Delta<V>) -> Option<V> {
    match delta {
        Delta::Replace(listed) => listed.into_values().next(),
        Delta::Apply(_, object) => Some(object),
        Delta::Delete(..) => None,
    }
}
