//! gzip compression of responses: which ones qualify, and the changes to their headers.

mod etag;
mod gzip;

use std::sync::Arc;

use http::{HeaderMap, HeaderName, HeaderValue, Method, Version, header, request, response};
use net_utils::negotiation::prefers_gzip;
use tokio::sync::Semaphore;

use super::headers::has_token;
pub use gzip::Gzip;

/// A smaller body already fits in one packet.
const MIN_BYTES: u64 = 1024;
/// The limit on responses that a node compresses at once. Each has an encoder of about 320 KiB, and further ones are sent as they are.
pub const MAX_ENCODERS: usize = 128;

const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
/// Besides `text/*` and the suffixes `+json` and `+xml`.
const COMPRESSIBLE_TYPES: [&str; 12] = [
    "application/javascript",
    "application/json",
    "application/vnd.ms-fontobject",
    "application/wasm",
    "application/x-javascript",
    "application/x-yaml",
    "application/xml",
    "application/yaml",
    "font/otf",
    "font/ttf",
    "image/vnd.microsoft.icon",
    "image/x-icon",
];
/// A `Content-Type` with one of these is a stream of messages, like `text/event-stream` and `application/json;stream=watch`.
const STREAM_MARKERS: [&str; 5] = ["stream", "ndjson", "jsonl", "/grpc", "/connect+"];

/// The properties of a request that determine the encoding of its response.
#[derive(Clone, Copy)]
pub struct Negotiation {
    allows_gzip: bool,
    /// Whether the client's cached copy is one that a proxy compressed.
    revalidates_gzip: bool,
}

impl Negotiation {
    /// Also restores the backend's entity tags in the request's preconditions.
    pub fn start(request: &mut request::Parts) -> Self {
        let headers = &mut request.headers;
        etag::restore(headers, header::IF_MATCH);

        // Without chunks, HTTP/1.0 could not report a truncated body.
        let allows_gzip = request.version != Version::HTTP_10
            && prefers_gzip(headers)
            && !has_token(headers, &header::CACHE_CONTROL, "no-transform")
            && !is_cross_site_with_credentials(headers);
        let revalidates_gzip = allows_gzip && etag::restore(headers, header::IF_NONE_MATCH);
        Self { allows_gzip: allows_gzip && request.method != Method::HEAD, revalidates_gzip }
    }

    /// Updates the head of a response, and returns an encoder if its body must be compressed. `encoders` is `None` if compression
    /// is disabled.
    pub fn finish(
        self,
        response: &mut response::Parts,
        length: Option<u64>,
        encoders: Option<&Arc<Semaphore>>,
    ) -> Option<Box<Gzip>> {
        let headers = &mut response.headers;
        match response.status.as_u16() {
            // A cache finds the copy to refresh by its entity tag.
            304 if self.revalidates_gzip => {
                etag::mark(headers);
                add_vary(headers);
                return None;
            }
            100..=199 | 204..=206 | 304 => return None,
            _ => {}
        }

        let encoders = encoders?;
        if length.is_some_and(|length| length < MIN_BYTES) || !is_compressible(headers) {
            return None;
        }
        add_vary(headers);
        if !self.allows_gzip {
            return None;
        }

        let permit = encoders.clone().try_acquire_owned().ok()?;
        headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        headers.remove(header::CONTENT_LENGTH);
        // The backend's ranges are those of the uncompressed body.
        headers.remove(header::ACCEPT_RANGES);
        etag::mark(headers);
        Some(Box::new(Gzip::new(permit)))
    }
}

/// BREACH recovers a secret from the compressed sizes of responses to requests that another site makes a logged-in browser send.
fn is_cross_site_with_credentials(headers: &HeaderMap) -> bool {
    has_token(headers, &SEC_FETCH_SITE, "cross-site")
        && (headers.contains_key(header::COOKIE) || headers.contains_key(header::AUTHORIZATION))
}

fn is_compressible(headers: &HeaderMap) -> bool {
    let forbids_compression = |(name, value): (&HeaderName, &HeaderValue)| match name.as_str() {
        "content-encoding" | "content-range" => true,
        // Compression would invalidate these.
        "content-digest" | "repr-digest" | "content-md5" | "digest" => true,
        "x-accel-buffering" => value.as_bytes().eq_ignore_ascii_case(b"no"),
        _ => false,
    };
    headers.get(header::CONTENT_TYPE).is_some_and(|value| is_compressible_type(value.as_bytes()))
        && !headers.iter().any(forbids_compression)
        && !has_token(headers, &header::CACHE_CONTROL, "no-transform")
}

fn is_compressible_type(content_type: &[u8]) -> bool {
    let essence = content_type.split(|byte| *byte == b';').next().unwrap_or_default().trim_ascii();
    let equals = |bytes: &[u8], text: &str| bytes.eq_ignore_ascii_case(text.as_bytes());
    let has_suffix = |suffix: &str| essence.rchunks(suffix.len()).next().is_some_and(|end| equals(end, suffix));
    let contains = |marker: &str| content_type.windows(marker.len()).any(|window| equals(window, marker));

    let is_listed = essence.get(..5).is_some_and(|start| equals(start, "text/"))
        || has_suffix("+json")
        || has_suffix("+xml")
        || COMPRESSIBLE_TYPES.into_iter().any(|listed| equals(essence, listed));
    is_listed && !STREAM_MARKERS.into_iter().any(contains)
}

fn add_vary(headers: &mut HeaderMap) {
    if !has_token(headers, &header::VARY, "accept-encoding") && !has_token(headers, &header::VARY, "*") {
        headers.append(header::VARY, HeaderValue::from_static("Accept-Encoding"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weights_decide_whether_gzip_is_accepted() {
        let accepts =
            |value| prefers_gzip(&HeaderMap::from_iter([(header::ACCEPT_ENCODING, HeaderValue::from_static(value))]));

        for value in ["gzip", "br, GZIP", "*", "gzip ; Q=0.001", "identity;q=0.5, gzip;q=0.5", "*;q=0, gzip"] {
            assert!(accepts(value), "{value}");
        }
        for value in ["", "br", "gzipped", "gzip;q=0.0", "*, gzip;q=0", "gzip;q=0.5, identity", "gzip;q=", "*;q=NaN"] {
            assert!(!accepts(value), "{value}");
        }
    }

    #[test]
    fn text_is_compressible_unless_it_is_a_stream() {
        for value in ["text/html; charset=utf-8", "Application/JSON ;a=b", "image/svg+xml", "application/ld+json"] {
            assert!(is_compressible_type(value.as_bytes()), "{value}");
        }
        for value in [
            "",
            "image/png",
            "application/octet-stream",
            "Text/Event-Stream",
            "application/x-ndjson",
            "text/x-ndjson",
            "application/stream+json",
            "application/json;stream=watch",
            "application/json-seq",
            "application/grpc+json",
            "application/grpc-web+json",
            "application/connect+json",
            "multipart/x-mixed-replace",
        ] {
            assert!(!is_compressible_type(value.as_bytes()), "{value}");
        }
    }
}
