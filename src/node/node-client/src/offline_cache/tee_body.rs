//! A response body that is copied to the cache writer as it is read.

use std::{
    mem,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use kube::client::Body;
use tokio::sync::mpsc;

use super::{request::CacheKey, writer::ObservedResponse};

/// Passes `body` through to the client, and sends a copy to the writer.
pub struct TeeBody {
    pub body: Body,
    pub key: CacheKey,
    /// Sent on drop. It accumulates the body, except for a watch, whose chunks are sent immediately.
    pub last: ObservedResponse,
    pub writer: mpsc::UnboundedSender<(CacheKey, ObservedResponse)>,
}

impl TeeBody {
    fn send(&self, response: ObservedResponse) {
        // The writer may stop before its clients.
        let _ = self.writer.send((self.key.clone(), response));
    }
}

impl http_body::Body for TeeBody {
    type Data = Bytes;
    type Error = kube::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, kube::Error>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        if let Poll::Ready(Some(Ok(frame))) = &polled
            && let Some(bytes) = frame.data_ref()
        {
            match &mut self.last {
                ObservedResponse::List(_, text) | ObservedResponse::Get(text) | ObservedResponse::Token(_, text) => {
                    text.extend_from_slice(bytes)
                }
                ObservedResponse::WatchEnded(watch) => {
                    let chunk = ObservedResponse::WatchData(*watch, bytes.clone());
                    self.send(chunk);
                }
                ObservedResponse::WatchStarted(..) | ObservedResponse::WatchData(..) | ObservedResponse::Erase => {}
            }
        }

        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for TeeBody {
    fn drop(&mut self) {
        // A truncated response fails to parse, and is ignored.
        let last = mem::replace(&mut self.last, ObservedResponse::WatchEnded(0));
        self.send(last);
    }
}
