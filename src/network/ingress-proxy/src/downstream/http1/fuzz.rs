//! The fuzz target for the stream in front of hyper's server.

use std::{
    convert::Infallible,
    io,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use fuzzer::Fuzzer;
use http::{HeaderMap, Method, Request, Response};
use http_body_util::{BodyExt, Empty};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf, join, sink},
    time::Instant,
};

use super::{ClientStream, Exchange, RawTarget};
use crate::{config::MAX_TARGET_BYTES, downstream::activity::Activity};

#[derive(Debug, PartialEq)]
struct Received {
    method: Method,
    target: Vec<u8>,
    headers: HeaderMap,
    body: Bytes,
}

/// Returns at most `step` bytes from each read.
struct Segments<'a> {
    wire: &'a [u8],
    step: usize,
}

impl AsyncRead for Segments<'_> {
    fn poll_read(mut self: Pin<&mut Self>, _: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let (segment, rest) = self.wire.split_at(self.step.min(self.wire.len()).min(buffer.remaining()));
        buffer.put_slice(segment);
        self.wire = rest;
        Poll::Ready(Ok(()))
    }
}

/// Returns the complete requests, and whether hyper accepted all input.
async fn serve(stream: impl AsyncRead + AsyncWrite + Unpin, exchange: &Exchange) -> (Vec<Received>, bool) {
    let requests = Mutex::new(Vec::new());
    let service = service_fn(|mut request: Request<Incoming>| {
        exchange.start(&mut request);
        let requests = &requests;
        async move {
            let (head, body) = request.into_parts();
            let raw = head.extensions.get::<RawTarget>().cloned().unwrap_or(RawTarget(Bytes::new()));
            let mut target = vec![raw.restore_path(head.uri.path())];
            target.extend(head.uri.query().map(|query| raw.restore_query(query)));
            let target = target.join(&b'?');

            if let Ok(body) = body.collect().await {
                requests.lock().push(Received {
                    method: head.method,
                    target,
                    headers: head.headers,
                    body: body.to_bytes(),
                });
            }
            Ok::<_, Infallible>(Response::new(Empty::<Bytes>::new()))
        }
    });
    let result = http1::Builder::new().half_close(true).serve_connection(TokioIo::new(stream), service).await;
    (requests.into_inner(), result.is_ok())
}

async fn serve_behind_stream(wire: &[u8], step: usize) -> Vec<Received> {
    let activity = Activity::new(Instant::now());
    serve(ClientStream::new(join(Segments { wire, step }, sink()), &activity), &activity.exchange).await.0
}

/// The stream changes nothing that hyper accepts alone, and its result does not depend on how the input is split.
#[test]
fn http1_requests() {
    let seeds: [&[u8]; 5] = [
        b"GET /a?b HTTP/1.1\r\nHost: a\r\n\r\n\r\nGET http://a/<\xff>?\"c\"#\xfe HTTP/1.1\n\nGET /` HTTP/1.0\r\n\r\n",
        b"PUT / HTTP/1.1\r\nContent-Length: 20\r\n\r\nGET /<> HTTP/1.1\r\n\r\nGET /?\"\" HTTP/1.1\r\n\r\n",
        b"PUT / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n1b ;a\r\n\r\n0\r\n\r\nGET /<> HTTP/1.1\r\n\r\n\r\n0\r\nA: /<> HTTP/1.1\r\n\r\nGET /< HTTP/1.1\r\n\r\n",
        b"PUT / HTTP/1.1\r\nContent-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n12\r\nGET /<> HTTP/1.1\r\n\r\n0\r\n\r\n",
        b"PUT / HTTP/1.1\r\nX-Content-Length: 99\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\naGET /< HTTP/1.1\r\n\r\n",
    ];
    Fuzzer::new("http1_requests", seeds).run(|wire| {
        let wire = &wire[..wire.len().min(MAX_TARGET_BYTES)];
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("runtime");
        runtime.block_on(async {
            let (alone, is_valid) = serve(join(wire, sink()), &Exchange::default()).await;
            let whole = serve_behind_stream(wire, usize::MAX).await;

            assert!(whole.starts_with(&alone) && (!is_valid || whole == alone), "{whole:?} instead of {alone:?}");
            for step in [1, 23] {
                assert_eq!(serve_behind_stream(wire, step).await, whole, "in pieces of {step} bytes");
            }
            if whole.is_empty() { Err("no complete request".to_owned()) } else { Ok(()) }
        })
    });
}
