//! Pipelined `AppendEntries` requests to one peer.
//!
//! design: openraft 0.10.0-alpha.37 does not pair responses with requests. It treats a response as acknowledging every
//! in-flight batch that ends at or before the matched log ID (`InflightAppendQueue::drain_acked`). That includes an
//! empty batch, sent much later, that only carries the commit index. A delayed response can then confirm a leadership
//! that has since been lost, which causes a stale read. So a response is held back until every batch that it would
//! acknowledge has its own response. Batches are also pulled only while openraft is polling for a response, in its own
//! task, so that no new batch can slip in between.

use std::collections::VecDeque;

use futures::{Stream, StreamExt, stream};
use openraft::errors::NetworkError;
use tokio::sync::mpsc;

use super::{
    connection::{CallError, Connection, RequestStream},
    frame::Frame,
    message::{self, kind},
};
#[cfg(test)]
use crate::simulation::{Flaw, flawed};
use crate::{
    TypeConfig,
    types::{Append, AppendResult, LogId},
};

/// Maximum number of in-flight batches per peer.
const WINDOW: usize = 32;

type Reply = Result<AppendResult, NetworkError<TypeConfig>>;

/// Returns the response stream, which sends `batches` as it is polled. It ends after the last batch or the first error.
pub(super) fn open<S>(connection: &Connection, batches: S) -> Result<impl Stream<Item = Reply> + use<S>, CallError>
where
    S: Stream<Item = Append> + Unpin,
{
    let (requests, responses) = connection.stream()?;
    let pipeline = Pipeline { batches, sending: true, requests, responses, in_flight: VecDeque::new() };
    Ok(stream::unfold(Some(pipeline), |pipeline| async move {
        let mut pipeline = pipeline?;
        let reply = pipeline.reply().await?;
        let more = reply.is_ok().then_some(pipeline);
        Some((reply, more))
    }))
}

/// Returns the log ID up to which a follower matches the leader after accepting `batch`.
pub(super) fn end_of(batch: &Append) -> Option<LogId> {
    batch.entries.last().map(|entry| entry.log_id).or(batch.prev_log_id)
}

struct Pipeline<S> {
    batches: S,
    sending: bool,
    requests: RequestStream,
    responses: mpsc::UnboundedReceiver<Frame>,
    /// The last log ID of each in-flight batch. Each gets one response, in this order.
    in_flight: VecDeque<Option<LogId>>,
}

impl<S: Stream<Item = Append> + Unpin> Pipeline<S> {
    async fn reply(&mut self) -> Option<Reply> {
        let mut matching = None;
        loop {
            #[cfg(test)]
            if flawed(Flaw::AckOnSend) {
                let batch = self.batches.next().await?;
                self.send(Some(batch)).await;
                return self.in_flight.pop_front().map(|end| Ok(Ok(end)));
            }

            let response = tokio::select! {
                biased;
                response = self.responses.recv() => response,
                batch = self.batches.next(), if self.sending && self.in_flight.len() < WINDOW => {
                    self.send(batch).await;
                    continue;
                }
            };

            let reply = match response {
                Some(frame) if frame.kind == kind::APPEND_DONE => return None,
                Some(frame) => message::decode_appended(&frame.body).map_err(NetworkError::from_string),
                None => Err(NetworkError::from_string(self.requests.close_reason())),
            };
            self.in_flight.pop_front();
            let Ok(Ok(acked)) = reply else { return Some(reply) };
            matching = matching.max(acked);
            if !self.would_ack_in_flight(matching) {
                return Some(Ok(Ok(matching)));
            }
        }
    }

    /// Whether openraft would treat `matching` as acknowledging a batch that has no response yet.
    fn would_ack_in_flight(&self, matching: Option<LogId>) -> bool {
        #[cfg(test)]
        if flawed(Flaw::MismatchedAck) {
            return false;
        }
        self.in_flight.front().is_some_and(|end| *end <= matching)
    }

    /// Sends a batch, or the end marker for `None`. If that fails, the response stream ends with the reason.
    async fn send(&mut self, batch: Option<Append>) {
        let sent = match &batch {
            Some(batch) => {
                self.in_flight.push_back(end_of(batch));
                self.requests.send(kind::APPEND, message::encode_append(batch)).await
            }
            None => self.requests.send(kind::APPEND_END, Vec::new()).await,
        };
        self.sending = batch.is_some() && sent.is_ok();
    }
}
