//! Pipelined `AppendEntries` requests to one peer.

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
    types::{Append, AppendResult},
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
    let pipeline = Pipeline { batches, sending: true, requests, responses, in_flight: 0 };
    Ok(stream::unfold(Some(pipeline), |pipeline| async move {
        let mut pipeline = pipeline?;
        let reply = pipeline.reply().await?;
        let more = reply.is_ok().then_some(pipeline);
        Some((reply, more))
    }))
}

struct Pipeline<S> {
    batches: S,
    sending: bool,
    requests: RequestStream,
    responses: mpsc::UnboundedReceiver<Frame>,
    /// The number of batches without a response.
    in_flight: usize,
}

impl<S: Stream<Item = Append> + Unpin> Pipeline<S> {
    async fn reply(&mut self) -> Option<Reply> {
        loop {
            #[cfg(test)]
            if flawed(Flaw::AckOnSend) {
                let batch = self.batches.next().await?;
                let end = batch.last_log_id();
                self.send(Some(batch)).await;
                return Some(Ok(Ok(end)));
            }

            let response = tokio::select! {
                biased;
                response = self.responses.recv() => response,
                batch = self.batches.next(), if self.sending && self.in_flight < WINDOW => {
                    self.send(batch).await;
                    continue;
                }
            };

            self.in_flight = self.in_flight.saturating_sub(1);
            return match response {
                Some(frame) if frame.kind == kind::APPEND_DONE => None,
                Some(frame) => Some(message::decode_appended(&frame.body).map_err(NetworkError::from_string)),
                None => Some(Err(NetworkError::from_string(self.requests.close_reason()))),
            };
        }
    }

    /// Sends a batch, or the end marker for `None`. If that fails, the response stream ends with the reason.
    async fn send(&mut self, batch: Option<Append>) {
        let sent = match &batch {
            Some(batch) => {
                self.in_flight += 1;
                self.requests.send(kind::APPEND, message::encode_append(batch)).await
            }
            None => self.requests.send(kind::APPEND_END, Vec::new()).await,
        };
        self.sending = batch.is_some() && sent.is_ok();
    }
}
