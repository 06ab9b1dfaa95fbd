//! The parts of an HTTP message, in both directions.

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, header::CONTENT_LENGTH};
use http_body_util::{BodyExt, Full};
use wasmtime_wasi_http::{DEFAULT_FORBIDDEN_HEADERS, WasiBody};

pub(super) use super::bindings::fermyon::spin::http_types::{HttpError, Method, Request, Response};
use crate::MemoryCharge;

/// Spin's limit.
const BODY_BYTES_MAX: usize = 128 << 20;

pub(super) const METHODS: [(Method, http::Method); 7] = [
    (Method::Get, http::Method::GET),
    (Method::Post, http::Method::POST),
    (Method::Put, http::Method::PUT),
    (Method::Delete, http::Method::DELETE),
    (Method::Patch, http::Method::PATCH),
    (Method::Head, http::Method::HEAD),
    (Method::Options, http::Method::OPTIONS),
];

pub(super) enum BodyError {
    /// The body exceeds [`BODY_BYTES_MAX`] or the container's free memory.
    TooLarge,
    Read(wasmtime_wasi_http::Error),
}

pub(super) fn header_list(headers: &HeaderMap) -> Vec<(String, String)> {
    headers.iter().map(|(name, value)| (name.to_string(), String::from_utf8_lossy(value.as_bytes()).into())).collect()
}

/// Leaves out the framing headers, which the host sets as it does for `wasi:http`.
pub(super) fn header_map(list: Vec<(String, String)>) -> Result<HeaderMap, http::Error> {
    let mut headers = HeaderMap::new();
    for (name, value) in list {
        let name = HeaderName::try_from(name)?;
        if name != CONTENT_LENGTH && !DEFAULT_FORBIDDEN_HEADERS.contains(&name) {
            headers.try_append(name, HeaderValue::from_bytes(value.as_bytes())?)?;
        }
    }
    Ok(headers)
}

pub(super) async fn read_body(mut body: WasiBody, charge: &mut dyn MemoryCharge) -> Result<Vec<u8>, BodyError> {
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        let Ok(data) = frame.map_err(BodyError::Read)?.into_data() else { continue };
        let size = bytes.len() + data.len();
        if size > BODY_BYTES_MAX || charge.resize(size).is_err() {
            return Err(BodyError::TooLarge);
        }
        bytes.extend_from_slice(&data);
    }
    Ok(bytes)
}

/// Returns a body that stays charged until it has been sent, which can be long after its instance has exited.
pub(super) fn charged_body(bytes: Vec<u8>, mut charge: Box<dyn MemoryCharge>) -> wasmtime::Result<WasiBody> {
    struct Buffer {
        bytes: Vec<u8>,
        _charge: Box<dyn MemoryCharge>,
    }

    impl AsRef<[u8]> for Buffer {
        fn as_ref(&self) -> &[u8] {
            &self.bytes
        }
    }

    charge.resize(bytes.len())?;
    Ok(Full::new(Bytes::from_owner(Buffer { bytes, _charge: charge })).map_err(|never| match never {}).boxed_unsync())
}
