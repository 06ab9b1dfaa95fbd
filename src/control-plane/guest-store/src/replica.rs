//! Opens this server's replica of the guest store, and runs its services.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use component_base::{Backoff, panics};
use futures::FutureExt;
use guest_data::{Cipher, Disks, Replica, Term, blocking};
use raft::RaftStore;
use storage::{Ballast, DataDirError, StoreError};
use tokio::time::sleep;
use tokio_util::context::TokioContext;

use crate::{
    Config, GuestStore, Services, State, membership, migration,
    records::{self, BOOTSTRAP, Bootstrap},
    retry, while_leader,
};

/// Disk space reserved for when the disk fills up.
const BALLAST_BYTES: u64 = 32 << 20;
/// The delay before a replica that has failed is opened again.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(5));
/// The delay between two attempts to give up the leadership.
const RESIGN_INTERVAL: Duration = Duration::from_secs(1);

/// Nothing watches this store, so its history only has to outlast a SQLite read. Guests write many more entries than
/// the API does, and a follower that restarts should not need a snapshot of all databases.
const LIMITS: raft::Limits = raft::Limits {
    history: Duration::from_secs(5),
    history_holds: Some(sqlite_store::JOURNALS),
    retained_entries: 100_000,
    retained_bytes: 128 << 20,
    // A new leader waits out the read leases of its predecessor before it changes a guest's data.
    leader_lease: Some(raft::LeaderLease { duration: read_lease::DURATION, clock: read_lease::uptime }),
    ..raft::Limits::DEFAULT
};

#[derive(Debug, thiserror::Error)]
enum ReplicaError {
    #[error(
        "{0}. A quorum of other servers rebuilds it. If there is none, stop this server and run `coracle snapshot restore \
        FILE`, or `coracle member reset --force` to continue without the key-value and SQLite data"
    )]
    Damaged(String),
    #[error(
        "{0}. A quorum of other servers rebuilds it. If there is none, run `coracle member reset` on another server"
    )]
    LogLost(StoreError),
    #[error("failed to start its async runtime: {0}")]
    Runtime(std::io::Error),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl ReplicaError {
    /// Converts an error of the replica itself, as opposed to one of the cluster's store.
    fn of_replica(error: StoreError) -> Self {
        match error {
            StoreError::Corrupt { .. } => Self::Damaged(error.to_string()),
            error => Self::Store(error),
        }
    }
}

/// Returns the ID by which the Raft handshake distinguishes the group from its cluster.
pub(crate) fn group_id(cluster: &str) -> String {
    format!("{cluster}/guests")
}

/// Runs until the guest store is closed.
pub(crate) async fn run(this: Arc<GuestStore>) {
    let stopping = this.tasks.stopping();
    let mut backoff = BACKOFF;
    let mut last_failure = String::new();
    while let Err(error) = open_and_serve(&this).await {
        let failure = format!("the guest store of server {} has failed: {error}", this.config.cluster_store.id());
        if failure != last_failure {
            tracing::error!("{failure}");
        }

        let is_disk_full = matches!(error, ReplicaError::Store(StoreError::DiskFull(_)));
        let is_damaged = matches!(error, ReplicaError::Damaged(_) | ReplicaError::LogLost(_));
        this.state.send_replace(State::Failed { cause: failure.clone(), is_disk_full, is_damaged });
        last_failure = failure;
        // The replica's vote could elect a leader that lacks the lost entries.
        if matches!(error, ReplicaError::LogLost(_)) {
            return;
        }
        if stopping.run_until_cancelled(backoff.wait()).await.is_none() {
            return;
        }
    }
}

async fn open_and_serve(this: &GuestStore) -> Result<(), ReplicaError> {
    let config = &this.config;
    let stopping = this.tasks.stopping();
    if !config.data_dir.has_guest_store() {
        let Some(record) = stopping.run_until_cancelled(records::wait_for(&config.cluster_store, BOOTSTRAP)).await
        else {
            return Ok(());
        };
        create(config, Bootstrap::decode(&record)?).await?;
    }

    // Not cancelled, because only an open store can be closed.
    let store = open(config).await?;
    this.state.send_replace(State::Open(store.clone()));
    let result = tokio::select! {
        // The services process guests' input, so their panic reopens the replica instead of failing the server.
        result = panics::catch("guest-services", serve(this, &store)) => {
            result.unwrap_or_else(|panic| Err(StoreError::Unavailable(panic.to_string()))).map_err(ReplicaError::Store)
        }
        () = while_leader(&store, |_| membership::follow(&config.cluster_store, &store)) => Ok(()),
        () = while_leader(&store, |_| resign_while_out_of_service(&config.cluster_store, &store)) => Ok(()),
        error = store.failed() => Err(ReplicaError::of_replica(error)),
        error = store.log_lost() => Err(ReplicaError::LogLost(error)),
        () = stopping.cancelled() => Ok(()),
    };

    store.close().await;
    this.state.send_replace(State::Closed);
    result
}

