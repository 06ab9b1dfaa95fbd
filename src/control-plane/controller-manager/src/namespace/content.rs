//! Lists and deletes the objects of one resource in a namespace. Memory stays small however many there are.

use std::collections::BTreeMap;

use futures::{StreamExt, TryStreamExt, stream};
use kube::{
    Client,
    api::{DeleteParams, ListParams},
    core::{ListMeta, Request},
};
use serde::Deserialize;

use crate::{framework::ignore_not_found, inventory::PartialObject};

const PAGE_SIZE: u32 = 500;
/// Concurrent deletions share a sync of the store.
const CONCURRENT_DELETES: usize = 32;

/// A summary of the objects of one resource.
#[derive(Debug, Default)]
pub struct Content {
    /// The number of objects, including terminating ones.
    pub count: usize,
    /// The number of objects by finalizer.
    pub finalizers: BTreeMap<String, usize>,
    /// The names of the objects that are not terminating.
    pub undeleted: Vec<String>,
}

#[derive(Deserialize)]
struct Page {
    #[serde(default)]
    metadata: ListMeta,
    #[serde(default)]
    items: Vec<PartialObject>,
}

/// Deletes the objects of `collection` that are not terminating yet, and returns what remains.
pub async fn delete_all(client: &Client, collection: &Request) -> kube::Result<Content> {
    let content = list(client, collection).await?;
    if content.undeleted.is_empty() {
        return Ok(content);
    }

    let names = stream::iter(content.undeleted).map(Ok);
    names.try_for_each_concurrent(CONCURRENT_DELETES, |name| delete(client, collection, name)).await?;
    list(client, collection).await
}

async fn delete(client: &Client, collection: &Request, name: String) -> kube::Result<()> {
    let request = collection.delete(&name, &DeleteParams::background()).map_err(kube::Error::BuildRequest)?;
    ignore_not_found(client.request_text(request).await)
}

async fn list(client: &Client, collection: &Request) -> kube::Result<Content> {
    let mut content = Content::default();
    let mut params = ListParams::default().limit(PAGE_SIZE);
    loop {
        let request = collection.list_metadata(&params).map_err(kube::Error::BuildRequest)?;
        let page: Page = match api_client::request(client, request).await {
            // The resource was removed in the meantime or is not served yet.
            Err(kube::Error::Api(status)) if matches!(status.code, 404 | 405) => return Ok(Content::default()),
            response => response?,
        };

        content.count += page.items.len();
        for PartialObject { metadata } in page.items {
            metadata.finalizers.into_iter().for_each(|name| *content.finalizers.entry(name).or_default() += 1);
            content.undeleted.extend(metadata.deletion_timestamp.is_none().then_some(metadata.name));
        }

        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            return Ok(content);
        }
    }
}
