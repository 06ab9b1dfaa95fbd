//! Holds back the node's components while it is not certain that the Node is this host's.

use std::time::Duration;

use api_client::{node_liveness::NameInUse, pool::AGENT_CONNECT_TIMEOUT};
use kube::Client;
use tokio::{sync::watch, time::timeout};
use tower::BoxError;

/// The state of this agent's claim.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Phase {
    /// No server has responded since the start.
    Offline,
    /// The Node has another host's claim, and that host may be down.
    Contested,
    Admitted,
    /// This phase is final.
    Rejected(NameInUse),
}

/// Follows the [`Phase`].
#[derive(Debug, Clone)]
pub struct Gate(pub(super) watch::Receiver<Phase>);

impl Gate {
    /// Waits until the node may start: it is admitted, or no server has responded within `offline_after`.
    ///
    /// # Errors
    /// Fails if another host runs as the Node.
    pub async fn wait_for_start(&self, offline_after: Option<Duration>) -> Result<(), NameInUse> {
        let mut phase = self.0.clone();
        if let Some(limit) = offline_after
            && timeout(limit, phase.wait_for(|phase| *phase != Phase::Offline)).await.is_err()
        {
            return Ok(());
        }

        tokio::select! {
            Ok(()) = async { phase.wait_for(|phase| *phase == Phase::Admitted).await.map(drop) } => Ok(()),
            error = self.rejected() => Err(error),
        }
    }

    /// Resolves once another host is known to run as the Node.
    pub async fn rejected(&self) -> NameInUse {
        let mut phase = self.0.clone();
        loop {
            if let Some(error) = self.rejection() {
                return error;
            }
            if phase.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    pub fn rejection(&self) -> Option<NameInUse> {
        match &*self.0.borrow() {
            Phase::Rejected(error) => Some(error.clone()),
            _ => None,
        }
    }

    /// Whether no server has responded since the start.
    pub fn is_offline(&self) -> bool {
        *self.0.borrow() == Phase::Offline
    }

    /// Returns a client that sends requests only while the node is admitted. Otherwise they wait, and time out as if no
    /// server were reachable.
    pub fn client(&self, client: Client) -> Client {
        let phase = self.0.clone();
        let send = move |request| {
            let client = client.clone();
            let mut phase = phase.clone();
            async move {
                let admitted = phase.wait_for(|phase| *phase == Phase::Admitted);
                if !timeout(AGENT_CONNECT_TIMEOUT, admitted).await.is_ok_and(|phase| phase.is_ok()) {
                    return Err(BoxError::from("no server has confirmed that this host may run as its Node"));
                }
                client.send(request).await.map_err(BoxError::from)
            }
        };
        Client::new(tower::service_fn(send), "default")
    }
}
