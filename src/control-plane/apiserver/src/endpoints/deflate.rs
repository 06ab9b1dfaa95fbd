//! Compresses the watches of nodes. Consecutive events are so alike that most of each becomes a back-reference.
//!
//! The coding is an unterminated raw DEFLATE stream with a sync flush after each event. It has a name of its own because client-go
//! always accepts gzip.
//!
//! An encoder takes about 300 kB, so no watch keeps one. Each event is compressed with only the preceding event as its dictionary.
//! The result is then the same for all nodes that watch a resource, and they share it through the [`DeflateCache`].

use std::{
    collections::BTreeMap,
    io::{self, BufRead},
    sync::Arc,
};

use axum::body::Body;
use bytes::Bytes;
use flate2::{Compress, Compression, FlushCompress};
use futures::StreamExt;
use http::{HeaderMap, HeaderValue, Response, header};
use parking_lot::Mutex;

use crate::chain::RequestInfo;

const CONTENT_CODING: &str = "coracle-deflate";
/// The longest distance of a back-reference in DEFLATE.
const WINDOW_BYTES: usize = 32 * 1024;
/// The header of an uncompressed block that is not the last.
const STORED_BLOCK: u8 = 0;
/// Covers the block headers and the sync marker of a short input.
const OVERHEAD_BYTES: usize = 128;
const CACHE_BYTES_MAX: usize = 4 << 20;

/// Recently compressed events. It is emptied when full, after which a lagging watch compresses its events again.
#[derive(Default)]
pub(crate) struct DeflateCache {
    /// By event and dictionary. Different events differ in their first bytes, so comparing is cheaper than hashing.
    events: BTreeMap<(Bytes, Bytes), Encoded>,
    bytes: usize,
}

/// Compresses the lines of JSON in `response` if the request's headers accept the coding.
pub(super) fn if_accepted(
    cache: &Arc<Mutex<DeflateCache>>,
    request: &RequestInfo,
    headers: &HeaderMap,
    mut response: Response<Body>,
) -> Response<Body> {
    let codings = headers.get(header::ACCEPT_ENCODING).and_then(|codings| codings.to_str().ok()).unwrap_or_default();
    let is_accepted = codings.split(',').any(|coding| coding.trim() == CONTENT_CODING);
    // The compressed size of a Secret would reveal how much it resembles another one, which an attacker may have chosen.
    if !is_accepted || request.resource == "secrets" {
        return response;
    }

    // The events of one node's Pods would only displace those that all nodes receive.
    let cache = request.field_selector.is_empty().then(|| cache.clone());
    let mut compressor = Compressor { cache, dictionary: Bytes::new() };
    let compress = move |chunk: Result<Bytes, axum::Error>| compressor.compress(chunk.map_err(io::Error::other)?);

    response.headers_mut().insert(header::CONTENT_ENCODING, HeaderValue::from_static(CONTENT_CODING));
    response.map(|body| Body::from_stream(body.into_data_stream().map(compress)))
}

impl DeflateCache {
    fn insert(&mut self, event: &[u8], dictionary: Bytes, encoded: Encoded) {
        if self.bytes > CACHE_BYTES_MAX {
            *self = Self::default();
        }

        self.bytes += event.len() + dictionary.len() + encoded.blocks.len() + encoded.tail.len();
        // A slice would retain the event's whole chunk.
        self.events.insert((Bytes::copy_from_slice(event), dictionary), encoded);
    }
}

/// The state of one watch.
struct Compressor {
    cache: Option<Arc<Mutex<DeflateCache>>>,
    /// The last bytes that the client has decoded.
    dictionary: Bytes,
}

impl Compressor {
    fn compress(&mut self, mut chunk: Bytes) -> io::Result<Bytes> {
        let mut output = Vec::new();
        // Watches batch the same events into different chunks.
        while !chunk.is_empty() {
            let line_length = chunk.as_ref().skip_until(b'\n')?;
            let event = chunk.split_to(line_length);
            if let Ok(length) = u8::try_from(event.len()).map(u16::from) {
                // A bookmark is too short to be worth an encoder.
                output.push(STORED_BLOCK);
                output.extend(length.to_le_bytes());
                output.extend((!length).to_le_bytes());
                output.extend_from_slice(&event);
                self.dictionary = Bytes::new();
            } else {
                let encoded = self.encode(&event)?;
                output.extend_from_slice(&encoded.blocks);
                self.dictionary = encoded.tail;
            }
        }
        Ok(output.into())
    }

    fn encode(&self, event: &Bytes) -> io::Result<Encoded> {
        let Some(cache) = &self.cache else { return Encoded::new(event, &self.dictionary) };
        if let Some(encoded) = cache.lock().events.get(&(event.clone(), self.dictionary.clone())) {
            return Ok(encoded.clone());
        }

        let encoded = Encoded::new(event, &self.dictionary)?;
        cache.lock().insert(event, self.dictionary.clone(), encoded.clone());
        Ok(encoded)
    }
}

/// One compressed event.
#[derive(Clone)]
struct Encoded {
    blocks: Bytes,
    /// The end of the uncompressed event, which is the dictionary of the next one.
    tail: Bytes,
}

