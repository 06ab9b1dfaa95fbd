//! Routing and REST handlers for requests that have passed the handler chain.

pub mod apply;
pub mod body;
pub(crate) mod costly;
mod create;
pub(crate) mod deflate;
mod delete;
#[cfg(test)]
mod fuzz;
pub mod gojson;
pub(crate) mod json_patch;
mod list;
mod list_body;
pub mod negotiate;
pub mod options;
pub mod patch;
mod paths;
pub(crate) mod protobuf;
mod read;
mod render;
pub mod selectors;
mod update;
mod watch;
mod written;
mod yaml_duplicates;

use std::sync::Arc;

use apimachinery::{
    budget::{MESSAGES_MAX, abbreviate},
    status::Status,
};
use auth::UserInfo;
use axum::body::Body;
use http::{HeaderMap, Request, Response, StatusCode, Uri, header};
use parking_lot::Mutex;
use tower::ServiceExt;

pub use self::{
    create::{check_namespace, create_object},
    delete::{DeleteOutcome, delete_object},
    render::Renderer,
    update::{UpdatedObject, check_name, update_object},
    written::Written,
};
use crate::{
    aggregator::{self, ApiService},
    chain::RequestInfo,
    core::Core,
    custom_metrics, fail,
    registry::strategy,
    resource_metrics,
    resources::{Resource, Table},
    respond, reviews, subresources, written_files,
};

/// Maximum length of a warning. Clients limit the total size of the headers.
const WARNING_BYTES_MAX: usize = 1024;

/// An API error, sent to the client as a `Status`.
pub type Failure = Box<Status>;

/// The result of a request handler.
pub type HandlerResult = Result<Response<Body>, Failure>;

/// Collects the `Warning` headers of a response. Clones share the list.
#[derive(Debug, Clone, Default)]
pub struct Warnings(Arc<Mutex<Vec<String>>>);

impl Warnings {
    /// Adds a warning, unless it is a duplicate or there are enough.
    pub fn add(&self, warning: impl Into<String>) {
        let warning = abbreviate(&warning.into(), WARNING_BYTES_MAX).into_owned();
        let mut warnings = self.0.lock();
        if warnings.len() < MESSAGES_MAX && !warnings.contains(&warning) {
            warnings.push(warning);
        }
    }

    /// Removes and returns all warnings.
    pub fn take(&self) -> Vec<String> {
        std::mem::take(&mut *self.0.lock())
    }
}

/// An authenticated and authorized request, without its body.
#[derive(Debug, Clone)]
pub struct Context {
    /// Verb, resource, namespace and name.
    pub info: RequestInfo,
    /// The effective user, after impersonation.
    pub user: UserInfo,
    /// The request URI, including the query.
    pub uri: Uri,
    /// The request headers, without credentials.
    pub headers: HeaderMap,
    /// Warnings to send with the response.
    pub warnings: Warnings,
}

impl Context {
    /// Returns the field manager: the `fieldManager` option, else the product in `User-Agent`, else the user name.
    pub fn field_manager(&self, explicit: Option<&str>) -> String {
        if let Some(explicit) = explicit {
            return explicit.to_owned();
        }
        let agent = self.headers.get(header::USER_AGENT).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let product = agent.split('/').next().unwrap_or_default();
        let manager: String = product.chars().filter(|character| !character.is_control()).take(128).collect();
        if manager.is_empty() { self.user.name.clone() } else { manager }
    }
}

/// Dispatches a request to its handler. All handlers but `get` are boxed, or every request would pay for moving the
/// largest future.
///
/// # Errors
/// Returns 404 or 405 if there is no such handler, or the handler's error.
pub async fn route(core: &Arc<Core>, context: Context, request: Request<Body>) -> HandlerResult {
    let info = &context.info;
    let mut table = core.table();
    // Discovery, OpenAPI and unknown resources may depend on a CRD that was only just established.
    if (info.path.starts_with("/apis") || info.path.starts_with("/openapi"))
        && table.find(&info.group, &info.version, &info.resource).is_none()
    {
        Box::pin(crate::custom::sync_table(core)).await;
        table = core.table();
    }

    if let Some(service) = aggregated_service(&table, info) {
        return Box::pin(aggregator::forward(core, &context, service, request)).await;
    }

    if info.is_resource && custom_metrics::is_built_in(&table, &info.group, &info.version) {
        return custom_metrics::handle(core, &context).await;
    }

    if !info.is_resource {
        if info.path.starts_with(service_traffic::stats::ACTIVITY_PATH) {
            return custom_metrics::handle_activity(core, &context).await;
        }
        if info.path.starts_with("/coracle/") {
            return Box::pin(route_extra(core, context, request)).await;
        }
        return Box::pin(paths::route(core, &context)).await;
    }

    let Some(resource) = table.find(&info.group, &info.version, &info.resource) else {
        if !info.group.is_empty() && table.versions(&info.group).is_empty() {
            return Ok(respond::text(StatusCode::NOT_FOUND, "404 page not found\n"));
        }
        return Err(Status::no_resource().into());
    };
    let resource = resource.clone();
    if let Some(warning) = strategy::deprecation(&info.group, &info.version, &info.resource) {
        context.warnings.add(warning);
    }

    if let Some(custom) = &resource.custom {
        if let Some(warning) = &custom.deprecation {
            context.warnings.add(warning);
        }
        if custom.is_terminating && info.verb == "create" {
            let msg = "create not allowed while custom resource definition is terminating";
            return Err(fail::status(405, "MethodNotAllowed", msg, Some(serde_json::json!({}))).into());
        }
    }

    if !is_scope_valid(&resource, info) {
        return Err(Status::no_resource().into());
    }
    if written_files::is_requested(info) {
        return Box::pin(written_files::handle(core, &context)).await;
    }
    if costly::is_costly(core, &context, &resource, &request) {
        let handler = |request| route_resource(core, &context, &resource, request);
        return Box::pin(costly::run(core, &context, &resource, request, handler)).await;
    }
    route_resource(core, &context, &resource, request).await
}

