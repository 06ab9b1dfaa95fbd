//! The metadata-only list-and-watch loop for one resource.

use std::{collections::HashSet, sync::Arc, time::Duration};

use component_base::Backoff;
use futures::TryStreamExt;
use kube::{
    Client,
    api::{ListParams, WatchParams},
    core::{Request, WatchEvent},
};

use super::{InventoryEvent, PartialObject, Resource};
use crate::framework::{ListFormat, list_each};

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(30));
const WATCH_TIMEOUT_SECONDS: u32 = 290;

/// Passes every object of `resource`, and every later change, to `emit`. Never returns.
pub(super) async fn run(client: &Client, resource: &Arc<Resource>, mut emit: impl FnMut(InventoryEvent)) {
    let mut backoff = BACKOFF;
    loop {
        let result = match list(client, resource, &mut emit).await {
            Ok(version) => {
                backoff.reset();
                watch_from(client, resource, version, &mut emit).await
            }
            Err(error) => Err(error),
        };

        if let Err(error) = result {
            tracing::debug!(%error, resource = resource.plural, "failed to list or watch; retrying");
            backoff.wait().await;
        }
    }
}

async fn list(
    client: &Client,
    resource: &Arc<Resource>,
    emit: &mut impl FnMut(InventoryEvent),
) -> kube::Result<String> {
    let request = Request::new(resource.path(""));
    let mut uids = HashSet::new();
    let apply = |object: PartialObject| {
        uids.insert(object.metadata.uid.clone());
        emit(InventoryEvent::Applied(resource.clone(), object.metadata));
    };
    let version = list_each(client, &request, ListFormat::Metadata, ListParams::default(), apply).await?;

    emit(InventoryEvent::Listed(resource.clone(), uids));
    Ok(version)
}

/// Watches from `version`. Returns `Ok` on 410 Gone, when the caller must relist.
async fn watch_from(
    client: &Client,
    resource: &Arc<Resource>,
    mut version: String,
    emit: &mut impl FnMut(InventoryEvent),
) -> kube::Result<()> {
    let params = WatchParams::default().timeout(WATCH_TIMEOUT_SECONDS);
    loop {
        let request = Request::new(resource.path("")).watch_metadata(&params, &version);
        let events = client.request_events::<PartialObject>(request.map_err(kube::Error::BuildRequest)?).await;
        let mut events = match events {
            Ok(events) => std::pin::pin!(events),
            Err(kube::Error::Api(status)) if status.code == 410 => return Ok(()),
            Err(error) => return Err(error),
        };

        while let Some(event) = events.try_next().await? {
            match event {
                WatchEvent::Added(object) | WatchEvent::Modified(object) => {
                    version.clone_from(&object.metadata.resource_version);
                    emit(InventoryEvent::Applied(resource.clone(), object.metadata));
                }
                WatchEvent::Deleted(object) => {
                    version.clone_from(&object.metadata.resource_version);
                    emit(InventoryEvent::Deleted(resource.clone(), object.metadata));
                }
                WatchEvent::Bookmark(bookmark) => version = bookmark.metadata.resource_version,
                WatchEvent::Error(status) if status.code == 410 => return Ok(()),
                WatchEvent::Error(status) => return Err(kube::Error::Api(status)),
            }
        }
    }
}
