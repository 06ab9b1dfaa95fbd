//! The list-and-watch loop that fills an informer. It relists after an error or an expired resource version.

use std::{sync::Arc, time::Duration};

use api_client::RawObject;
use component_base::Backoff;
use futures::{AsyncBufReadExt, TryStreamExt};
use kube::{
    Client, Resource,
    api::{ListParams, WatchParams},
    core::{Request, Status},
};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::value::RawValue;

use super::{Informer, ListFormat, list_each, pager::ListMeta, store};

/// The backoff after a failed list or watch.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(10));
/// Timeout of each watch request. It must stay below the limit of 295 s.
const WATCH_TIMEOUT_SECONDS: u32 = 290;

/// The objects that an informer lists and watches.
#[derive(Debug, Clone)]
pub(super) struct Source {
    /// The URL path of the kind's collection.
    path: String,
    field_selector: Option<String>,
}

impl Source {
    /// Selects the objects of `K` in all namespaces, or only those called `name`.
    pub(super) fn of<K: Resource<DynamicType = ()>>(name: Option<&str>) -> Self {
        Self { path: K::url_path(&(), None), field_selector: name.map(|name| format!("metadata.name={name}")) }
    }
}

// Objects stay raw JSON until `decode`. Deserializing them inside lists, watch events and responses would instantiate
// each kind's deserializer once per wrapper.
#[derive(Deserialize)]
struct RawWatchEvent<'a> {
    r#type: &'a str,
    #[serde(borrow)]
    object: &'a RawValue,
}

#[derive(Deserialize)]
struct Bookmark {
    metadata: ListMeta,
}

/// Keeps `informer` up to date. Never returns.
pub(super) async fn run<K>(client: Client, source: Source, informer: Informer<K>)
where
    K: api_client::Object,
{
    let mut backoff = BACKOFF;
    loop {
        let result = match list(&client, &source).await {
            Ok((objects, version)) => {
                informer.replaced(objects, version);
                backoff.reset();
                watch_from(&client, &source, &informer, version).await
            }
            Err(error) => Err(error),
        };

        if let Err(error) = result {
            tracing::warn!(%error, kind = source.path, "failed to list or watch; retrying");
            backoff.wait().await;
        }
    }
}

async fn list<K>(client: &Client, source: &Source) -> kube::Result<(Vec<Arc<K>>, u64)>
where
    K: api_client::Object,
{
    let request = Request::new(&source.path);
    let params = ListParams { field_selector: source.field_selector.clone(), ..ListParams::default() };
    let mut objects: Vec<Arc<K>> = Vec::new();
    let collect = |item: RawObject| objects.extend(item.decode_shared::<K>());
    let version = list_each(client, &request, ListFormat::Full, params, collect).await?;
    Ok((objects, version.parse().unwrap_or_default()))
}

/// Watches from `version`, reconnecting after each timeout. Returns `Ok` on 410 Gone, when the caller must relist.
async fn watch_from<K>(client: &Client, source: &Source, informer: &Informer<K>, mut version: u64) -> kube::Result<()>
where
    K: api_client::Object,
{
    let params = WatchParams { field_selector: source.field_selector.clone(), ..WatchParams::default() }
        .timeout(WATCH_TIMEOUT_SECONDS);
    loop {
        let request = Request::new(&source.path).watch(&params, &version.to_string());
        let lines = match client.request_stream(request.map_err(kube::Error::BuildRequest)?).await {
            Ok(stream) => stream.lines(),
            Err(error) if is_expired(&error) => return Ok(()),
            Err(error) => return Err(error),
        };
        let mut lines = std::pin::pin!(lines);
        while let Some(line) = lines.try_next().await.map_err(kube::Error::ReadEvents)? {
            let event: RawWatchEvent<'_> = serde_json::from_str(&line).map_err(kube::Error::SerdeError)?;
            match event.r#type {
                "ADDED" | "MODIFIED" => {
                    let item = RawObject::new(event.object.to_owned());
                    version = version.max(store::version(&item));
                    match item.decode_shared() {
                        Some(object) => informer.applied(object),
                        None => informer.bookmark(version),
                    }
                }
                "DELETED" => {
                    let item = RawObject::new(event.object.to_owned());
                    version = version.max(store::version(&item));
                    if let Some(object) = item.decode_shared().or_else(|| item.tombstone::<K>().map(Arc::new)) {
                        informer.deleted(&object);
                    }
                }
                "BOOKMARK" => {
                    let bookmark: Bookmark = decode(event.object)?;
                    let bookmark_version = bookmark.metadata.resource_version.parse::<u64>().unwrap_or_default();
                    version = version.max(bookmark_version);
                    informer.bookmark(bookmark_version);
                }
                _ => {
                    let status: Status = decode(event.object)?;
                    return if status.code == 410 { Ok(()) } else { Err(kube::Error::Api(Box::new(status))) };
                }
            }
        }
    }
}

fn decode<T: DeserializeOwned>(text: &RawValue) -> kube::Result<T> {
    serde_json::from_str(text.get()).map_err(kube::Error::SerdeError)
}

fn is_expired(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == 410)
}
