//! Requests and decodes compressed watches.

use std::{
    io::{self, Write},
    mem,
};

use bytes::Bytes;
use flate2::write::DeflateDecoder;
use http::{HeaderMap, HeaderValue, Uri, header};

/// The API server's content coding for watches: an unterminated raw DEFLATE stream with a sync flush after each event.
const CONTENT_CODING: &str = "coracle-deflate";

/// Returns the `Accept-Encoding` for a request, if its response is worth compressing.
pub(super) fn accept_encoding(uri: &Uri, is_metered: bool) -> Option<HeaderValue> {
    let has = |prefix| uri.query().unwrap_or_default().split('&').any(|parameter| parameter.starts_with(prefix));
    // A node may watch thousands of single objects, which rarely change, and each decoder has a window of its own.
    let is_collection_watch = has("watch=true") && !has("fieldSelector=metadata.name%3D");
    (is_metered || is_collection_watch).then(|| HeaderValue::from_static(CONTENT_CODING))
}

/// Decodes [`CONTENT_CODING`]. It allocates its window with the first chunk.
#[derive(Default)]
pub(super) struct Decoder(Option<Box<DeflateDecoder<Vec<u8>>>>);

impl Decoder {
    /// Returns a decoder if a response has the coding, and then removes its `Content-Encoding`.
    pub(super) fn for_response(headers: &mut HeaderMap) -> Option<Self> {
        if headers.get(header::CONTENT_ENCODING)? != CONTENT_CODING {
            return None;
        }
        headers.remove(header::CONTENT_ENCODING);
        Some(Self::default())
    }

    /// Returns all output that `chunk` completes.
    pub(super) fn decode(&mut self, chunk: &[u8]) -> io::Result<Bytes> {
        let decoder = self.0.get_or_insert_with(|| Box::new(DeflateDecoder::new(Vec::new())));
        decoder.write_all(chunk)?;
        decoder.flush()?;
        Ok(mem::take(decoder.get_mut()).into())
    }
}

#[cfg(test)]
mod tests {
    use flate2::{Compression, write::DeflateEncoder};
    use kube::{
        api::{ListParams, WatchParams},
        core::Request,
    };

    use super::*;

    fn watch_uri(fields: &str) -> Uri {
        Request::new("/api/v1/pods").watch(&WatchParams::default().fields(fields), "1").unwrap().uri().clone()
    }

    #[test]
    fn ordinary_node_requests_compression_only_for_watches_of_collections() {
        for fields in ["", "spec.nodeName=a"] {
            assert_eq!(accept_encoding(&watch_uri(fields), false).unwrap(), CONTENT_CODING);
        }

        let list = Request::new("/api/v1/pods").list(&ListParams::default()).unwrap();
        assert_eq!(accept_encoding(list.uri(), false), None);
        assert_eq!(accept_encoding(&watch_uri("metadata.name=a"), false), None);
    }

    #[test]
    fn metered_node_requests_compression_for_every_watch() {
        assert_eq!(accept_encoding(&watch_uri("metadata.name=a"), true).unwrap(), CONTENT_CODING);
    }

    #[test]
    fn only_the_decoded_coding_is_removed_from_a_response() {
        for (coding, is_decoded) in [(CONTENT_CODING, true), ("gzip", false)] {
            let mut headers = HeaderMap::from_iter([(header::CONTENT_ENCODING, HeaderValue::from_static(coding))]);
            assert_eq!(Decoder::for_response(&mut headers).is_some(), is_decoded);
            assert_eq!(headers.is_empty(), is_decoded);
        }
    }

    #[test]
    fn each_event_is_decoded_at_once_however_its_frames_are_split() {
        for frame_bytes in [1, 7, 1 << 14] {
            let mut decoder = Decoder::default();
            for repeats in [1, 100_000, 3] {
                // The server may start a new encoder between any two events.
                let mut encoder = DeflateEncoder::new(Vec::new(), Compression::default());
                for event in ["first ".repeat(repeats), "second".to_owned()] {
                    encoder.write_all(event.as_bytes()).unwrap();
                    encoder.flush().unwrap();
                    let encoded = mem::take(encoder.get_mut());

                    let frames = encoded.chunks(frame_bytes);
                    let decoded: Vec<u8> = frames.flat_map(|frame| decoder.decode(frame).unwrap()).collect();
                    assert!(decoded == event.as_bytes(), "frames of {frame_bytes} bytes, {repeats} repeats");
                }
            }
        }
    }

    #[test]
    fn invalid_stream_is_an_error() {
        assert!(Decoder::default().decode(&[0xff; 16]).is_err());
    }
}
