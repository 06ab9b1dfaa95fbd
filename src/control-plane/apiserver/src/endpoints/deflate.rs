//! Compresses the watches of nodes on metered links. Consecutive events are so alike that most of each becomes a back-reference.
//!
//! The coding is an unterminated raw DEFLATE stream with a sync flush after each chunk. It has a name of its own because client-go
//! always accepts gzip, and an encoder takes about 300 kB.

use std::{
    io::{self, Write},
    mem,
    time::Duration,
};

use axum::body::{Body, BodyDataStream};
use bytes::Bytes;
use flate2::{Compression, write::DeflateEncoder};
use futures::{StreamExt, stream};
use http::{HeaderMap, HeaderValue, Response, header};
use tokio::time::timeout;

const CONTENT_CODING: &str = "coracle-deflate";
/// A watch frees its encoder after this long without an event. A new encoder can continue the stream after any flush.
const ENCODER_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Compresses the body of `response` if the request's headers accept the coding.
pub(super) fn if_accepted(request: &HeaderMap, mut response: Response<Body>) -> Response<Body> {
    if request.get(header::ACCEPT_ENCODING).is_none_or(|coding| coding != CONTENT_CODING) {
        return response;
    }

    response.headers_mut().insert(header::CONTENT_ENCODING, HeaderValue::from_static(CONTENT_CODING));
    response.map(|body| {
        let compressor = Compressor { chunks: body.into_data_stream(), encoder: None };
        Body::from_stream(stream::unfold(compressor, |mut compressor| async move {
            let chunk = compressor.next().await?;
            Some((chunk, compressor))
        }))
    })
}

struct Compressor {
    chunks: BodyDataStream,
    encoder: Option<DeflateEncoder<Vec<u8>>>,
}

impl Compressor {
    async fn next(&mut self) -> Option<io::Result<Bytes>> {
        let chunk = match timeout(ENCODER_IDLE_TIMEOUT, self.chunks.next()).await {
            Ok(chunk) => chunk?,
            Err(_) => {
                self.encoder = None;
                self.chunks.next().await?
            }
        };
        Some(chunk.map_err(io::Error::other).and_then(|chunk| self.encode(&chunk)))
    }

    fn encode(&mut self, chunk: &[u8]) -> io::Result<Bytes> {
        let encoder = self.encoder.get_or_insert_with(|| DeflateEncoder::new(Vec::new(), Compression::default()));
        encoder.write_all(chunk)?;
        encoder.flush()?;
        Ok(mem::take(encoder.get_mut()).into())
    }
}

#[cfg(test)]
mod tests {
    use flate2::write::DeflateDecoder;

    use super::*;

    fn accepting(coding: &'static str) -> HeaderMap {
        HeaderMap::from_iter([(header::ACCEPT_ENCODING, HeaderValue::from_static(coding))])
    }

    #[tokio::test(start_paused = true)]
    async fn stream_stays_decodable_after_the_encoder_was_freed() {
        let event: String = (0..300).map(|number: u32| number.pow(3).to_string()).collect();
        let sent = Bytes::from(event.clone());
        let events = stream::iter([Duration::ZERO, Duration::ZERO, 2 * ENCODER_IDLE_TIMEOUT]).then(move |delay| {
            let sent = sent.clone();
            async move {
                tokio::time::sleep(delay).await;
                io::Result::Ok(sent)
            }
        });
        let response = if_accepted(&accepting(CONTENT_CODING), Response::new(Body::from_stream(events)));
        let chunks: Vec<Bytes> = response.into_body().into_data_stream().map(Result::unwrap).collect().await;

        let mut decoder = DeflateDecoder::new(Vec::new());
        for chunk in &chunks {
            decoder.write_all(chunk).unwrap();
            decoder.flush().unwrap();
            assert_eq!(mem::take(decoder.get_mut()), event.as_bytes());
        }
        assert!(chunks[1].len() < chunks[0].len() / 10, "a repeated event is a back-reference");
        assert_eq!(chunks[2], chunks[0], "a new encoder has no history");
    }

    #[test]
    fn standard_codings_leave_a_watch_uncompressed() {
        let response = if_accepted(&accepting("gzip, deflate"), Response::new(Body::empty()));
        assert!(!response.headers().contains_key(header::CONTENT_ENCODING));
    }
}
