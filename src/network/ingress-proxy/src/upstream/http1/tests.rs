//! Responses that arrive in pieces, on an in-memory connection.

use std::{future::poll_fn, pin::pin};

use futures::FutureExt;
use http::{Method, Request};
use proptest::{collection::vec, prelude::*, test_runner::RngSeed};
use tokio::{io::AsyncWriteExt, sync::Semaphore};

use super::*;
use crate::{Stream, config::MAX_HEAD_BYTES, proxy::RequestBody, upstream::AffinityKey};

#[derive(Debug, Default, PartialEq)]
pub struct Decoded {
    interim: Vec<(StatusCode, HeaderMap)>,
    body: Vec<u8>,
    trailers: usize,
}

/// Also returns whether the connection is back in the pool.
async fn receive(method: &Method, stream: Stream) -> Result<(Decoded, bool), AttemptError> {
    let permits = [(); 2].map(|()| Arc::new(Semaphore::new(1)).try_acquire_owned().expect("a permit"));
    let endpoint = Endpoint::new(([127, 0, 0, 1], 80).into(), 1, AffinityKey::default());
    let (head, ()) = Request::builder().method(method).body(()).expect("valid").into_parts();
    let body = RequestBody::empty().reader().expect("unread");

    let mut decoded = Decoded::default();
    let connection = Connection::new(stream, permits).await?;
    let (response, connection) =
        connection.send(&head, body, |status, headers| decoded.interim.push((status, headers))).await?;
    let mut download = Download::new(response.into_body(), connection, endpoint.clone(), 0);
    while let Some(frame) = poll_fn(|cx| download.poll_frame(cx)).await? {
        decoded.body.extend(frame.data_ref().into_iter().flatten());
        decoded.trailers += frame.trailers_ref().map_or(0, HeaderMap::len);
    }
    Ok((decoded, endpoint.take_http1(0).is_some()))
}

/// Receives a response in pieces of `step` bytes, followed by the end of the stream.
fn exchange(method: &Method, wire: &[u8], step: usize) -> Result<(Decoded, bool), ProxyError> {
    // The pool spawns a task, which never runs.
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    let _context = runtime.enter();
    let (near, mut far) = tokio::io::duplex(wire.len() + MAX_HEAD_BYTES);
    let mut response = pin!(receive(method, Stream::Other(Box::new(near))));
    let mut pieces = wire.chunks(step);

    loop {
        let written = match pieces.next() {
            Some(piece) => far.write_all(piece).now_or_never(),
            None => far.shutdown().now_or_never(),
        };
        written.expect("the pipe has room").expect("the pipe is open");

        // The first poll of a new connection only sends the request.
        match response.as_mut().now_or_never().or_else(|| response.as_mut().now_or_never()) {
            Some(Ok(received)) => return Ok(received),
            Some(Err(AttemptError::Fatal(error))) => return Err(error),
            Some(Err(_)) => return Err(ProxyError::Closed),
            None => {}
        }
    }
}

pub fn decode_for(method: &Method, wire: &[u8], step: usize) -> Result<Decoded, ProxyError> {
    exchange(method, wire, step).map(|(decoded, _)| decoded)
}

fn decode(wire: &[u8], step: usize) -> Result<Decoded, ProxyError> {
    decode_for(&Method::GET, wire, step)
}

#[test]
fn connection_with_leftover_bytes_is_not_reused() {
    let wire = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nokHTTP/1.1 200 OK\r\n\r\n";

    let (decoded, is_pooled) = exchange(&Method::GET, wire, wire.len()).expect("valid");

    assert_eq!(decoded.body, b"ok");
    assert!(!is_pooled);
}

#[test]
fn only_a_close_before_the_final_response_can_be_retried() {
    assert_eq!(decode(b"", 1), Err(ProxyError::Closed));
    assert_eq!(decode(b"HTTP/1.1 103 Hints\r\n\r\n", 1), Err(ProxyError::Closed));
    assert_eq!(decode(b"HTTP/1.1 103 Hints\r\n\r\nHT", 1), Err(ProxyError::InvalidResponse));
}

