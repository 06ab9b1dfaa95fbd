//! Builds the response for a file: validators, conditional requests, ranges and the body.

use std::{ops::Range, sync::Arc};

use futures::TryStreamExt;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, header};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use images::assets::{Content, File};
use net_utils::negotiation::members;
use wasmtime_wasi_http::WasiBody;

use super::{
    Site,
    headers::{Selection, negotiate, select_range},
};
use crate::{
    http::{Request, Response, failure_response, full_body, text_response},
    trigger::invocation::{FailureReason, Invoker},
};

impl Site {
    pub(super) fn file_response(&self, file: &File, request: &Request, invoker: &Arc<Invoker>) -> Response {
        let conditions = request.headers();
        let range = conditions.get(header::RANGE).filter(|_| request.method() == Method::GET);
        // Clients cannot decode a part of a compressed representation.
        let (content, coding) = if range.is_some() { (&file.identity, None) } else { negotiate(file, conditions) };
        let etag = ["\"", content.hash.as_str(), "\""].concat();

        let matches = |tag: &str| tag == "*" || tag == etag;
        if conditions.contains_key(header::IF_MATCH) && !members(conditions, header::IF_MATCH).any(matches) {
            return text_response(StatusCode::PRECONDITION_FAILED, "");
        }

        let is_fresh = members(conditions, header::IF_NONE_MATCH).any(|tag| matches(tag.trim_start_matches("W/")));
        let range = range.filter(|_| conditions.get(header::IF_RANGE).is_none_or(|tag| *tag == *etag));
        let range = range.and_then(|range| range.to_str().ok());
        let length = content.length;

        let mut headers = cache_headers(file);
        insert(&mut headers, header::ETAG, etag);
        if is_fresh {
            return assemble(StatusCode::NOT_MODIFIED, headers, full_body(""));
        }

        headers.insert(header::ACCEPT_RANGES, HeaderValue::from_static("bytes"));
        let (status, part) = match range.map_or(Selection::Whole, |range| select_range(range, length)) {
            Selection::Whole => (StatusCode::OK, 0..length),
            Selection::Part(part) => {
                insert(&mut headers, header::CONTENT_RANGE, format!("bytes {}-{}/{length}", part.start, part.end - 1));
                (StatusCode::PARTIAL_CONTENT, part)
            }
            Selection::Unsatisfiable => {
                insert(&mut headers, header::CONTENT_RANGE, format!("bytes */{length}"));
                return assemble(StatusCode::RANGE_NOT_SATISFIABLE, headers, full_body(""));
            }
        };
        describe(&mut headers, file, coding);
        self.with_body(status, headers, content, part, request, invoker)
    }

    /// Conditions and ranges do not apply to an error page.
    pub(super) fn not_found_page(&self, file: &File, request: &Request, invoker: &Arc<Invoker>) -> Response {
        let (content, coding) = negotiate(file, request.headers());
        let mut headers = cache_headers(file);
        describe(&mut headers, file, coding);
        self.with_body(StatusCode::NOT_FOUND, headers, content, 0..content.length, request, invoker)
    }

    fn with_body(
        &self,
        status: StatusCode,
        mut headers: HeaderMap,
        content: &Content,
        part: Range<u64>,
        request: &Request,
        invoker: &Arc<Invoker>,
    ) -> Response {
        headers.insert(header::CONTENT_LENGTH, HeaderValue::from(part.end - part.start));
        if request.method() == Method::HEAD || part.is_empty() {
            return assemble(status, headers, full_body(""));
        }

        // `Index::read` has checked that the content lies within the layer.
        let start = self.index_bytes + content.offset;
        let range = start + part.start..start + part.end;
        if let Some(bytes) = self.layer.cached(&range) {
            return assemble(status, headers, full_body(bytes));
        }

        // A stopping container waits for the download.
        let in_flight = match invoker.begin_request() {
            Ok(in_flight) => in_flight,
            Err(reason) => return failure_response(reason),
        };
        let invoker = invoker.clone();
        let chunks = self.layer.clone().stream(range, part == (0..content.length));
        let frames = chunks.map_ok(Frame::data).map_err(move |error| {
            let _in_flight = &in_flight;
            invoker.failures.record(FailureReason::NoResponse, format_args!("failed to read a static file: {error}"));
            wasmtime_wasi_http::Error::InternalError(None)
        });
        assemble(status, headers, StreamBody::new(frames).boxed_unsync())
    }
}

/// Adds the final slash to a path that has resolved to [`super::routing::Route::Directory`]. It is thus a prefix of a
/// path in the index, none of which can name another host.
pub(super) fn redirect_to_directory(path: &str, uri: &Uri) -> Response {
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    redirect(StatusCode::MOVED_PERMANENTLY, format!("{path}/{query}"))
}

pub(super) fn redirect(status: StatusCode, location: String) -> Response {
    let mut headers = revalidated();
    insert(&mut headers, header::LOCATION, location);
    assemble(status, headers, full_body(""))
}

pub(super) fn not_found() -> Response {
    let mut response = text_response(StatusCode::NOT_FOUND, "not found\n");
    response.headers_mut().extend(revalidated());
    response
}

/// The next deployment can change any response, so a cache must revalidate it on each use.
pub(super) fn revalidated() -> HeaderMap {
    // The capacity is that of the largest response.
    let mut headers = HeaderMap::with_capacity(10);
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    headers
}

fn cache_headers(file: &File) -> HeaderMap {
    let mut headers = revalidated();
    if file.gzip.is_some() {
        headers.insert(header::VARY, HeaderValue::from_static("accept-encoding"));
    }
    headers
}

fn describe(headers: &mut HeaderMap, file: &File, coding: Option<&'static str>) {
    insert(headers, header::CONTENT_TYPE, file.content_type.clone());
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    if let Some(coding) = coding {
        headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static(coding));
    }
}

/// All values come from a validated index or URI.
fn insert(headers: &mut HeaderMap, name: HeaderName, value: String) {
    if let Ok(value) = HeaderValue::try_from(value.into_bytes()) {
        headers.insert(name, value);
    }
}

fn assemble(status: StatusCode, headers: HeaderMap, body: WasiBody) -> Response {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    *response.headers_mut() = headers;
    response
}
