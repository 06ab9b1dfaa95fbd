//! Changes the network configuration of an existing cluster.
//!
//! `coracle network migrate` only rewrites the record of a stopped server ([`migrate_network`]), because a stopped
//! cluster has no quorum. The first server that starts afterwards renumbers the Services and Nodes, and then publishes
//! the new configuration ([`reconcile`]). If it is interrupted, the next start repeats both.

use std::path::Path;

use apiserver::ApiServer;
use fs_utils::data_dir;
use raft::RaftStore;
use storage::DataDir;

use super::{
    HostNetwork, Network, NetworkError, NetworkOptions, cluster_info,
    record::{self, Record},
};
use crate::ServerError;

/// Records a new network configuration for the stopped server in `data_dir`, and returns it.
///
/// # Errors
/// Fails if the server is running or the configuration is invalid. Nothing is changed then.
pub fn migrate_network(
    data_dir: &Path,
    options: &NetworkOptions,
    host: &dyn HostNetwork,
) -> Result<Network, ServerError> {
    let dir = data_dir.join(data_dir::SERVER);
    let record = Record::read(&dir).ok_or_else(|| NetworkError::NotRecorded(dir.join(record::FILE)))?;
    let _lock = DataDir::open(dir.join("store"))?;

    let network = options.change(&record.network, host)?;
    if network != record.network {
        let migrating_from = record.migrating_from.or(Some(record.network));
        Record { network: network.clone(), migrating_from }.write(&dir)?;
    }
    Ok(network)
}

/// Completes a pending migration, and rejects a server that has missed one: as the leader, it would undo half of it.
pub async fn reconcile(record: &Record, dir: &Path, api: &ApiServer, store: &RaftStore) -> Result<(), ServerError> {
    let Record { network, migrating_from } = record;
    let data = match cluster_info::read(store).await {
        Ok(data) => data,
        // The API must start while the store is degraded, because it is needed for the repair.
        Err(error) if migrating_from.is_none() => {
            tracing::warn!(%error, "failed to compare the network configuration with the cluster's");
            return Ok(());
        }
        Err(error) => return Err(error.into()),
    };

    let published = cluster_info::network(&data);
    if migrating_from.is_some() && (published.is_none() || published == *migrating_from) {
        tracing::warn!(to = network.flags(), "migrating the cluster's network");
        api.renumber(network.cluster.pods).await?;
        let data = cluster_info::data(network, &store.members());
        cluster_info::publish(api, &data).await.map_err(|error| ServerError::ClusterInfo(error.into()))?;
    } else if let Some(current) = published.filter(|published| published != network) {
        // Releases that did not publish the node mask let their servers disagree, and such a cluster must still start.
        if migrating_from.is_some() || data.contains_key("nodeMask") {
            return Err(NetworkError::Outdated { current: current.into() }.into());
        }
    }

    if migrating_from.is_some() {
        Record::from(network.clone()).write_or_warn(dir);
    }
    Ok(())
}