impl Encoded {
    fn new(event: &[u8], dictionary: &[u8]) -> io::Result<Self> {
        let mut encoder = Compress::new(Compression::default(), false);
        // miniz_oxide cannot preset a dictionary, so this fills its window and discards the output.
        deflate(&mut encoder, dictionary)?;
        let blocks = deflate(&mut encoder, event)?;

        let tail = &event[event.len().saturating_sub(WINDOW_BYTES)..];
        Ok(Self { blocks: Bytes::copy_from_slice(&blocks), tail: Bytes::copy_from_slice(tail) })
    }
}

fn deflate(encoder: &mut Compress, input: &[u8]) -> io::Result<Vec<u8>> {
    // No code is longer than 15 bits, so the output fits and one call completes the flush.
    let mut output = Vec::with_capacity(2 * input.len() + OVERHEAD_BYTES);
    encoder.compress_vec(input, &mut output, FlushCompress::Sync)?;
    Ok(output)
}

#[cfg(test)]
mod tests {
    use std::{io::Write, mem};

    use component_base::{SharedEntropy, entropy::SeededEntropy};
    use flate2::write::DeflateDecoder;
    use futures::stream;
    use http::Method;

    use super::*;

    const NODES: &str = "/api/v1/nodes?watch=true";

    type Cache = Arc<Mutex<DeflateCache>>;

    /// A line of random printable characters.
    fn event(seed: u64, length: usize) -> String {
        let entropy: SharedEntropy = Arc::new(SeededEntropy::new(seed));
        let mut random = vec![0; length - 1];
        entropy.fill(&mut random);
        random.iter().map(|byte| char::from(b' ' + byte % 95)).chain(['\n']).collect()
    }

    fn respond(cache: &Cache, uri: &str, codings: &'static str, body: Body) -> Response<Body> {
        let headers = HeaderMap::from_iter([(header::ACCEPT_ENCODING, HeaderValue::from_static(codings))]);
        if_accepted(cache, &RequestInfo::parse(&Method::GET, &uri.parse().unwrap()), &headers, Response::new(body))
    }

    /// Returns the compressed chunks, after checking that each decodes without the next.
    async fn watch(cache: &Cache, uri: &str, chunks: &[String]) -> Vec<Bytes> {
        let body = Body::from_stream(stream::iter(chunks.to_vec()).map(io::Result::Ok));
        let body = respond(cache, uri, CONTENT_CODING, body).into_body();
        let compressed: Vec<Bytes> = body.into_data_stream().map(Result::unwrap).collect().await;

        assert_eq!(compressed.len(), chunks.len());
        let mut decoder = DeflateDecoder::new(Vec::new());
        for (compressed, chunk) in compressed.iter().zip(chunks) {
            decoder.write_all(compressed).unwrap();
            decoder.flush().unwrap();
            assert!(mem::take(decoder.get_mut()) == chunk.as_bytes(), "a chunk of {} bytes", chunk.len());
        }
        compressed
    }

    #[tokio::test]
    async fn events_of_any_length_are_decodable_in_any_order() {
        let lengths = [1, 255, 256, 5_000, WINDOW_BYTES - 1, WINDOW_BYTES + 1, 300_000];
        let cache = Cache::default();
        for first in lengths {
            for second in lengths {
                watch(&cache, NODES, &[event(1, first), event(1, second), event(1, first)]).await;
            }
        }
    }

    #[tokio::test]
    async fn repeated_event_is_a_back_reference() {
        let chunks = watch(&Cache::default(), NODES, &[event(1, 2_000), event(1, 2_000)]).await;
        assert!(chunks[1].len() < chunks[0].len() / 10);
    }

    #[tokio::test]
    async fn event_is_compressed_once_however_watches_batch_it() {
        let cache = Cache::default();
        let events = [event(1, 1_000), event(2, 1_000), event(3, 1_000)];
        watch(&cache, NODES, &events).await;
        let inserted = cache.lock().bytes;

        watch(&cache, NODES, &[events.concat()]).await;

        assert_eq!(cache.lock().events.len(), events.len());
        assert_eq!(cache.lock().bytes, inserted);
    }

    #[tokio::test]
    async fn bookmarks_and_the_pods_of_one_node_are_not_cached() {
        let cache = Cache::default();
        watch(&cache, NODES, &[event(1, 150)]).await;
        watch(&cache, "/api/v1/pods?watch=true&fieldSelector=spec.nodeName%3Da", &[event(1, 1_000)]).await;
        assert!(cache.lock().events.is_empty());
    }

    #[tokio::test]
    async fn full_cache_is_emptied() {
        let cache = Cache::default();
        let events = ["a", "b", "c"].map(|letter| letter.repeat(CACHE_BYTES_MAX / 2));
        watch(&cache, NODES, &events).await;
        assert_eq!(cache.lock().events.len(), 1);
    }

    fn is_compressed(uri: &str, codings: &'static str) -> bool {
        respond(&Cache::default(), uri, codings, Body::empty()).headers().contains_key(header::CONTENT_ENCODING)
    }

    #[test]
    fn coding_is_accepted_in_a_list() {
        assert!(is_compressed(NODES, "coracle-deflate, identity"));
    }

    #[test]
    fn standard_codings_leave_a_watch_uncompressed() {
        assert!(!is_compressed(NODES, "gzip, deflate"));
    }

    #[test]
    fn secrets_are_never_compressed() {
        assert!(!is_compressed("/api/v1/namespaces/a/secrets?watch=true", CONTENT_CODING));
    }
}
