//! Group commit: proposals that come while others are being decided go to Raft together.
//!
//! Raft begins a round for whatever it is given, and on every server a round costs a sync, two writes and several changes of thread,
//! whether it carries one entry or a hundred. So one group is under way, and the next gathers meanwhile, as small segments do in TCP
//! (Nagle, RFC 896). Who writes alone never waits.

use std::{convert::Infallible, time::Duration};

use openraft::{impls::ProgressResponder, raft::ClientWriteResult};
use storage::Command;
use tokio::{
    sync::{mpsc, oneshot},
    time::timeout,
};

use crate::{
    TypeConfig,
    types::{LeaderId, Raft},
};

/// How many proposals wait at most, and so make a group.
pub(crate) const WAITING: usize = 1024;
/// How long a group waits for the one before at most: between servers that are far apart several are under way.
const HELD: Duration = Duration::from_millis(20);

/// A command on its way to Raft.
pub(crate) struct Proposal {
    pub(crate) command: Command,
    /// As what this server has to lead for it, if that matters.
    pub(crate) leader: Option<LeaderId>,
    pub(crate) responder: ProgressResponder<TypeConfig, ClientWriteResult<TypeConfig>>,
}

/// Closed when whoever proposed has the answer, or has given up.
pub(crate) type Awaited = oneshot::Receiver<Infallible>;

/// Hands proposals to Raft, in their order, until it ends.
pub(crate) async fn run(raft: Raft, waiting: mpsc::Receiver<(Proposal, Awaited)>) {
    let mut groups = Groups { waiting, under_way: None };
    while let Some(group) = groups.next().await {
        for Proposal { command, leader, responder } in group {
            let mut write = raft.write(command).responder(responder);
            if let Some(leader) = leader {
                write = write.with_leader(leader);
            }
            if write.await.is_err() {
                return;
            }
        }
    }
}

struct Groups<T> {
    waiting: mpsc::Receiver<(T, Awaited)>,
    /// The last of the group before: entries are decided in their order.
    under_way: Option<Awaited>,
}

impl<T> Groups<T> {
    /// All that waits when it is its turn; `None` when nothing can come any more.
    async fn next(&mut self) -> Option<Vec<T>> {
        if let Some(before) = self.under_way.take() {
            // Decided or late: either ends the wait.
            let _ = timeout(HELD, before).await;
        }
        let mut all = Vec::new();
        self.waiting.recv_many(&mut all, WAITING).await;
        let (group, mut awaited): (Vec<T>, Vec<Awaited>) = all.into_iter().unzip();
        self.under_way = Some(awaited.pop()?);
        Some(group)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn what_comes_while_a_group_is_decided_goes_together_and_waits_for_a_bounded_time() {
        let (to, waiting) = mpsc::channel(WAITING);
        let mut groups = Groups { waiting, under_way: None };
        let propose = |number: u8| {
            let (awaiting, awaited) = oneshot::channel();
            to.try_send((number, awaited)).unwrap();
            awaiting
        };
        let (begun, first) = (Instant::now(), propose(1));
        assert_eq!((groups.next().await, begun.elapsed()), (Some(vec![1]), Duration::ZERO));

        let _second = propose(2);
        let meanwhile = async {
            sleep(HELD / 2).await;
            (propose(3), drop(first))
        };
        let (group, _undecided) = tokio::join!(groups.next(), meanwhile);
        assert_eq!((group, begun.elapsed()), (Some(vec![2, 3]), HELD / 2));

        let (begun, _fourth) = (Instant::now(), propose(4));
        assert_eq!((groups.next().await, begun.elapsed()), (Some(vec![4]), HELD));
        drop(to);
        assert_eq!(groups.next().await, None);
    }
}
