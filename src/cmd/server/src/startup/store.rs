//! The steps that open the data directory and the cluster's store.

use std::{path::PathBuf, sync::Arc, time::Duration};

use fs_utils::{data_dir, files};
use raft::RaftStore;
use storage::{DataDir, StoreError};
use tokio_util::context::TokioContext;

use super::listeners::Addresses;
use crate::{
    Config, Network, ServerError,
    identity::Identity,
    join::{self, JoinNetworkOptions},
    network::record::Record,
    peers::Peers,
    reachability,
};

/// Disk space reserved for when the disk fills up. A small disk gets a smaller reserve.
const BALLAST_BYTES: u64 = 64 << 20;
/// Delay before a store that found no space is opened again. There is no notification of free space.
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The server's directories under `--data-dir`.
pub(super) struct Directories {
    pub server: PathBuf,
    pub pki: PathBuf,
    /// Locked for as long as it is held.
    pub store: Arc<DataDir>,
}

impl Directories {
    pub(super) fn open(config: &Config) -> Result<Self, ServerError> {
        let server = config.data_dir.join(data_dir::SERVER);
        // The directory may exist but belong to another user, so check that it is readable too.
        files::create_private_dir(&server)
            .and_then(|()| std::fs::read_dir(&server))
            .map_err(|source| ServerError::DataDirAccess { path: config.data_dir.clone(), source })?;
        let store = Arc::new(DataDir::open(server.join("store"))?);
        backup::remove_incomplete_restore(&server);
        Ok(Self { pki: server.join("pki"), server, store })
    }
}

/// Loads the stored identity. Without one, joins the configured cluster or bootstraps a new one with `new_network`.
pub(super) async fn load_or_create_identity(
    config: &Config,
    dirs: &Directories,
    addresses: &Addresses,
    new_network: Option<Network>,
) -> Result<Identity, ServerError> {
    if let Some(identity) = Identity::read(&dirs.server)? {
        // The operator wants to join one cluster, so do not start a member of another.
        if config.join.as_ref().is_some_and(|join| join.targets_other_cluster(&dirs.pki, &*config.clock)) {
            return Err(ServerError::ForeignDataDir { path: config.data_dir.clone() });
        }
        return Ok(identity);
    }

    match &config.join {
        Some(join) => {
            let request = join::JoinRequest {
                name: config.name.clone(),
                address: addresses.advertised.clone(),
                level: raft::LEVEL,
                network: None,
                node_name: join.node_name.clone(),
                network_options: Some(JoinNetworkOptions::new(
                    &config.network,
                    config.host.check_kernel_datapath().err().map(|error| error.to_string()),
                )),
            };
            join::join(join, &request, &dirs.server, &dirs.pki).await
        }
        None => {
            // Written first, because an identity without a record is taken for that of an earlier release.
            if let Some(network) = new_network {
                Record::from(network).write(&dirs.server)?;
            }
            let identity = Identity::bootstrap(&*config.entropy);
            identity.write(&dirs.server)?;
            Ok(identity)
        }
    }
}

pub(super) async fn open_store(
    config: &Config,
    dirs: &Directories,
    addresses: &Addresses,
    identity: &Identity,
    peers: &Arc<Peers>,
) -> Result<RaftStore, ServerError> {
    let options = raft::Options {
        id: identity.id,
        cluster: identity.cluster.clone(),
        server: addresses.member(config),
        connect: peers.clone(),
        bootstrap: identity.bootstrapped,
        promotes_learners: true,
        guard: raft::GuardOptions {
            quota_bytes: config.store_quota,
            ballast_bytes: storage::Ballast::capped_size(dirs.store.path(), BALLAST_BYTES),
            is_deletion: apiserver::keys::is_deletion,
            ..raft::GuardOptions::default()
        },
    };
    let limits = raft::Limits { lazy_prefixes: apiserver::keys::LAZY_PREFIXES, ..raft::Limits::DEFAULT };
    let mut has_logged = false;
    let path = dirs.store.database();
    loop {
        let opening = RaftStore::open_with_limits(&path, options.clone(), limits);
        match TokioContext::new(opening, config.raft_runtime.clone()).await {
            Err(error @ StoreError::DiskFull(_)) => {
                if !std::mem::replace(&mut has_logged, true) {
                    tracing::error!(%error, "waiting for free space");
                }
                tokio::time::sleep(DISK_FULL_RETRY_DELAY).await;
            }
            opened => return Ok(opened?),
        }
    }
}

/// Rejects a loopback address if another member is on a different host.
pub(super) fn check_reachable(
    store: &RaftStore,
    addresses: &Addresses,
    identity: &Identity,
) -> Result<(), ServerError> {
    let members = store.members();
    let others = members.iter().filter(|member| member.id != identity.id);
    Ok(reachability::check(&addresses.advertised, others.map(|member| member.server.peer_address.as_str()))?)
}
