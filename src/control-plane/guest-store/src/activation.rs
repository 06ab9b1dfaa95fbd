//! The part of the cluster's leader: it creates the guest store, and then deletes the key-value data that has moved into it.

use std::sync::Arc;

use storage::{SharedStore, StoreError};

use crate::{
    GuestStore, State, migration,
    records::{self, Bootstrap},
    retry, while_leader,
};

/// Runs until the future is dropped.
pub(crate) async fn run(this: Arc<GuestStore>) {
    let store = &this.config.cluster_store;
    while_leader(store, |term| lead(&this, store.fenced(term))).await;
}

async fn lead(this: &GuestStore, fenced: SharedStore) {
    let store = &this.config.cluster_store;
    let source = this.config.cluster_replica();
    if !retry("read the cluster's store", || async { records::exist(store, None) }).await {
        if !retry("read the cluster's store", || migration::has_source(&source)).await {
            // The sender lives as long as `this`.
            let _ = this.is_requested.subscribe().wait_for(|is_requested| *is_requested).await.is_ok();
        }
        retry("create the guest store", || create(this, fenced.clone())).await;
    }

    // The sender lives as long as `this`.
    let _ = this.state.subscribe().wait_for(|state| matches!(state, State::Serving(_))).await.is_ok();
    retry("delete migrated key-value data", || migration::delete_source(&source, &fenced)).await;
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
