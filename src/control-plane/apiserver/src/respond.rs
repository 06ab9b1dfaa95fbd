//! Constructors for HTTP responses.

use apimachinery::status::Status;
use axum::body::Body;
use http::{HeaderValue, Response, StatusCode, header};
use serde_json::Value;

use crate::pretty;

/// Builds a `text/plain` response.
pub fn text(code: StatusCode, text: impl Into<String>) -> Response<Body> {
    let mut response = Response::new(Body::from(text.into()));
    *response.status_mut() = code;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// Builds a response from already encoded JSON.
pub fn json_bytes(code: StatusCode, bytes: impl Into<Body>) -> Response<Body> {
    let mut response = with_type(code, "application/json", bytes);
    response.extensions_mut().insert(pretty::Json);
    response
}

/// The media type of YAML responses.
pub const YAML: &str = "application/yaml";

/// Builds a response of the given media type.
pub fn with_type(code: StatusCode, media_type: &'static str, body: impl Into<Body>) -> Response<Body> {
    let mut response = Response::new(body.into());
    *response.status_mut() = code;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
    response
}

/// Builds a JSON response with a trailing newline.
pub fn json(code: StatusCode, value: &Value) -> Response<Body> {
    let mut json = Vec::with_capacity(1024);
    serde_json::to_writer(&mut json, value).expect("writing JSON to a Vec cannot fail");
    json.push(b'\n');
    json_bytes(code, json)
}

/// Builds a 200 response with a JSON body, or else the error response.
pub fn result(result: Result<Value, Box<Status>>) -> Response<Body> {
    match result {
        Ok(body) => json(StatusCode::OK, &body),
        Err(failure) => status(&failure),
    }
}

/// Builds an error response from a `Status`, with `Retry-After` if it has `retryAfterSeconds`.
pub fn status(status: &Status) -> Response<Body> {
    let value = serde_json::to_value(status).unwrap_or_default();
    let code = value.get("code").and_then(Value::as_u64).and_then(|code| u16::try_from(code).ok());
    let code = code.and_then(|code| StatusCode::from_u16(code).ok()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let mut response = json(code, &value);
    if let Some(seconds) = value.pointer("/details/retryAfterSeconds").and_then(Value::as_u64) {
        response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from(seconds));
    }
    response
}
