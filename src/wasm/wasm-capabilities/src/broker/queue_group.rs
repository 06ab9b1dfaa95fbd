//! The queue group in which the replicas of a workload share a NATS subscription that names none.
//!
//! The server picks one member for each message, so no lease is needed. The group's name is derived like an MQTT client ID, and so
//! differs between workloads, namespaces and clusters.

use std::future::pending;

use tokio::time::sleep;

use super::{
    BrokerError, Inbox, Replica,
    client_ids::{ClientIds, client_id},
    nats,
};
use crate::{
    ContainerContext,
    keyvalue::{ClusterBackend, RENEW_INTERVAL},
};

pub(super) struct QueueGroup {
    ids: ClientIds,
    backend: ClusterBackend,
}

impl QueueGroup {
    /// `name` identifies the subscription within its container.
    pub fn new(context: &ContainerContext<'_>, replica: &Replica, name: &str) -> Self {
        let node = replica.node.as_deref().unwrap_or_default();
        let name = format!("{} {} {node} {name}", replica.workload, replica.container);
        let provisional = client_id(&uuid::Uuid::new_v4().to_string());
        Self { ids: ClientIds::new(context, name, None, provisional), backend: ClusterBackend::new(context) }
    }

    /// Runs `subscription` in this group.
    pub async fn run(&self, subscription: &nats::Subscription, inbox: &Inbox) -> Result<(), BrokerError> {
        self.ids.load_salt();
        if self.ids.of_slot(0).is_none() {
            // After a failure, this replica is alone in a provisional group.
            let _ = inbox.stop.run_until_cancelled(self.ids.fetch_salt(&self.backend)).await;
        }

        while !inbox.stop.is_cancelled() {
            let group = self.name();
            let unsubscribe = inbox.stop.child_token();
            // The node's copy of the salt may be missing, or be that of a deleted namespace.
            let confirm = async {
                while self.ids.fetch_salt(&self.backend).await.is_err() {
                    sleep(RENEW_INTERVAL).await;
                }
                if self.name() != group {
                    unsubscribe.cancel();
                }
                pending().await
            };
            tokio::select! {
                result = subscription.run_in(&group, inbox, &unsubscribe) => result?,
                never = confirm => never,
            }
        }
        Ok(())
    }

    fn name(&self) -> String {
        self.ids.of_slot(0).unwrap_or_else(|| self.ids.provisional.clone())
    }
}