/// Creates the replica's database. It takes no part in Raft before the data directory records that, so this can be
/// repeated.
async fn create(config: &Config, bootstrap: Bootstrap) -> Result<(), ReplicaError> {
    let id = config.cluster_store.id();
    let voters = if config.cluster_store.members().iter().map(|member| member.id).eq([id]) {
        if !bootstrap.voters.keys().eq([&id]) {
            tracing::error!("the servers that had the guest store were removed: key-value and SQLite data start empty");
        }
        Some(BTreeMap::from([(id, config.server.clone())]))
    } else {
        // Any other server waits for the group's leader to add it.
        (bootstrap.cluster == config.cluster && bootstrap.voters.contains_key(&id)).then_some(bootstrap.voters)
    };

    let data_dir = config.data_dir.clone();
    let group = group_id(&config.cluster);
    let create = move || {
        raft::create(&data_dir.guest_database(), group, id, voters.unwrap_or_default())?;
        Ok(data_dir.mark_guest_store())
    };
    Ok(blocking(create).await??)
}

async fn open(config: &Config) -> Result<RaftStore, ReplicaError> {
    let id = config.cluster_store.id();
    let path = config.data_dir.guest_database();
    if !path.join("CURRENT").exists() {
        return Err(ReplicaError::Damaged("its directory is missing or incomplete".to_owned()));
    }

    let options = raft::Options {
        id,
        cluster: group_id(&config.cluster),
        server: config.server.clone(),
        connect: config.connect.clone(),
        bootstrap: false,
        promotes_learners: false,
        guard: raft::GuardOptions {
            // The services have quotas of their own.
            quota_bytes: 0,
            ballast_bytes: Ballast::capped_size(config.data_dir.path(), BALLAST_BYTES),
            disk_budget: Some(config.disk_budget),
            // Deleting rows or a database takes puts, and the page store admits its own. Nothing is served without the
            // marker.
            is_deletion: |key, _| {
                key.starts_with(sqlite_store::PREFIX.as_bytes()) || key == migration::MIGRATED.as_bytes()
            },
            ..raft::GuardOptions::default()
        },
    };
    let runtime = (config.runtime)().map_err(ReplicaError::Runtime)?;
    let opening = TokioContext::new(RaftStore::open_with_limits(&path, options, LIMITS), runtime);
    opening.await.map_err(ReplicaError::of_replica)
}

async fn serve(this: &GuestStore, store: &RaftStore) -> Result<(), StoreError> {
    let config = &this.config;
    let created = records::wait_for(&config.cluster_store, BOOTSTRAP).await.mod_revision;
    let key = records::wait_for_data_key(&*config.encryption.wrap(Arc::new(config.cluster_store.clone()))).await?;
    let cipher = Arc::new(Cipher { key, entropy: config.entropy.clone() });
    let replica = Replica { keyspace: store.keyspace().clone(), cipher: Some(cipher) };
    let admitting = store.clone();
    let disks = Disks::new(move |demand| {
        let store = admitting.clone();
        async move { store.admit(demand).await }.boxed()
    });

    let keyvalue = keyvalue::Service::new(keyvalue::Parts {
        store: Arc::new(store.clone()),
        replica: replica.clone(),
        disks: disks.clone(),
        revision_offset: created,
        namespaces: config.namespaces(),
        containers: config.containers(),
        limits: config.keyvalue,
        clock: config.clock.clone(),
        entropy: config.entropy.clone(),
        metrics: this.keyvalue_metrics.clone(),
    });
    let sqlite = sqlite_store::Service::new(sqlite_store::Parts {
        replica: replica.clone(),
        namespaces: config.namespaces(),
        limits: config.sqlite,
        disks,
        metrics: this.sqlite_metrics.clone(),
    });
    let services = Arc::new(Services { store: store.clone(), keyvalue, sqlite });

    let publish = async {
        records::wait_for(store, migration::MIGRATED).await;
        this.state.send_replace(State::Serving(services.clone()));
    };
    tokio::join!(publish, while_leader(store, |term| lead(config, &services, &replica, term)));
    Ok(())
}

async fn lead(config: &Config, services: &Services, replica: &Replica, term: u64) {
    // No server has served a request, or granted a lease, before the marker exists.
    let is_new = matches!(replica.get(&migration::MIGRATED.into()), Ok(None));
    let inherited_leases = if is_new { Duration::ZERO } else { read_lease::HONOURED_FOR };

    let source = config.cluster_replica();
    let fenced = services.store.fenced(term);
    retry("move key-value data to the guest store", || migration::copy(&source, replica, &fenced)).await;

    let new_term = || {
        let store = services.store.clone();
        let mut first_lease_id = [0; 8];
        config.entropy.fill(&mut first_lease_id);
        Term {
            store: fenced.clone(),
            confirm: Box::new(move || {
                let store = store.clone();
                async move { store.confirm_leadership(term).await }.boxed()
            }),
            inherited_leases,
            first_lease_id: u64::from_be_bytes(first_lease_id),
        }
    };
    tokio::join!(services.keyvalue.clone().lead(new_term()), services.sqlite.lead(new_term()));
}

/// The leader authorizes requests against its replica of the cluster's store, so it is of no use without that.
async fn resign_while_out_of_service(cluster_store: &RaftStore, store: &RaftStore) {
    let mut out_of_service = cluster_store.out_of_service();
    while out_of_service.wait_for(Option::is_some).await.is_ok() {
        store.resign().await;
        sleep(RESIGN_INTERVAL).await;
    }
}
