//! Keeps the status of the rollout current. It runs on the leader, and watches only the ConfigMap while there is no rollout.

use std::time::Duration;

use component_base::{Backoff, SharedClock};
use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, OptionFuture},
};
use jiff::Timestamp;
use kube::Client;
use raft::Member;
use tokio::{sync::watch, time::sleep};

use crate::{Inventory, InventoryWatch, Rollout, Spec, plan::plan};

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(5));

/// Runs until the future is dropped. `members` must be the leader's view, which includes their liveness.
pub fn run(client: Client, mut members: watch::Receiver<Vec<Member>>, clock: SharedClock) -> BoxFuture<'static, ()> {
    async move {
        loop {
            let mut rollouts = Rollout::watch(&client).into_applied();
            while rollouts.next().await.is_some_and(|rollout| rollout.active_spec().is_none()) {}
            drop(rollouts);

            drive(&client, &mut members, &clock).await;
        }
    }
    .boxed()
}

/// Returns when the rollout has ended or has been cancelled.
async fn drive(client: &Client, members: &mut watch::Receiver<Vec<Member>>, clock: &SharedClock) {
    let mut watch = InventoryWatch::new(client);
    let mut backoff = RETRY_BACKOFF;
    loop {
        let jump = clock.jump();
        let now = clock.now();
        let inventory = watch.get(&members.borrow_and_update());

        let mut delay = None;
        if let Some(inventory) = &inventory {
            let Some(spec) = inventory.rollout.active_spec() else { return };
            delay = match reconcile(client, spec, inventory, now).await {
                Ok(()) => {
                    backoff.reset();
                    spec.window.as_ref().and_then(|window| window.until_change(now))
                }
                Err(error) => {
                    tracing::debug!(%error, "failed to update the status of the upgrade; retrying");
                    Some(backoff.next_delay())
                }
            };
        }

        tokio::select! {
            () = watch.changed() => {}
            Ok(()) = members.changed() => {}
            Some(()) = OptionFuture::from(delay.map(sleep)) => {}
            () = jump => {}
        }
    }
}

async fn reconcile(client: &Client, spec: &Spec, inventory: &Inventory, now: Timestamp) -> kube::Result<()> {
    let Inventory { rollout, hosts } = inventory;
    let turn = rollout.status.as_ref().map(|status| status.turn.clone()).unwrap_or_default();
    let status = plan(spec, hosts, &turn, now);

    if rollout.status.as_ref() != Some(&status) {
        rollout.write_status(client, &status).await?;
        tracing::info!(phase = ?status.phase, reason = status.message, "the upgrade has a new status");
    }
    Ok(())
}