#[test]
fn interim_responses_lose_their_framing_headers() {
    let wire = "HTTP/1.1 100 Continue\r\nContent-Length: 1\r\n\r\n\
                HTTP/1.1 103 Hints\r\nTransfer-Encoding: chunked\r\nLink: a\r\n\r\nHTTP/1.1 204 None\r\n\r\n";
    let link = HeaderMap::from_iter([(header::LINK, HeaderValue::from_static("a"))]);

    let decoded = decode(wire.as_bytes(), 1).expect("valid");

    assert_eq!(decoded.interim, [(StatusCode::CONTINUE, HeaderMap::new()), (StatusCode::EARLY_HINTS, link)]);
}

#[test]
fn every_framing_is_decoded() {
    let cases = [
        ("HTTP/1.1 200 OK\r\nContent-Length: 2\r\nContent-Length: 2\r\n\r\nok", "ok", true),
        ("HTTP/1.1 200 OK\nContent-Length: 2\nConnection: a, Close\n\nok", "ok", false),
        ("HTTP/1.0 200 OK\r\nContent-Length: 2\r\n\r\nok", "ok", false),
        ("HTTP/1.0 200 OK\r\nContent-Length: 2\r\nConnection: keep-alive\r\n\r\nok", "ok", false),
        ("HTTP/1.1 200 OK\r\nEmpty:\r\n\r\nuntil close", "until close", false),
        ("HTTP/1.1 200 OK\r\nContent-Length : 2\r\n\r\nok", "ok", true),
        ("HTTP/1.1 204 None\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n", "", true),
        ("HTTP/1.1 304 Not Modified\r\nContent-Length: 9\r\n\r\n", "", true),
        ("HTTP/1.1 200 OK\r\nTransfer-Encoding: Chunked\r\n\r\n2;a=b\r\nok\r\n0\r\n\r\n", "ok", true),
    ];

    for (wire, body, keep_alive) in cases {
        for step in [1, 1000] {
            assert_eq!(
                exchange(&Method::GET, wire.as_bytes(), step),
                Ok((Decoded { body: body.into(), ..Decoded::default() }, keep_alive)),
                "{wire}"
            );
        }
    }
}

#[test]
fn ambiguous_truncated_and_oversized_responses_are_rejected() {
    let chunked = "Transfer-Encoding: chunked\r\n\r\n";
    let cases = [
        "Content-Length: 1\r\nContent-Length: 2\r\n\r\nab".to_owned(),
        "Content-Length: +1\r\n\r\na".to_owned(),
        "Content-Length: 3\r\n\r\nab".to_owned(),
        format!("Content-Length: 5\r\n{chunked}0\r\n\r\n"),
        "Transfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n".to_owned(),
        format!("{chunked}\r\n\r\n"),
        format!("{chunked}1\r\nab\r\n0\r\n\r\n"),
        format!("{chunked}1\r\na\r\n"),
        format!("{chunked}10000000000000001\r\na\r\n0\r\n\r\n"),
        format!("Large: {}\r\n\r\n", "a".repeat(MAX_HEAD_BYTES)),
    ];

    for rest in cases {
        assert_eq!(
            decode(format!("HTTP/1.1 200 OK\r\n{rest}").as_bytes(), 7),
            Err(ProxyError::InvalidResponse),
            "{rest:.80}"
        );
    }
    assert_eq!(decode("HTTP/1.1 100 Continue\r\n\r\n".repeat(5000).as_bytes(), 100), Err(ProxyError::InvalidResponse));
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn chunked_body_survives_any_segmentation(
        chunks in vec(vec(prop::sample::select(b"\r\n0a".to_vec()), 1..40), 0..6),
        trailers in 0..3_usize,
        step in 1..60_usize,
        corruption: (prop::sample::Index, u8),
    ) {
        let mut wire = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n".to_vec();
        for chunk in &chunks {
            wire.extend([format!("{:x}\r\n", chunk.len()).as_bytes(), chunk, b"\r\n"].concat());
        }
        wire.extend(format!("0\r\n{}\r\n", "Name: value\r\n".repeat(trailers)).bytes());

        let expected = Decoded { body: chunks.concat(), trailers, interim: Vec::new() };
        prop_assert_eq!(exchange(&Method::GET, &wire, step), Ok((expected, true)));

        let position = corruption.0.index(wire.len());
        wire[position] = corruption.1;
        prop_assert_eq!(decode(&wire, step), decode(&wire, wire.len()));
    }
}
