//! Lists and deletes the data that the cluster stores for an app.

use std::sync::Arc;

use futures::{StreamExt, TryStreamExt, stream};
use guest_data_client::{dead_letters::DeadLetters, keyvalue};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Secret};
use keyvalue_proto::{Action, List, Operation, Output};
use kube::{ResourceExt, api::ListParams};
use pod_annotations::{
    key_value::{DEFAULT_STORE, app_store},
    placement::BLOBS_LABEL,
};
use sqlite_proto::DatabaseInfo;

use super::{
    App,
    data::{Data, Location},
};
use crate::{AppClient, database::Catalog, guest_api::key_value_client, objects::delete_object, secret, written_files};

const CONCURRENT_DELETIONS: usize = 128;

/// The reason that data was not listed or deleted.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the variants")]
pub enum InventoryError {
    #[error("failed to access the databases: {0}")]
    Databases(#[from] sqlite_client::Error),
    #[error("failed to access the key-value stores: {0}")]
    Stores(#[from] keyvalue::Error),
    #[error(transparent)]
    Objects(#[from] crate::Error),
}

impl From<kube::Error> for InventoryError {
    fn from(error: kube::Error) -> Self {
        Self::Objects(error.into())
    }
}

/// Returns the replicated databases of `data`, including the one with its blobs.
pub async fn databases(catalog: &Catalog, data: &Data) -> Result<Vec<DatabaseInfo>, InventoryError> {
    let mut all = catalog.list().await?;
    all.retain(|database| has_database(data, &database.name));
    Ok(all)
}

/// Returns the names of the stores that have keys, and that belong to the app of `data` and not to its namespace.
pub async fn own_stores(client: &keyvalue::Client, data: &Data) -> Result<Vec<String>, InventoryError> {
    let Some(owner) = data.key_value.store_owner() else { return Ok(Vec::new()) };
    let mut stores = list(client, &app_store(owner, ""), Action::ListBuckets, usize::MAX).await?;
    stores.retain(|store| {
        matches!(data.key_value, Location::PrivateStores(_)) || *store == app_store(owner, DEFAULT_STORE)
    });
    Ok(stores)
}

/// Returns the first keys of a store, at least `limit` if it has that many.
pub async fn keys(client: &keyvalue::Client, store: &str, limit: usize) -> Result<Vec<String>, InventoryError> {
    list(client, store, Action::List, limit).await
}

/// Deletes the databases, stores, dead letters, files, volumes and secrets of an app that has been deleted. It keeps those that one
/// of the namespace's `others` uses, and the namespace's shared stores. A failed call can be repeated.
pub async fn delete(handle: &AppClient, app: &App, others: &[App]) -> Result<(), InventoryError> {
    let catalog = Catalog::new(handle.client.clone(), handle.namespace.clone());
    for DatabaseInfo { name, .. } in databases(&catalog, &app.data).await? {
        if !others.iter().any(|other| has_database(&other.data, &name)) {
            catalog.delete(&name).await?;
        }
    }

    let client = Arc::new(key_value_client(handle.client.clone(), &handle.namespace));
    if others.iter().all(|other| other.data.key_value.store_owner() != app.data.key_value.store_owner()) {
        for store in own_stores(&client, &app.data).await? {
            clear_store(&client, &store).await?;
        }
    }
    delete_claims(handle, app, others).await?;

    // The rest belongs to the app's name, which a workload of another kind may have too.
    if others.iter().any(|other| other.name == app.name) {
        return Ok(());
    }
    let letters = DeadLetters(client);
    for key in letters.list(Some(&app.name)).await? {
        letters.remove(&key).await?;
    }
    letters.purge_chunks(&app.name).await?;

    if app.data.keeps_files {
        written_files::drop_layers(handle, Some(&app.template), None).await?;
    }
    let store = secret::store::Store(handle);
    if let Some(secret) = store.get().await?.filter(|secret| store.owns(secret)) {
        delete_object(&handle.api::<Secret>(), &secret).await?;
    }
    Ok(())
}

fn has_database(data: &Data, name: &str) -> bool {
    let Some((owner, label)) = name.split_once('/') else { return false };
    match label {
        BLOBS_LABEL => data.blobstore == Some(Location::ReplicatedBlobs(owner.to_owned())),
        _ => data.sqlite == Some(Location::Replicated(owner.to_owned())),
    }
}

async fn clear_store(client: &keyvalue::Client, store: &str) -> Result<(), InventoryError> {
    loop {
        let page = keys(client, store, 1).await?;
        if page.is_empty() {
            return Ok(());
        }
        let deletions = stream::iter(page).map(|key| client.execute(Operation::new(store, &key, Action::Delete(()))));
        deletions.buffer_unordered(CONCURRENT_DELETIONS).try_for_each(async |_| Ok(())).await?;
    }
}

async fn delete_claims(handle: &AppClient, app: &App, others: &[App]) -> Result<(), crate::Error> {
    // The claim of a StatefulSet's Pod has an ordinal in place of the asterisk.
    let mounts = |app: &App, claim: &str| {
        app.data.volumes.iter().any(|mount| match mount.claim.strip_suffix('*') {
            Some(prefix) => claim.strip_prefix(prefix).is_some_and(|ordinal| ordinal.parse::<u32>().is_ok()),
            None => mount.claim == claim,
        })
    };

    let api = handle.api::<PersistentVolumeClaim>();
    let files = written_files::find_claim(handle).await?;
    for claim in api.list(&ListParams::default()).await? {
        let name = claim.name_any();
        if (mounts(app, &name) || files.as_ref() == Some(&name)) && !others.iter().any(|other| mounts(other, &name)) {
            delete_object(&api, &claim).await?;
        }
    }
    Ok(())
}

async fn list(
    client: &keyvalue::Client,
    bucket: &str,
    action: fn(List) -> Action,
    limit: usize,
) -> Result<Vec<String>, InventoryError> {
    let mut names = Vec::new();
    loop {
        let operation = Operation::new(bucket, "", action(List { after: names.last().cloned() }));
        let Output::Keys(page) = client.execute(operation).await? else {
            return Err(keyvalue::Error::Unavailable("the response has an unexpected type".to_owned()).into());
        };
        names.extend(page.keys);
        if !page.more || names.len() >= limit {
            return Ok(names);
        }
    }
}
