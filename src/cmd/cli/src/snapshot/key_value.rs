//! Makes a store equal to its copy in a snapshot.
//!
//! The key-value service has no transactions, so the keys change one by one. A restore that was interrupted can be
//! repeated.

use std::{collections::BTreeSet, pin::pin};

use cli_base::{
    CliError,
    output::print_hint,
    shutdown::{self, INTERRUPTED},
};
use client::{
    ClientError, RestoreOptions, Scope,
    kv::{KvError, Store, write_batches},
};
use futures::{TryStreamExt, future::ready};
use keyvalue_proto::{Action, BATCH_OPERATIONS_MAX};
use server::snapshot::GuestData;
use tokio::task::block_in_place;

use super::selection::{Part, Selection};
use crate::HostError;

pub async fn restore(store: &Store, scope: &Scope, options: &RestoreOptions) -> Result<(), HostError> {
    let mut has_started = false;
    let restoring = async {
        let mut selection = Selection::find(options, scope.cluster.data_dir(), Part::GuestData).await?;
        let data = selection.guest_data(&scope.cluster.client()?, &scope.namespace()).await?;
        let keys = block_in_place(|| data.keys(&store.name))?;
        if pin!(store.keys()).try_next().await.map_err(ClientError::from)?.is_some() {
            selection.confirm(format!("key-value store {}", store.name)).await?;
        }

        has_started = true;
        replace(store, &data, &keys).await.map_err(ClientError::from)?;
        Ok::<_, HostError>(keys.len())
    };

    // Dropping the restore deletes its temporary files.
    let result = tokio::select! {
        result = restoring => result,
        () = shutdown::listen()? => Err(CliError::Exit(INTERRUPTED).into()),
    };
    if result.is_err() && has_started {
        print_hint("warning: the store may be partly restored; repeat the command to finish");
    }
    print_hint(&format!("restored {} entries of store {}", result?, store.name));
    Ok(())
}

async fn replace(store: &Store, data: &GuestData, keys: &BTreeSet<String>) -> Result<(), KvError> {
    // First, because the newer keys may have used up the quota.
    let newer = store.keys().try_filter(|key| ready(!keys.contains(key)));
    let delete = |key: String| async move { store.write(&key, Action::Delete(())).await };
    newer.try_for_each_concurrent(BATCH_OPERATIONS_MAX, delete).await?;

    let entries = keys.iter().map(|key| {
        data.value(&store.name, key).map(|value| (key.clone(), value)).map_err(|error| KvError::Snapshot(error.into()))
    });
    write_batches(store, entries).await?;
    Ok(())
}
