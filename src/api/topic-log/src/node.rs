//! An agent's copies of the leader's logs, which also work without a leader.
//!
//! A message goes to the leader, and returns through the copy. If the leader does not acknowledge it, the message is appended to
//! the copy directly, which has then *diverged*. Once a leader is reachable, the agent invalidates both logs, because clients on
//! both sides may have missed a message.

use std::{collections::HashMap, sync::Arc, time::Duration};

use component_base::SharedEntropy;
use parking_lot::Mutex;
use tokio::{sync::watch, time::timeout};

use crate::{
    App, Broker, Call, Follow, Follower, Message, Publish, Reply, Request, Transport, follower::BACKOFF, log::Log,
};

/// How long a publisher waits for the leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);

/// Whether an app's copy has diverged. Its lock also orders the changes of that copy.
type Divergence = watch::Sender<bool>;

/// Serves the workers of one node.
pub struct NodeBroker {
    servers: Transport,
    copies: Arc<Broker>,
    /// The apps that have a task in [`Self::replicate`].
    replicated: Mutex<HashMap<App, Divergence>>,
}

impl NodeBroker {
    /// Creates a broker that reaches the leader through `servers`. It has no task until the first call.
    pub fn new(servers: Transport, entropy: SharedEntropy) -> Arc<Self> {
        Arc::new(Self { servers, copies: Broker::new(entropy), replicated: Mutex::default() })
    }

    /// Runs a worker's request.
    pub async fn execute(self: Arc<Self>, request: Request) -> Reply {
        let app = request.app();
        if let Err(reply) = self.copies.admit(&app) {
            return reply;
        }

        match request.call {
            Some(Call::Publish(publish)) => self.publish(&app, publish).await,
            Some(Call::Follow(Follow { cursor })) => {
                self.with_replication(&app, |_| self.copies.update(&app, Log::mark_followed));
                self.copies.follow(&app, cursor).await
            }
            Some(Call::Invalidate(())) | None => Reply::Invalid("the call is unknown".to_owned()),
        }
    }

    async fn publish(self: &Arc<Self>, app: &App, publish: Publish) -> Reply {
        let has_diverged = self.replicated.lock().get(app).is_some_and(|divergence| *divergence.borrow());
        if !has_diverged {
            match self.call_leader(app, Call::Publish(publish.clone())).await {
                None | Some(Reply::Unavailable(_) | Reply::Forbidden(_)) => {}
                Some(reply) => return reply,
            }
        }

        let mut reply = Reply::DoneLocally(());
        self.with_replication(app, |divergence| {
            divergence.send_modify(|is_diverged| {
                *is_diverged = true;
                // Only the acknowledgement may have been lost.
                let is_duplicate = !has_diverged && self.copies.update(app, |log| log.contains(publish.id));
                if !is_duplicate
                    && let rejection @ (Reply::Throttled(_) | Reply::Invalid(_)) = self.copies.publish(app, publish)
                {
                    reply = rejection;
                }
            });
        });
        reply
    }

    async fn call_leader(&self, app: &App, call: Call) -> Option<Reply> {
        timeout(LEADER_TIMEOUT, (self.servers)(app.request(call))).await.ok()
    }

    /// Starts the replication of `app` if necessary. It does not end while `action` runs.
    fn with_replication(self: &Arc<Self>, app: &App, action: impl FnOnce(&Divergence)) {
        let mut replicated = self.replicated.lock();
        action(replicated.entry(app.clone()).or_insert_with(|| {
            let divergence = Divergence::new(false);
            tokio::spawn(self.clone().replicate(app.clone(), divergence.clone()));
            divergence
        }));
    }

    /// Follows the leader's log, until the copy has no follower and the leader knows of any divergence.
    async fn replicate(self: Arc<Self>, app: App, divergence: Divergence) {
        let mut follower = Follower::new(self.servers.clone(), app.clone());
        let mut changes = divergence.subscribe();
        let mut backoff = BACKOFF;
        loop {
            let has_diverged = *changes.borrow_and_update();
            if has_diverged {
                // The poll only detects the return of a leader.
                follower.restart();
            }
            let update = tokio::select! {
                update = follower.next() => update,
                _ = changes.changed(), if !has_diverged => continue,
            };

            if update.has_gap {
                self.copies.invalidate(&app);
            }
            match update.messages {
                Some(_) if has_diverged => {
                    if self.rejoin(&app, &divergence).await {
                        follower.restart();
                        backoff.reset();
                    } else {
                        backoff.wait().await;
                    }
                }
                Some(messages) => self.append(&app, messages, &divergence),
                None => {}
            }

            // A node that has lost access to the namespace can never report its divergence.
            let mut replicated = self.replicated.lock();
            if !self.copies.update(&app, |log| log.is_followed()) && (update.is_forbidden || !*divergence.borrow()) {
                replicated.remove(&app);
                return self.copies.invalidate(&app);
            }
        }
    }

    /// Appends the leader's messages, unless the copy has diverged during the poll.
    fn append(&self, app: &App, messages: Vec<Message>, divergence: &Divergence) {
        let has_diverged = divergence.borrow();
        if !*has_diverged {
            self.copies.update(app, |log| messages.into_iter().for_each(|message| log.append(message)));
        }
    }

    /// Ends a divergence, and returns whether that has succeeded.
    async fn rejoin(&self, app: &App, divergence: &Divergence) -> bool {
        // In this order, so that no message stays local after the invalidation without diverging again.
        divergence.send_replace(false);
        if self.call_leader(app, Call::Invalidate(())).await != Some(Reply::Done(())) {
            divergence.send_replace(true);
            return false;
        }

        self.copies.invalidate(app);
        true
    }

    #[cfg(test)]
    pub(crate) fn is_idle(&self) -> bool {
        self.replicated.lock().is_empty() && self.copies.is_empty()
    }
}
