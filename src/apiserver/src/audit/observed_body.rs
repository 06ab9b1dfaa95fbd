//! A response body that keeps the request's audit context alive, and optionally copies itself into it.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use axum::body::Body;
use bytes::Bytes;
use http_body::{Frame, SizeHint};

use super::RequestContext;

/// A larger response is left out of its event.
pub(super) const COPY_BYTES_MAX: usize = 4 << 20;

enum BodyCopy {
    Unwanted,
    Partial(Vec<u8>),
    TooLarge,
}

pub(super) struct ObservedBody {
    inner: Body,
    context: Arc<RequestContext>,
    copy: BodyCopy,
}

impl ObservedBody {
    pub fn new(inner: Body, context: Arc<RequestContext>, should_copy: bool) -> Self {
        Self { inner, context, copy: if should_copy { BodyCopy::Partial(Vec::new()) } else { BodyCopy::Unwanted } }
    }
}

impl http_body::Body for ObservedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let frame = ready!(Pin::new(&mut self.inner).poll_frame(context));
        if let (BodyCopy::Partial(copy), Some(Ok(frame))) = (&mut self.copy, &frame)
            && let Some(data) = frame.data_ref()
        {
            if copy.len() + data.len() <= COPY_BYTES_MAX {
                copy.extend_from_slice(data);
            } else {
                self.copy = BodyCopy::TooLarge;
            }
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

impl Drop for ObservedBody {
    fn drop(&mut self) {
        match std::mem::replace(&mut self.copy, BodyCopy::Unwanted) {
            BodyCopy::Unwanted => {}
            BodyCopy::Partial(copy) => self.context.set_response_body(Some(copy.into())),
            BodyCopy::TooLarge => self.context.set_response_body(None),
        }
    }
}
