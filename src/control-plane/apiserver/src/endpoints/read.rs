//! The `get` verb.

use std::sync::Arc;

use apimachinery::status::Status;

use super::{Context, HandlerResult, Renderer, list};
use crate::{core::Core, custom::convert_entries, fail, keys, query::Query, resources::Resource};

/// Handles a get request from the watch cache.
pub async fn get(core: &Arc<Core>, context: &Context, resource: &Arc<Resource>) -> HandlerResult {
    let renderer = Renderer::negotiate(core, context, resource)?;
    match Query::from_uri(&context.uri).text("resourceVersion").map(list::parse_version) {
        None | Some(Ok(0)) => core.cacher.sync().await?,
        Some(Ok(revision)) => list::wait_for_revision(core, revision).await?,
        Some(Err(msg)) => return Err(Status::unknown(msg).into()),
    };

    let info = &context.info;
    let namespace = resource.namespace_of(info);
    let entry = resource.get(&core.cacher, &keys::object(namespace, &info.name))?;
    let Some(entry) = entry else {
        return Err(fail::not_found(&resource.group, &resource.name, &info.name).into());
    };
    if resource.custom.is_none() {
        return renderer.entry(&entry);
    }
    let converted = convert_entries(core, resource, vec![entry.clone()]).await?;
    renderer.entry(converted.first().unwrap_or(&entry))
}
