//! Estimates the seats that a request occupies.

use std::sync::Arc;

use http::Uri;

use crate::{
    cacher::{Cacher, ResourceCache},
    chain::RequestInfo,
    query::Query,
    registry::strategy,
};

/// A list occupies one seat per this many objects, as in kube-apiserver.
const OBJECTS_PER_SEAT: usize = 100;

/// Returns the seats of a request, before the cap of its priority level. Long-running requests have none, except that a watch of a
/// collection has one until its response starts.
pub fn seats(cacher: &Cacher, info: &RequestInfo, uri: &Uri) -> u32 {
    match info.verb.as_str() {
        "list" | "deletecollection" if info.is_resource && info.name.is_empty() => {
            let seats = objects_read(cacher, info, uri).div_ceil(OBJECTS_PER_SEAT).max(1);
            seats.try_into().unwrap_or(u32::MAX)
        }
        // A kubelet starts a watch for each of its Secrets and ConfigMaps at once.
        "watch" if info.is_resource && !info.name.is_empty() => 0,
        // An aggregated API has no cache, and may never start its response.
        "watch" if info.is_resource => cache(cacher, info).is_some().into(),
        _ if info.is_resource && info.is_long_running(uri) => 0,
        _ => 1,
    }
}

fn cache(cacher: &Cacher, info: &RequestInfo) -> Option<Arc<ResourceCache>> {
    let (group, resource) = strategy::storage_resource(&info.group, &info.resource);
    cacher.resource(group, resource)
}

/// Returns an upper bound. With a selector, a page may require reading all objects.
fn objects_read(cacher: &Cacher, info: &RequestInfo, uri: &Uri) -> usize {
    let stored = cache(cacher, info).map_or(0, |cache| cache.len());
    if stored <= OBJECTS_PER_SEAT {
        return stored;
    }

    let has_selector = !info.label_selector.is_empty() || !info.field_selector.is_empty();
    let limit = Query::from_uri(uri).get("limit").and_then(|limit| limit.parse::<usize>().ok());
    limit.filter(|limit| *limit > 0 && !has_selector).map_or(stored, |limit| limit.min(stored))
}
