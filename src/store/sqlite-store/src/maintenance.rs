//! The leader's garbage collection.

use std::{collections::HashSet, sync::Arc, time::Duration};

use guest_data::blocking;
use storage::StoreError;
use tokio::time::sleep;

use crate::{
    layout::{HEADS, HeadRecord, JOURNALS, Journal, Keys},
    leader::Leader,
    read,
    writer::Writer,
};

/// The interval at which journals are checked while there are any. Their clients retry for as long.
const JOURNAL_INTERVAL: Duration = Duration::from_secs(15);

/// Runs until the future is dropped.
pub(crate) async fn run(leader: &Arc<Leader>) {
    tokio::join!(collect_namespaces(leader), collect_journals(leader));
}

async fn collect_namespaces(leader: &Arc<Leader>) {
    let mut deletions = leader.parts.namespaces.deletions();
    loop {
        deletions.next().await;
        if let Err(error) = purge_orphans(leader).await {
            tracing::warn!(%error, "failed to delete the SQLite databases of deleted namespaces; retrying");
            deletions.retry_later();
        }
    }
}

async fn purge_orphans(leader: &Arc<Leader>) -> Result<(), StoreError> {
    leader.usage().await?;
    let parts = leader.parts.clone();
    let owners = blocking(move || {
        let heads = read::records::<HeadRecord>(&parts.replica, HEADS, "")?;
        let journals = read::records::<Journal>(&parts.replica, JOURNALS, "")?;
        let heads = heads.into_iter().map(|(keys, head)| (keys, head.namespace));
        Ok(heads.chain(journals.into_iter().map(|(keys, journal)| (keys, journal.namespace))).collect::<Vec<_>>())
    });
    let owners = owners.await?;

    // After the listing, so that the replica has seen the creation of each owner.
    let namespaces = leader.parts.namespaces.clone();
    namespaces.sync().await?;
    let orphans = blocking(move || {
        let mut orphans = HashSet::new();
        for (keys, namespace) in owners {
            if namespaces.is_deleted(&namespace, &keys.uid)? {
                orphans.insert(keys);
            }
        }
        Ok(orphans)
    });

    for keys in orphans.await? {
        writer(leader, keys).await.purge().await?;
    }
    Ok(())
}

async fn collect_journals(leader: &Arc<Leader>) {
    loop {
        sleep(JOURNAL_INTERVAL).await;
        match discard_abandoned(leader).await {
            Ok(true) => {}
            Ok(false) => leader.journal_created.notified().await,
            Err(error) => tracing::warn!(%error, "failed to clean up after a large SQLite transaction; retrying"),
        }
    }
}

/// Returns whether any journal remains.
pub(crate) async fn discard_abandoned(leader: &Arc<Leader>) -> Result<bool, StoreError> {
    let parts = leader.parts.clone();
    let mut has_journals = false;
    for (keys, _) in blocking(move || read::records::<Journal>(&parts.replica, JOURNALS, "")).await? {
        has_journals |= writer(leader, keys).await.discard_abandoned().await?;
    }
    Ok(has_journals)
}

async fn writer(leader: &Arc<Leader>, keys: Keys) -> Writer {
    Writer::acquire(leader.clone(), leader.database(keys)).await
}
