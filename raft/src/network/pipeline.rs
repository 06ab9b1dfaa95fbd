//! Batches of entries on their way to one server, several at once, and what openraft is told of the answers.
//!
//! design: openraft 0.10.0-alpha.37 does not pair answers with batches. It takes an answer for that to every batch that ends no
//! later in the log (`InflightAppendQueue::drain_acked`), so also to an empty one, sent long after, that only tells what is
//! committed. An answer that lay in the network then proves a lead that was lost meanwhile, and a read returns the past. So an
//! answer is held back until all that it would be taken for are answered; and batches are taken only while openraft waits for an
//! answer, in its own task, so that none comes between.

use std::collections::VecDeque;

use futures::{Stream, StreamExt, stream};
use openraft::errors::NetworkError;
use tokio::sync::mpsc;

use super::{
    frame::Frame,
    link::{CallError, Conversation, Link},
    message::{self, kind},
};
#[cfg(test)]
use crate::simulation::{Flaw, flawed};
use crate::{
    TypeConfig,
    types::{Append, Appended, LogId},
};

/// How many batches are under way to a server at once.
const WINDOW: usize = 32;

type Reply = Result<Appended, NetworkError<TypeConfig>>;

/// Sends `batches` while its answers are waited for. They end behind the last batch, or the first error.
pub(super) fn open<S>(link: &Link, batches: S) -> Result<impl Stream<Item = Reply> + use<S>, CallError>
where
    S: Stream<Item = Append> + Unpin,
{
    let (conversation, answers) = link.stream()?;
    let pipeline = Pipeline { batches, sending: true, conversation, answers, unanswered: VecDeque::new() };
    Ok(stream::unfold(Some(pipeline), |pipeline| async move {
        let mut pipeline = pipeline?;
        let reply = pipeline.reply().await?;
        let more = reply.is_ok().then_some(pipeline);
        Some((reply, more))
    }))
}

/// Up to where a server has the leader's log when it has taken this batch.
pub(super) fn end_of(batch: &Append) -> Option<LogId> {
    batch.entries.last().map(|entry| entry.log_id).or(batch.prev_log_id)
}

struct Pipeline<S> {
    batches: S,
    sending: bool,
    conversation: Conversation,
    answers: mpsc::UnboundedReceiver<Frame>,
    /// The ends of the batches under way. Each gets one answer, in this order.
    unanswered: VecDeque<Option<LogId>>,
}

impl<S: Stream<Item = Append> + Unpin> Pipeline<S> {
    async fn reply(&mut self) -> Option<Reply> {
        let mut matching = None;
        loop {
            #[cfg(test)]
            if flawed(Flaw::CountsTheAsked) {
                let batch = self.batches.next().await?;
                self.send(Some(batch)).await;
                return self.unanswered.pop_front().map(|end| Ok(Ok(end)));
            }
            let answer = tokio::select! {
                biased;
                answer = self.answers.recv() => answer,
                batch = self.batches.next(), if self.sending && self.unanswered.len() < WINDOW => {
                    self.send(batch).await;
                    continue;
                }
            };
            let reply = match answer {
                Some(frame) if frame.kind == kind::APPEND_DONE => return None,
                Some(frame) => message::decode_appended(&frame.body).map_err(NetworkError::from_string),
                None => Err(NetworkError::from_string(self.conversation.why())),
            };
            self.unanswered.pop_front();
            let Ok(Ok(reached)) = reply else { return Some(reply) };
            matching = matching.max(reached);
            if !self.would_be_mistaken(matching) {
                return Some(Ok(Ok(matching)));
            }
        }
    }

    /// Whether openraft would take `matching` for the answer to a batch that has none yet.
    fn would_be_mistaken(&self, matching: Option<LogId>) -> bool {
        #[cfg(test)]
        if flawed(Flaw::MistakenAnswer) {
            return false;
        }
        self.unanswered.front().is_some_and(|end| *end <= matching)
    }

    /// Sends a batch, or says that there are no more. When that fails the answers end too, with the reason.
    async fn send(&mut self, batch: Option<Append>) {
        let sent = match &batch {
            Some(batch) => {
                self.unanswered.push_back(end_of(batch));
                self.conversation.say(kind::APPEND, message::encode_append(batch)).await
            }
            None => self.conversation.say(kind::APPEND_END, Vec::new()).await,
        };
        self.sending = batch.is_some() && sent.is_ok();
    }
}
