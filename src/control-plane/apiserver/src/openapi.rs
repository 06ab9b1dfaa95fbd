//! `/openapi/v2` and `/openapi/v3`. Documents are generated on demand, and never cached. Clients cache
//! them by ETag, which is also the hash in a v3 URL.

use std::sync::Arc;

use apimachinery::{
    VERSION, kinds,
    openapi::{ResourceSpec, SpecVersion, to_json, to_protobuf},
    status::Status,
};
use axum::body::Body;
use http::{HeaderValue, Response, StatusCode, header};
use serde_json::{Map, Value, json};
use sha2::{Digest, Sha512};
use tokio::sync::Semaphore;

use crate::{
    core::Core,
    custom_metrics,
    endpoints::Context,
    fail, resource_metrics,
    resources::{Resource, Table},
    respond,
};

const PROTOBUF: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";
/// Current and legacy media types under which clients request the protobuf encoding.
const PROTOBUF_MEDIA_TYPES: [&str; 3] = [
    PROTOBUF,
    "application/com.github.proto-openapi.spec.v2@v1.0+protobuf",
    "application/com.github.googleapis.gnostic.OpenAPIv2",
];

/// Serves the OpenAPI v2 document, which covers all groups.
pub async fn v2(core: &Core, context: &Context) -> Response<Body> {
    let accepted = context.headers.get(header::ACCEPT).and_then(|accept| accept.to_str().ok()).unwrap_or("*/*");
    let protobuf = PROTOBUF_MEDIA_TYPES.iter().any(|media| accepted.contains(media));
    if !protobuf && !["*/*", "application/*", "application/json"].iter().any(|media| accepted.contains(media)) {
        return respond::status(&fail::not_acceptable());
    }

    let table = core.table();
    let versions = versions(&table);
    let all = versions.iter().flat_map(|(group, version)| table.resources(group, version)).cloned().collect();
    serve(context, if protobuf { Format::Protobuf } else { Format::Json(SpecVersion::V2) }, all).await
}

/// Serves the index of OpenAPI v3 documents. Aggregated APIs are listed with the URL of their own server's document.
pub fn index(core: &Core) -> Response<Body> {
    let table = core.table();
    let paths: Map<String, Value> = versions(&table)
        .into_iter()
        .filter_map(|(group, version)| {
            let path = kinds::base_path(&group, &version);
            let url = match table.api_service(&group, &version) {
                // Omit a server without an OpenAPI v3 document; clients then fall back to v2.
                Some(service) => service.openapi_url.clone()?,
                None => format!("/openapi/v3{path}?hash={}", hash(table.resources(&group, &version))),
            };
            Some((path.trim_start_matches('/').to_owned(), json!({"serverRelativeURL": url})))
        })
        .collect();
    respond::json(StatusCode::OK, &json!({"paths": paths}))
}

/// Serves the OpenAPI v3 document of one group version; `path` is relative to `/openapi/v3`.
pub async fn document(core: &Core, context: &Context, path: &str) -> Option<Response<Body>> {
    let (group, version) = match path.split('/').collect::<Vec<_>>()[..] {
        ["api", version] => ("", version),
        ["apis", group, version] => (group, version),
        _ => return None,
    };
    let table = core.table();
    let resources = table.resources(group, version);
    if resources.is_empty() || custom_metrics::is_built_in(&table, group, version) {
        return None;
    }

    Some(serve(context, Format::Json(SpecVersion::V3), resources.to_vec()).await)
}

#[derive(Clone, Copy)]
enum Format {
    Json(SpecVersion),
    Protobuf,
}

async fn serve(context: &Context, format: Format, resources: Vec<Arc<Resource>>) -> Response<Body> {
    let etag = format!("\"{}\"", hash(&resources));
    let matches = context.headers.get(header::IF_NONE_MATCH).is_some_and(|value| value.as_bytes() == etag.as_bytes());
    let mut response = if matches {
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        response
    } else {
        match generate(format, resources).await {
            Ok(response) => response,
            Err(error) => return respond::status(&Status::internal(error)),
        }
    };

    if let Ok(etag) = HeaderValue::from_str(&etag) {
        response.headers_mut().insert(header::ETAG, etag);
    }
    response.headers_mut().insert(header::VARY, HeaderValue::from_static("Accept"));
    response
}

/// Generates a document off the request threads, since it takes a second with hundreds of CRDs.
async fn generate(format: Format, resources: Vec<Arc<Resource>>) -> Result<Response<Body>, tokio::task::JoinError> {
    /// Bounds the CPU and memory that concurrent requests use.
    static GENERATORS: Semaphore = Semaphore::const_new(2);

    let permit = GENERATORS.acquire().await;
    let task = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        let mut described = resources.iter().map(|resource| describe(resource));
        match format {
            Format::Json(spec_version) => respond::json_bytes(StatusCode::OK, to_json(spec_version, &mut described)),
            Format::Protobuf => {
                let mut response = Response::new(Body::from(to_protobuf(&mut described)));
                response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(PROTOBUF));
                response
            }
        }
    });
    task.await
}

/// The custom metrics API has no objects to describe.
fn versions(table: &Table) -> Vec<(String, String)> {
    let versions = |group: &str| table.versions(group).to_vec();
    table
        .groups()
        .flat_map(|group| versions(group).into_iter().map(move |version| (group.to_owned(), version)))
        .filter(|(group, version)| !custom_metrics::is_built_in(table, group, version))
        .collect()
}

/// Hashes the inputs of a document, so that it need not be generated to compute its ETag.
fn hash(resources: &[Arc<Resource>]) -> String {
    let mut digest = Sha512::new();
    digest.update(VERSION);
    for resource in resources {
        let Resource { group, version, name, kind, namespaced, subresources, .. } = &**resource;
        digest.update(format!("\0{group}/{version}/{name}/{kind}/{}/{namespaced}", resource.list_kind()));
        subresources.iter().for_each(|subresource| digest.update(&subresource.name));
        if let Some(custom) = &resource.custom {
            digest.update(custom.schema.digest());
        }
    }
    hex::encode_upper(digest.finalize())
}

fn describe(resource: &Resource) -> ResourceSpec {
    let subresources = resource.subresources.iter().map(|sub| kinds::Subresource {
        name: sub.name.clone(),
        group: sub.group.clone(),
        version: sub.version.clone(),
        kind: sub.kind.clone(),
        verbs: sub.verbs.clone(),
        accepted_types: Vec::new(),
    });

    ResourceSpec {
        info: kinds::ResourceInfo {
            group: resource.group.clone(),
            version: resource.version.clone(),
            resource: resource.name.clone(),
            singular: resource.singular.clone(),
            kind: resource.kind.clone(),
            namespaced: resource.namespaced,
            verbs: resource.verbs.clone(),
            short_names: resource.short_names.clone(),
            categories: resource.categories.clone(),
            subresources: subresources.collect(),
        },
        list_kind: resource.list_kind(),
        custom: match &resource.custom {
            Some(custom) => Some(custom.schema.decode().unwrap_or_default()),
            None => resource_metrics::is_metrics_resource(resource).then(|| resource_metrics::schema(&resource.kind)),
        },
    }
}
