//! Lets one replica subscribe to a Redis channel, which has no groups, while the others stand by.
//!
//! The lease is that of a session with a fixed client ID. Redis neither queues messages nor evicts the previous holder. So a starting
//! replica subscribes before it acquires the lease, and the previous holder unsubscribes once it has lost that.

use std::{future::pending, sync::atomic::Ordering, time::Duration};

use super::{
    BrokerError, Inbox, Replica,
    client_ids::client_id,
    redis,
    sessions::{Acquired, Assignment, Sessions, Settings},
    slots::{Session, Sharing},
    wire::Socket,
};
use crate::ContainerContext;

pub(super) struct Standby {
    sessions: Sessions,
}

impl Standby {
    /// `name` identifies the subscription within its container.
    pub fn new(context: &ContainerContext<'_>, replica: &Replica, name: String, broker: String) -> Self {
        let id = client_id(&format!("{} {} {name}", replica.workload, replica.container));
        let settings = Settings {
            replica,
            session: Session { name, revision: replica.revision.clone(), broker, ..Session::default() },
            siblings: Vec::new(),
            fixed_id: Some(&id),
            provisional_id: String::new(),
            group: None,
            sharing: Sharing::Takeover,
        };
        Self { sessions: Sessions::new(context, settings) }
    }

    /// Like [`redis::Subscription::run`], but only while this replica has the lease.
    pub async fn run(&self, subscription: &redis::Subscription, inbox: &Inbox) -> Result<(), BrokerError> {
        let result = self.alternate(subscription, inbox).await;
        // Another replica may be able to reach the server.
        if result.is_err() {
            self.release(inbox.observer.has_successor()).await;
        }
        result
    }

    pub async fn release(&self, has_successor: bool) {
        if !has_successor {
            self.sessions.release(&self.sessions.store).await;
        }
    }

    /// Subscribes and stands by in turn.
    async fn alternate(&self, subscription: &redis::Subscription, inbox: &Inbox) -> Result<(), BrokerError> {
        while let Some(socket) = subscription.subscribe(inbox).await? {
            match self.sessions.acquire().await {
                Acquired::Session(own) => self.serve(subscription, socket, &own, inbox).await?,
                Acquired::StandBy { .. } => drop(socket),
            }
            inbox.stop.run_until_cancelled(self.sessions.stand_by(&*inbox.observer, None)).await;
        }
        Ok(())
    }

    /// Delivers messages until the container stops or another replica has the lease.
    async fn serve(
        &self,
        subscription: &redis::Subscription,
        socket: Socket,
        own: &Assignment,
        inbox: &Inbox,
    ) -> Result<(), BrokerError> {
        self.sessions.has_subscribed.store(true, Ordering::Relaxed);
        let unsubscribe = inbox.stop.child_token();
        let hold = async {
            tokio::select! {
                never = self.sessions.hold(own, true, Duration::ZERO) => match never {},
                () = self.sessions.taken(own) => unsubscribe.cancel(),
                // The next holder must not wait until this replica has handled its backlog.
                () = inbox.stop.cancelled() => self.release(inbox.observer.has_successor()).await,
            }
            pending().await
        };
        tokio::select! {
            result = subscription.consume(socket, inbox, &unsubscribe) => result,
            never = hold => never,
        }
    }
}
