//! Protobuf responses and watch streams.

use apimachinery::status::Status;
use axum::body::{Body, to_bytes};
use futures::TryStreamExt;
use http::{HeaderValue, Response, StatusCode, header};
use serde_json::json;

use super::{
    MEDIA_TYPE,
    encode::{encode, encode_event},
};
use crate::{pretty, respond};

/// Builds a protobuf response from a JSON object or list. The response is a 500 if it cannot be encoded.
pub fn transcode(code: StatusCode, json: &[u8]) -> Response<Body> {
    match encode(json) {
        Ok(bytes) => respond::with_type(code, MEDIA_TYPE, bytes),
        Err(error) => respond::status(&Status::internal(error)),
    }
}

/// Transcodes the response if it is a failure `Status` from this server.
pub async fn transcode_error(response: Response<Body>) -> Response<Body> {
    if response.status() < StatusCode::BAD_REQUEST || response.extensions().get::<pretty::Json>().is_none() {
        return response;
    }

    let (mut parts, body) = response.into_parts();
    let json = to_bytes(body, usize::MAX).await.unwrap_or_default();
    let Ok(status) = encode(&json) else { return Response::from_parts(parts, Body::from(json)) };
    parts.headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(MEDIA_TYPE));
    Response::from_parts(parts, Body::from(status))
}

/// Transcodes complete lines of JSON watch events. One that cannot be encoded becomes an `ERROR` event.
pub fn transcode_events(lines: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    lines.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()).map(|line| {
        encode_event(line).unwrap_or_else(|error| {
            let event = json!({"type": "ERROR", "object": Status::internal(error)});
            encode_event(event.to_string().as_bytes()).expect("a Status has a protobuf message")
        })
    })
}

/// Transcodes a JSON watch stream to frames, each with a 32-bit length. Its chunks must end on line boundaries.
pub fn frame_events(events: Body) -> Body {
    Body::from_stream(events.into_data_stream().map_ok(|lines| {
        let mut frames = Vec::with_capacity(lines.len());
        for event in transcode_events(&lines) {
            frames.extend((event.len() as u32).to_be_bytes());
            frames.extend(event);
        }
        frames
    }))
}
