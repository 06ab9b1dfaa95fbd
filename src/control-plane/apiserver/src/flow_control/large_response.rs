//! Keeps the seats of a request until its large response has been sent.
//!
//! A list is encoded while it is sent, and keeps its objects in memory even after they have changed. If its seats were freed with the
//! response headers, clients that read slowly could accumulate any number of lists. The response is sent in chunks, so its connection
//! also counts as active until the end.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use axum::body::Body;
use bytes::{Buf, Bytes};
use http::Response;
use http_body::{Body as _, Frame, SizeHint};
use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;

use super::Permit;

/// Smaller responses fit in the connection's buffers.
const LARGE_BYTES: u64 = 256 << 10;
const CHUNK_BYTES: usize = 64 << 10;
/// After this time the seats are freed. The response is aborted once the client has read nothing for as long.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);

/// Response extension that marks a body that is finite, but of unknown length.
#[derive(Debug, Clone, Copy)]
pub struct Streamed;

/// Makes the body hold `permit` if it is large and finite. Otherwise drops `permit`.
pub fn hold(response: Response<Body>, permit: Permit) -> Response<Body> {
    let remaining = response.body().size_hint().exact();
    if remaining.is_none_or(|length| length <= LARGE_BYTES) && response.extensions().get::<Streamed>().is_none() {
        return response;
    }

    response.map(|body| {
        let unsent = Arc::new(Mutex::new(Some(Unsent { body, frame: Bytes::new(), has_progressed: false })));
        let watchdog = AbortOnDropHandle::new(tokio::spawn(discard_if_stalled(unsent.clone(), permit)));
        Body::new(LargeBody { unsent, remaining, _watchdog: watchdog })
    })
}

struct Unsent {
    body: Body,
    frame: Bytes,
    has_progressed: bool,
}

/// hyper does not poll the body of a stalled response, so the timeout needs a task.
async fn discard_if_stalled(unsent: Arc<Mutex<Option<Unsent>>>, permit: Permit) {
    let mut permit = Some(permit);
    loop {
        tokio::time::sleep(SEND_TIMEOUT).await;
        drop(permit.take());

        let mut unsent = unsent.lock();
        if !unsent.as_mut().is_some_and(|unsent| std::mem::take(&mut unsent.has_progressed)) {
            *unsent = None;
            return;
        }
    }
}

struct LargeBody {
    /// `None` once the response has been aborted.
    unsent: Arc<Mutex<Option<Unsent>>>,
    remaining: Option<u64>,
    _watchdog: AbortOnDropHandle<()>,
}

impl http_body::Body for LargeBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let Self { unsent, remaining, .. } = self.get_mut();
        let mut unsent = unsent.lock();
        let Some(Unsent { body, frame, has_progressed }) = unsent.as_mut() else {
            return Poll::Ready(Some(Err(axum::Error::new(io::Error::from(io::ErrorKind::TimedOut)))));
        };

        while frame.is_empty() {
            match ready!(Pin::new(&mut *body).poll_frame(context)?).map(Frame::into_data) {
                Some(Ok(data)) => *frame = data,
                other => return Poll::Ready(other.and_then(Result::err).map(Ok)),
            }
        }

        // A slice in hyper's buffer would keep the whole response in memory.
        let chunk = Bytes::copy_from_slice(&frame[..frame.len().min(CHUNK_BYTES)]);
        frame.advance(chunk.len());
        *has_progressed = true;
        *remaining = remaining.map(|remaining| remaining.saturating_sub(chunk.len() as u64));
        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.remaining == Some(0)
    }

    fn size_hint(&self) -> SizeHint {
        self.remaining.map(SizeHint::with_exact).unwrap_or_default()
    }
}
