//! Reads a WASI 0.3 response body before the client does.
//!
//! The store's event loop pumps such a body, so a call lasts until the body has been read. If the call itself reads a short
//! body, it ends in its first time slice and needs no task. The head and the body also reach the socket in one write.

use std::{
    collections::VecDeque,
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http_body::{Body, Frame};
use parking_lot::Mutex;
use wasmtime_wasi_http::{Error, WasiBody};

/// Reading stops at either limit. The frames are not charged to the memory limit.
const FRAMES_MAX: usize = 8;
const BYTES_MAX: usize = 16 << 10;

/// A body that the call fills through one clone, and that the client reads through another.
#[derive(Clone)]
pub(super) struct ReadAhead(Arc<Mutex<State>>);

struct State {
    frames: VecDeque<Result<Frame<Bytes>, Error>>,
    bytes: usize,
    /// `None` once the body has ended.
    rest: Option<WasiBody>,
    /// Set once the client reads. `rest` wakes only the task that has polled it last.
    has_reader: bool,
}

impl ReadAhead {
    pub fn new(body: WasiBody) -> Self {
        Self(Arc::new(Mutex::new(State { frames: VecDeque::new(), bytes: 0, rest: Some(body), has_reader: false })))
    }

    /// Reads frames until a limit is reached or the client reads. Returns whether the whole body is in memory.
    pub async fn fill(self) -> bool {
        poll_fn(|context| {
            let State { frames, bytes, rest, has_reader } = &mut *self.0.lock();
            while let Some(body) = rest {
                if *has_reader || frames.len() >= FRAMES_MAX || *bytes >= BYTES_MAX {
                    return Poll::Ready(false);
                }

                match ready!(Pin::new(body).poll_frame(context)) {
                    Some(Ok(frame)) => {
                        *bytes += frame.data_ref().map_or(0, Bytes::len);
                        frames.push_back(Ok(frame));
                    }
                    Some(Err(error)) => {
                        frames.push_back(Err(error));
                        *rest = None;
                    }
                    None => *rest = None,
                }
            }
            Poll::Ready(true)
        })
        .await
    }
}

impl Body for ReadAhead {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let mut state = self.0.lock();
        state.has_reader = true;

        match (state.frames.pop_front(), &mut state.rest) {
            (None, Some(rest)) => Pin::new(rest).poll_frame(context),
            (frame, _) => Poll::Ready(frame),
        }
    }

    fn is_end_stream(&self) -> bool {
        let state = self.0.lock();
        state.frames.is_empty() && state.rest.as_ref().is_none_or(Body::is_end_stream)
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, channel::mpsc};
    use http::HeaderMap;
    use http_body_util::{BodyExt, StreamBody};

    use super::*;

    type Sender = mpsc::UnboundedSender<Result<Frame<Bytes>, Error>>;

    fn body_with(chunks: &[&'static str]) -> (Sender, ReadAhead) {
        let (sender, frames) = mpsc::unbounded();
        for chunk in chunks {
            sender.unbounded_send(Ok(Frame::data(Bytes::from(*chunk)))).expect("an open channel");
        }
        (sender, ReadAhead::new(StreamBody::new(frames).boxed_unsync()))
    }

    #[tokio::test]
    async fn short_body_is_read_with_its_trailers() {
        let (sender, body) = body_with(&["a", "b"]);
        sender.unbounded_send(Ok(Frame::trailers(HeaderMap::new()))).expect("an open channel");
        drop(sender);

        assert!(body.clone().fill().await);

        let collected = body.collect().await.expect("a complete body");
        assert!(collected.trailers().is_some());
        assert_eq!(collected.to_bytes(), "ab");
    }

    #[tokio::test]
    async fn long_body_continues_after_the_limit() {
        let (_, body) = body_with(&["a"; FRAMES_MAX + 2]);

        assert!(!body.clone().fill().await);

        assert_eq!(body.collect().await.expect("a complete body").to_bytes().len(), FRAMES_MAX + 2);
    }

    #[tokio::test]
    async fn error_reaches_the_client() {
        let (sender, body) = body_with(&["a"]);
        sender.unbounded_send(Err(Error::HttpResponseIncomplete)).expect("an open channel");

        assert!(body.clone().fill().await);

        assert!(body.collect().await.is_err());
    }

    #[test]
    fn filling_stops_once_the_client_reads() {
        let (_sender, mut body) = body_with(&["a"]);
        let mut filling = Box::pin(body.clone().fill());
        assert_eq!(filling.as_mut().now_or_never(), None);

        assert!(matches!(body.frame().now_or_never(), Some(Some(Ok(_)))));

        assert_eq!(filling.now_or_never(), Some(false));
    }
}