async fn route_resource(
    core: &Arc<Core>,
    context: &Context,
    resource: &Arc<Resource>,
    request: Request<Body>,
) -> HandlerResult {
    let info = &context.info;
    if !info.subresource.is_empty() {
        return Box::pin(subresources::route(core, context, resource, request)).await;
    }
    if !is_verb_allowed(resource, info) {
        return Err(Status::method_not_allowed().into());
    }
    if resource_metrics::is_metrics_resource(resource) {
        return Box::pin(resource_metrics::handle(core, context, resource)).await;
    }
    if !resource.is_stored() {
        return Box::pin(reviews::route(core, context, resource, request)).await;
    }

    match info.verb.as_str() {
        "get" => read::get(core, context, resource).await,
        "list" => Box::pin(list::list(core, context, resource)).await,
        "watch" => Box::pin(watch::watch(core, context, resource, request)).await,
        "create" => Box::pin(create::create(core, context, resource, request)).await,
        "update" => Box::pin(update::update(core, context, resource, None, request)).await,
        "patch" => Box::pin(patch::patch(core, context, resource, None, request)).await,
        "delete" => Box::pin(delete::delete(core, context, resource, request)).await,
        "deletecollection" => Box::pin(delete::collection(core, context, resource, request)).await,
        _ => Err(Status::method_not_allowed().into()),
    }
}

/// Returns the APIService to proxy to, for a resource, discovery or OpenAPI request of an aggregated group version.
fn aggregated_service<'t>(table: &'t Table, info: &RequestInfo) -> Option<&'t Arc<ApiService>> {
    if info.is_resource {
        return table.api_service(&info.group, &info.version);
    }
    let path = info.path.strip_prefix("/openapi/v3").unwrap_or(&info.path);
    let (group, version) = path.strip_prefix("/apis/")?.trim_end_matches('/').split_once('/')?;
    table.api_service(group, version)
}

/// Handles the Coracle-specific paths under `/coracle/`.
async fn route_extra(core: &Core, context: Context, mut request: Request<Body>) -> HandlerResult {
    request.extensions_mut().insert(context.user);
    let Ok(response) = core.extra_routes.clone().oneshot(request).await;
    Ok(response)
}

/// Handles get, update and patch of a subresource that is a view of the whole object, such as `status`.
///
/// # Errors
/// Returns 405 for other verbs, or the handler's error.
pub async fn handle_object_subresource(
    core: &Arc<Core>,
    context: &Context,
    resource: &Arc<Resource>,
    request: Request<Body>,
) -> HandlerResult {
    let subresource = context.info.subresource.clone();
    match context.info.verb.as_str() {
        "get" => read::get(core, context, resource).await,
        "update" => update::update(core, context, resource, Some(&subresource), request).await,
        "patch" => patch::patch(core, context, resource, Some(&subresource), request).await,
        _ => Err(Status::method_not_allowed().into()),
    }
}

/// Returns whether the path exists in the resource's scope. Without a namespace, a namespaced resource has only its collection.
fn is_scope_valid(resource: &Resource, info: &RequestInfo) -> bool {
    if resource.namespaced {
        !info.namespace.is_empty() || info.name.is_empty() || matches!(info.verb.as_str(), "list" | "watch")
    } else {
        info.namespace.is_empty() || resource.name == "namespaces"
    }
}

/// Returns whether the verb is valid for this path, given whether the path has a name and a namespace.
fn is_verb_allowed(resource: &Resource, info: &RequestInfo) -> bool {
    let needs_name = matches!(info.verb.as_str(), "get" | "update" | "patch" | "delete");
    let path_has_name = !info.name.is_empty() && !matches!(info.verb.as_str(), "list" | "watch" | "deletecollection");
    let in_namespace = !resource.namespaced || !info.namespace.is_empty();
    let scope_ok = in_namespace || matches!(info.verb.as_str(), "list" | "watch");
    resource.has_verb(&info.verb) && scope_ok && (needs_name == path_has_name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_keep_the_order_of_their_first_occurrence() {
        let warnings = Warnings::default();
        for warning in ["b", "a", "b", "c", "a"] {
            warnings.add(warning);
        }
        assert_eq!(warnings.take(), ["b", "a", "c"]);
    }
}
