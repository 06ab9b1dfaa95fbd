//! Recovers the messages that an MQTT broker has queued for a replica that was killed or lost its node.
//!
//! A lease also expires if its holder reaches the broker but no server. The holder then reconnects, which ends the drain. That can
//! repeat messages, but loses none.

use std::{convert::Infallible, future::pending};

use wasm_capabilities::{
    SessionLeases,
    broker::{Inbox, SessionId},
};

use super::subscriber::Subscriber;

/// A replica's session in a shared subscription.
pub(super) struct SharedSession {
    pub id: SessionId,
    pub leases: SessionLeases,
}

impl Subscriber {
    /// Holds the lease on this replica's session, and drains abandoned ones until the container starts to terminate.
    pub async fn maintain_sessions(&self, inbox: &Inbox) -> Infallible {
        let Some(own) = &self.shared_session else { return pending().await };
        let terminating = &self.target.callee.invoker.drain;
        tokio::select! {
            never = self.hold(&own.leases, own.id) => never,
            Some(never) = terminating.run_until_cancelled(Box::pin(self.drain_abandoned(own, inbox))) => never,
        }
    }

    async fn drain_abandoned(&self, own: &SharedSession, inbox: &Inbox) -> Infallible {
        loop {
            let session = own.leases.acquire_expired(own.id).await;
            let drained = tokio::select! {
                never = self.hold(&own.leases, session) => match never {},
                drained = self.subscription.drain(session, inbox) => drained,
            };

            match drained {
                Ok(()) => own.leases.release(session).await,
                // The lease expires again, so a replica retries.
                Err(error) => self.warn("drain the session of a stopped replica", &error),
            }
        }
    }

    async fn hold(&self, leases: &SessionLeases, session: SessionId) -> Infallible {
        leases.hold(session, |error| self.warn("renew the lease on a session", error)).await
    }

    fn warn(&self, action: &str, error: &dyn std::error::Error) {
        self.status.warn("SessionRecoveryFailed", format!("failed to {action} for {}: {error}", self.subscription));
    }
}
