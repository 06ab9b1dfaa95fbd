//! The steps that open the data directory and the cluster's store.

use std::{path::PathBuf, sync::Arc, time::Duration};

use auth::keyring::{KEYRING_FILE, Keyring};
use cluster_pki::{Pki, Rotation};
use fs_utils::{data_dir, files, repairs};
use raft::RaftStore;
use storage::{DataDir, StoreError};
use tokio_util::context::TokioContext;

use super::listeners::Addresses;
use crate::{
    Config, Network, OnWaiting, RebuildError, ServerError,
    identity::Identity,
    join::{self, JoinNetworkOptions},
    kubeconfig,
    network::{cluster_info, record::Record},
    peers::{Peers, REBUILD_ALPN},
    reachability,
    rebuild::{self, Rebuild, replace::Response, roster::Roster},
};

/// Disk space reserved for when the disk fills up. A small disk gets a smaller reserve.
const BALLAST_BYTES: u64 = 64 << 20;
/// Delay before a store that found no space is opened again. There is no notification of free space.
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_secs(2);
/// Delay before a store that awaits its rebuild is opened. It may fail again at once, which restarts the process.
const DAMAGED_OPEN_DELAY: Duration = Duration::from_secs(1);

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

        let pki = server.join("pki");
        cluster_pki::spare::repair(&pki)?;
        Ok(Self { server, pki, store })
    }
}

/// Loads the stored identity. Without one, joins the configured cluster or bootstraps a new one with `new_network`.
pub(super) async fn load_or_create_identity(
    config: &Config,
    dirs: &Directories,
    addresses: &Addresses,
    new_network: Option<Network>,
) -> Result<Identity, ServerError> {
    if let Some(identity) = Identity::read_or_recover(&dirs.server, &dirs.store.database())? {
        check_keys(dirs, &identity)?;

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
                node_name: join.node_name.clone(),
                network_options: JoinNetworkOptions::new(
                    &config.network,
                    config.host.check_kernel_datapath().err().map(|error| error.to_string()),
                ),
            };
            join::join(join, &request, &dirs.server, &dirs.pki).await
        }
        None => {
            // The first server of several has no --join, but must not become a second, empty cluster.
            let servers = kubeconfig::servers_in_file(&config.data_dir.join(data_dir::ADMIN_KUBECONFIG));
            if servers.is_ok_and(|servers| servers.len() > 1) {
                return Err(RebuildError::Credentials(dirs.server.join(data_dir::SERVER_IDENTITY)).into());
            }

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

/// Fails if the keys are missing, unless this is an interrupted first start. New CAs would lock out all servers, nodes and users.
fn check_keys(dirs: &Directories, identity: &Identity) -> Result<(), RebuildError> {
    let is_first_start = identity.bootstrapped && !identity.store_opened && !dirs.store.database().exists();
    if is_first_start || Keyring::exists(&dirs.pki) {
        return Ok(());
    }

    let has_peers = |roster: Roster| roster.cluster == identity.cluster && roster.others(identity.id).next().is_some();
    if Roster::read(&dirs.server).is_some_and(has_peers) {
        Err(RebuildError::Credentials(dirs.pki.clone()))
    } else {
        Err(RebuildError::OnlyKeys(dirs.pki.clone()))
    }
}

/// Saves the keyring of a cluster that had only PEM files. Fetches a lost keyring from a peer, or fails.
///
/// In both cases the server has imported the PEM files as version 0, in which the cluster CA also signs for the kubelets and
/// the front proxy. That is correct only if the cluster has never published a later version.
pub(super) async fn recover_keyring(
    dirs: &Directories,
    identity: &Identity,
    pki: &Pki,
    store: &RaftStore,
    rotation: Arc<Rotation>,
) -> Result<(), ServerError> {
    if pki.keyring().version() > 0 {
        return Ok(());
    }

    let info = cluster_info::read_local(store.keyspace())?;
    let has_later_version = info.get(cluster_info::KEYRING_VERSION_KEY).is_some_and(|version| version != "0");
    // A crash soon after a join loses the applied entries, which the server applies again only once it has a leader.
    let is_unknown = info.is_empty() && !identity.bootstrapped;
    if has_later_version || is_unknown {
        let path = dirs.pki.join(KEYRING_FILE);
        let has_peer_responded = rotation.catch_up().await;
        if pki.keyring().version() > 0 {
            repairs::record(&path, "it and its spare copy are missing", "copied it from another server");
            return Ok(());
        }

        let is_missing = !path.exists();
        if has_later_version || (is_missing && !has_peer_responded) {
            return Err(RebuildError::Keyring(path).into());
        }
    }

    // A server must start on a full disk. The next start imports the same keys.
    if let Err(error) = pki.save_if_missing() {
        tracing::warn!(%error, "failed to save the keyring");
    }
    Ok(())
}

/// Opens the cluster's store. If it is damaged, waits until the peers have replaced this member, and opens an empty one
/// under the new ID.
pub(super) async fn open_or_rebuild_store(
    config: &Config,
    dirs: &Directories,
    addresses: &Addresses,
    pki: &Pki,
    mut identity: Identity,
    on_waiting: &OnWaiting,
) -> Result<(RaftStore, Arc<Peers>, Arc<Rebuild>), ServerError> {
    loop {
        let peers = Arc::new(Peers::new(pki, identity.id)?);
        let rebuild = Rebuild {
            dir: dirs.server.clone(),
            store_dir: dirs.store.clone(),
            identity: identity.clone(),
            server: addresses.member(config),
            connect: peers.connector(REBUILD_ALPN),
        };

        // If the peers are unavailable, a store that has kept its log runs while `Rebuild::watch` repeats the request.
        if let Some(cause) = rebuild.pending() {
            on_waiting(None);
            if rebuild.is_log_lost() {
                let id = rebuild.wait_for_replacement(&cause).await?;
                identity = rebuild.start_over(id, &cause)?;
                continue;
            }
            if let Response::Replaced { id } = rebuild.request_replacement().await {
                identity = rebuild.start_over(id, &cause)?;
                continue;
            }
            tokio::time::sleep(DAMAGED_OPEN_DELAY).await;
        }

        let cause = match open_store(config, dirs, addresses, &identity, &peers).await {
            Ok(store) => return Ok((store, peers, Arc::new(rebuild))),
            Err(error) => rebuild::damage(&error).ok_or(error)?,
        };
        on_waiting(None);
        let id = rebuild.wait_for_replacement(&cause).await?;
        identity = rebuild.start_over(id, &cause)?;
    }
}

async fn open_store(
    config: &Config,
    dirs: &Directories,
    addresses: &Addresses,
    identity: &Identity,
    peers: &Arc<Peers>,
) -> Result<RaftStore, ServerError> {
    identity.check_store(&dirs.store.database())?;
    let options = raft::Options {
        id: identity.id,
        cluster: identity.cluster.clone(),
        server: addresses.member(config),
        connect: peers.clone(),
        bootstrap: identity.bootstrapped && !identity.store_opened,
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
            // The database has lost all its content, but not its files.
            Ok(store) if identity.bootstrapped && identity.store_opened && store.members().is_empty() => {
                store.close().await;
                return Err(ServerError::StoreLost { path: dirs.store.database(), id: identity.id });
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
