//! `/openapi/v2` and `/openapi/v3`. Documents are generated on demand, and v3 URLs contain a content hash.

use apimachinery::{
    VERSION, kinds,
    openapi::{ResourceSpec, SpecVersion, document as build_document, to_protobuf},
};
use axum::body::Body;
use http::{HeaderValue, Response, StatusCode, header};
use serde_json::{Map, Value, json};
use sha2::{Digest, Sha512};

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
pub fn v2(core: &Core, context: &Context) -> Response<Body> {
    let accepted = context.headers.get(header::ACCEPT).and_then(|accept| accept.to_str().ok()).unwrap_or("*/*");
    let protobuf = PROTOBUF_MEDIA_TYPES.iter().any(|media| accepted.contains(media));
    if !protobuf && !["*/*", "application/*", "application/json"].iter().any(|media| accepted.contains(media)) {
        return respond::status(&fail::not_acceptable());
    }

    let table = core.table();
    let all: Vec<ResourceSpec> = versions(&table)
        .iter()
        .flat_map(|(group, version)| table.resources(group, version))
        .map(|resource| describe(resource))
        .collect();
    let document = build_document(SpecVersion::V2, &all);
    if !protobuf {
        return respond::json(StatusCode::OK, &document);
    }

    let mut response = Response::new(Body::from(to_protobuf(&document)));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(PROTOBUF));
    response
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
                None => format!("/openapi/v3{path}?hash={}", hash(&table, &group, &version)),
            };
            Some((path.trim_start_matches('/').to_owned(), json!({"serverRelativeURL": url})))
        })
        .collect();
    respond::json(StatusCode::OK, &json!({"paths": paths}))
}

/// Serves the OpenAPI v3 document of one group version; `path` is relative to `/openapi/v3`.
pub fn document(core: &Core, context: &Context, path: &str) -> Option<Response<Body>> {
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

    let etag = format!("\"{}\"", hash(&table, group, version));
    let matches = context.headers.get(header::IF_NONE_MATCH).is_some_and(|value| value.as_bytes() == etag.as_bytes());
    let mut response = if matches {
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        response
    } else {
        let described: Vec<ResourceSpec> = resources.iter().map(|resource| describe(resource)).collect();
        respond::json(StatusCode::OK, &build_document(SpecVersion::V3, &described))
    };
    if let Ok(etag) = HeaderValue::from_str(&etag) {
        response.headers_mut().insert(header::ETAG, etag);
    }
    Some(response)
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
fn hash(table: &Table, group: &str, version: &str) -> String {
    let mut digest = Sha512::new();
    digest.update(VERSION);
    for resource in table.resources(group, version) {
        digest.update(format!("\0{}\0{}", resource.name, resource.kind));
        if let Some(schema) = resource.custom.as_ref().and_then(|custom| custom.schema.as_ref()) {
            digest.update(schema.to_string());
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
            Some(custom) => Some(custom.schema.clone().unwrap_or_else(|| json!({"type": "object"}).into())),
            None => {
                resource_metrics::is_metrics_resource(resource).then(|| resource_metrics::schema(&resource.kind).into())
            }
        },
    }
}
