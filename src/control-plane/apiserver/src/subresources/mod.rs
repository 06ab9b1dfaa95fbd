//! Subresources: views of an object, such as `status` and `scale`, and actions on it, such as `exec` and `eviction`.

mod binding;
mod eviction;
mod kubelet;
mod log;
mod namespace;
mod proxy;
mod scale;
mod stream;
mod token;
pub mod websocket;

use std::sync::Arc;

use apimachinery::status::Status;
use axum::body::Body;
use http::{Method, Request};

pub use self::{
    binding::bind_named,
    kubelet::{Backend, DialError, KubeletClient, dial, locate, request},
    proxy::{backend, forward, send},
    scale::build_scale,
};
use crate::{
    core::Core,
    endpoints::{self, Context, HandlerResult},
    resources::Resource,
};

/// Dispatches a subresource request to its handler.
///
/// # Errors
/// Returns 404 for an unknown subresource, 405 for an unsupported verb, or the handler's error.
pub async fn route(
    core: &Arc<Core>,
    context: &Context,
    resource: &Arc<Resource>,
    request: Request<Body>,
) -> HandlerResult {
    let info = &context.info;
    let sub = resource.subresources.iter().find(|sub| sub.name == info.subresource);
    let sub = sub.ok_or_else(|| Box::new(Status::no_resource()))?;
    if info.name.is_empty() || (resource.namespaced && info.namespace.is_empty()) {
        return Err(Status::method_not_allowed().into());
    }

    // `OPTIONS` has no verb, but the proxy forwards it.
    let is_proxied_options = sub.name == "proxy" && request.method() == Method::OPTIONS;
    if !sub.verbs.contains(&info.verb) && !is_proxied_options {
        return Err(Status::method_not_allowed().into());
    }

    // Infrequent handlers with large futures are boxed.
    match (resource.group.as_str(), resource.name.as_str(), info.subresource.as_str()) {
        ("", "pods", "binding") => binding::bind(core, context, resource, request).await,
        ("", "pods", "eviction") => Box::pin(eviction::evict(core, context, resource, request)).await,
        ("", "pods", "log") => Box::pin(log::log(core, context, resource, request)).await,
        ("", "pods", "exec" | "attach" | "portforward") => {
            Box::pin(stream::stream(core, context, resource, request)).await
        }
        ("", "serviceaccounts", "token") => token::request(core, context, resource, request).await,
        ("", "namespaces", "finalize") => namespace::finalize(core, context, resource, request).await,
        (_, _, "scale") => Box::pin(scale::scale(core, context, resource, request)).await,
        ("", "nodes" | "pods" | "services", "proxy") => Box::pin(proxy::proxy(core, context, resource, request)).await,
        _ => endpoints::handle_object_subresource(core, context, resource, request).await,
    }
}
