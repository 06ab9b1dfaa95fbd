//! The part of the cluster's leader: it serves key-value writes until the guest store exists, creates it, and then deletes their data.

use std::sync::Arc;

use raft::Member;
use storage::{SharedStore, StoreError};

use crate::{
    GuestStore, State, migration,
    records::{self, Bootstrap},
    retry, while_leader,
};

/// The [`raft::LEVEL`] from which a server takes part in the guest store.
const LEVEL: u32 = 3;

pub(crate) fn outdated_server(members: &[Member]) -> Option<u64> {
    members.iter().find(|member| member.server.level < LEVEL).map(|member| member.id)
}

/// Runs until the future is dropped.
pub(crate) async fn run(this: Arc<GuestStore>) {
    let store = &this.config.cluster_store;
    while_leader(store, |term| lead(&this, store.fenced(term))).await;
}

async fn lead(this: &GuestStore, fenced: SharedStore) {
    let store = &this.config.cluster_store;
    if !retry("read the cluster's store", || async { records::exist(store, None) }).await {
        // The writer is stopped first. Proposals commit in order, so none of its writes follows the records, and the data that the
        // migration copies is final.
        tokio::select! {
            () = this.unmigrated.clone().run_writer(fenced.clone()) => {}
            () = wait_until_due(this) => {}
        }
        retry("create the guest store", || create(this, fenced.clone())).await;
    }

    // The sender lives as long as `this`.
    let _ = this.state.subscribe().wait_for(|state| matches!(state, State::Serving(_))).await.is_ok();
    let source = this.config.cluster_replica();
    retry("delete migrated key-value data", || migration::delete_source(&source, &fenced)).await;
}

/// Waits until all servers support the guest store, and it has been requested or there is data to move into it.
async fn wait_until_due(this: &GuestStore) {
    let source = this.config.cluster_replica();
    let mut members = this.config.cluster_store.membership();
    let mut is_requested = this.is_requested.subscribe();
    loop {
        let is_supported = outdated_server(&members.borrow_and_update()).is_none();
        let is_needed = *is_requested.borrow_and_update();
        if is_supported && (is_needed || retry("read the cluster's store", || migration::has_source(&source)).await) {
            return;
        }

        // The senders live as long as `this`.
        tokio::select! {
            _ = members.changed() => {}
            _ = is_requested.changed() => {}
        }
    }
}

async fn create(this: &GuestStore, fenced: SharedStore) -> Result<(), StoreError> {
    let config = &this.config;
    let voters = config.cluster_store.members().into_iter().filter(|member| member.voter);
    let bootstrap = Bootstrap {
        cluster: config.cluster.clone(),
        voters: voters.map(|member| (member.id, member.server)).collect(),
    };

    config.encryption.wrap(fenced).txn(bootstrap.create(&*config.entropy)).await?;
    tracing::info!("created the guest store for key-value and SQLite data");
    Ok(())
}
