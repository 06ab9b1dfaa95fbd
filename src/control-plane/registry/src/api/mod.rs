//! The OCI distribution API: routing, access control and the two listings.

mod blobs;
mod manifests;
mod referrers;
mod route;

use std::{collections::HashMap, sync::Arc};

use auth::UserInfo;
use axum::{
    Json, Router,
    body::Body,
    response::{IntoResponse, Response},
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, header};
use serde_json::{Value, json};

use self::route::{Endpoint, Route};
use crate::{
    AccessControl, AccessError, PATH, Registry,
    access::{self, Verb},
    error::Error,
    names::Name,
};

const API_VERSION: HeaderName = HeaderName::from_static("docker-distribution-api-version");
const CONTENT_DIGEST: HeaderName = HeaderName::from_static("docker-content-digest");
const METHOD_NOT_ALLOWED: Error = Error::NotAllowed("the endpoint does not support this method");

pub fn router(registry: Arc<Registry>, access: Arc<dyn AccessControl>) -> Router {
    Router::new().fallback(move |request: Request<Body>| {
        let registry = registry.clone();
        let access = access.clone();
        async move {
            let mut response = handle(&registry, &*access, request).await.into_response();
            let headers = response.headers_mut();
            headers.insert(API_VERSION, HeaderValue::from_static("registry/2.0"));
            headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
            response
        }
    })
}

/// An authenticated request, without its body.
struct Context<'a> {
    registry: &'a Registry,
    access: &'a dyn AccessControl,
    user: UserInfo,
    method: Method,
    headers: HeaderMap,
    query: HashMap<String, String>,
}

async fn handle(registry: &Registry, access: &dyn AccessControl, request: Request<Body>) -> Result<Response, Error> {
    let (mut request, body) = request.into_parts();
    access::basic_to_bearer(&mut request.headers)?;
    let user = access.authenticate(&mut request).await?;

    let route = Route::parse(request.uri.path())?;
    let query = url::form_urlencoded::parse(request.uri.query().unwrap_or_default().as_bytes()).into_owned().collect();
    let context = Context { registry, access, user, method: request.method, headers: request.headers, query };
    match route {
        Route::Repository(name, endpoint) => handle_repository(&context, &name, endpoint, body).await,
        _ if !context.method.is_safe() => Err(METHOD_NOT_ALLOWED),
        // Clients learn the authentication scheme from this challenge.
        Route::Version if access::is_anonymous(&context.user) => Err(AccessError::Unauthenticated.into()),
        Route::Version => Ok(Json(json!({})).into_response()),
        Route::Catalog => list_repositories(&context).await,
    }
}

async fn handle_repository(
    context: &Context<'_>,
    name: &Name,
    endpoint: Endpoint,
    body: Body,
) -> Result<Response, Error> {
    let verb = match (&endpoint, &context.method) {
        (Endpoint::Uploads | Endpoint::Upload(_), _) => Verb::Create,
        (_, &Method::GET | &Method::HEAD) => Verb::Get,
        (_, &Method::DELETE) => Verb::Delete,
        _ => Verb::Create,
    };
    context.authorize(verb, Some(name)).await?;

    match (endpoint, &context.method) {
        (Endpoint::Tags, &Method::GET) => list_tags(context, name).await,
        (Endpoint::Manifest(reference), &Method::GET | &Method::HEAD) => {
            manifests::get(context, name, &reference).await
        }
        (Endpoint::Manifest(reference), &Method::PUT) => manifests::put(context, name, &reference, body).await,
        (Endpoint::Manifest(reference), &Method::DELETE) => manifests::delete(context, name, &reference).await,
        (Endpoint::MalformedTag, &Method::PUT) => Err(Error::InvalidTag),
        (Endpoint::MalformedTag, &Method::GET | &Method::HEAD | &Method::DELETE) => Err(Error::UnknownManifest),
        (Endpoint::Referrers(subject), &Method::GET) => referrers::list(context, name, subject).await,
        (Endpoint::Blob(digest), &Method::GET | &Method::HEAD) => blobs::get(context, name, digest).await,
        (Endpoint::Blob(digest), &Method::DELETE) => blobs::delete(context, name, digest).await,
        (Endpoint::Uploads, &Method::POST) => blobs::start_upload(context, name, body).await,
        (Endpoint::Upload(id), _) => blobs::continue_upload(context, name, &id, body).await,
        _ => Err(METHOD_NOT_ALLOWED),
    }
}

impl Context<'_> {
    /// An anonymous request that is denied gets a challenge, so that the client retries with its credentials.
    async fn authorize(&self, verb: Verb, name: Option<&Name>) -> Result<(), AccessError> {
        match self.access.authorize(&access::attributes(&self.user, verb, name)).await {
            Err(AccessError::Forbidden(_)) if access::is_anonymous(&self.user) => Err(AccessError::Unauthenticated),
            result => result,
        }
    }

    fn header(&self, name: HeaderName) -> Option<&str> {
        self.headers.get(name).and_then(|value| value.to_str().ok())
    }

    fn parameter(&self, name: &str) -> Option<&str> {
        self.query.get(name).map(String::as_str)
    }

    /// The current time in Unix seconds.
    fn now(&self) -> i64 {
        self.registry.clock.now().as_second()
    }
}

async fn list_repositories(context: &Context<'_>) -> Result<Response, Error> {
    context.authorize(Verb::List, None).await?;
    let repositories = context.registry.metadata.list().await?;
    let names = repositories.iter().filter(|(_, repository)| !repository.manifests.is_empty());
    let names = names.map(|(name, _)| name.as_str()).collect();
    paginate(context, "_catalog", names, |names| json!({"repositories": names}))
}

async fn list_tags(context: &Context<'_>, name: &Name) -> Result<Response, Error> {
    let repository = context.registry.metadata.get(name).await?;
    if repository.is_empty() {
        return Err(Error::UnknownRepository);
    }
    let tags = repository.tags.keys().map(String::as_str).collect();
    paginate(context, &format!("{name}/tags/list"), tags, |tags| json!({"name": name.as_str(), "tags": tags}))
}

/// Responds with the `n` items after `last`, and links to the next page if there is one. The order is
/// case-insensitive.
fn paginate(
    context: &Context<'_>,
    path: &str,
    mut items: Vec<&str>,
    body: impl FnOnce(&[&str]) -> Value,
) -> Result<Response, Error> {
    let limit = context.parameter("n").map_or(Ok(usize::MAX), str::parse).map_err(|_| Error::InvalidParameter("n"))?;
    let after = context.parameter("last").unwrap_or_default();
    let sort_key = |item: &str| (item.to_ascii_lowercase(), item.to_owned());
    items.sort_by_cached_key(|item| sort_key(item));
    let rest = &items[items.partition_point(|item| sort_key(item) <= sort_key(after))..];
    let page = &rest[..limit.min(rest.len())];

    let last = page.last().filter(|_| page.len() < rest.len());
    let link = last.map(|last| [(header::LINK, format!("<{PATH}/{path}?n={limit}&last={last}>; rel=\"next\""))]);
    Ok((link, Json(body(page))).into_response())
}
