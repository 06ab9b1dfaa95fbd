//! The optional etcd API, served on its own port with `--etcd-listen`.
//!
//! An etcd client bypasses RBAC and can read everything, though Secrets only as ciphertext. So the endpoint has its own CA, and a
//! client certificate is written next to the admin kubeconfig.

use std::{net::SocketAddr, sync::Arc};

use auth::keyring::KeyName;
use cluster_pki::{ClockTime, Pki};
use component_base::Tasks;
use etcd::{EtcdServer, MemberError, MemberStatus, Members};
use futures::FutureExt;
use guest_store::GuestStore;
use net_utils::listen;
use raft::RaftStore;
use storage::StoreError;

use crate::{
    Config, Network, ServerError,
    kubeconfig::{EtcdClient, or_keep_existing},
    subject_alt_names,
};

/// Serves the etcd API on `address` until `tasks` stop, and writes client credentials to `etcd/` in the data directory.
///
/// # Errors
/// Fails if the address cannot be bound or the keys cannot be loaded.
pub async fn serve(
    address: SocketAddr,
    config: &Config,
    network: &Network,
    pki: &Arc<Pki>,
    members: EtcdMembers,
    tasks: &Tasks,
) -> Result<(), ServerError> {
    let (listener, address) = listen(address, "the etcd API", "--etcd-listen").await?;
    let sans = subject_alt_names(config, network, [address]);
    let serving = pki.leaf("etcd-server", KeyName::Etcd, move |ca, _, now| ca.server("etcd", &sans, now))?;
    let client = pki.leaf("etcd-client", KeyName::Etcd, |ca, _, now| ca.client("etcd-client", &[], now))?;
    let mut tls = etcd::dynamic_server_config(serving, pki.trust(KeyName::Etcd));
    tls.time_provider = Arc::new(ClockTime(config.clock.clone()));

    let client = EtcdClient { dir: config.data_dir.join("etcd"), pki: pki.clone(), client };
    or_keep_existing(client.write(), &client.dir.join("client.key"))?;
    tasks.spawn("etcd-client", client.keep_updated(config.clock.clone()));

    let store = members.store.clone();
    let members = Arc::new(EtcdMembers { port: address.port(), ..members });
    let etcd_server = EtcdServer::new(
        Arc::new(store.clone()),
        store.keyspace().clone(),
        members,
        config.entropy.clone(),
        &[
            apiserver::keys::ROOT,
            keyvalue::PREFIX,
            registry::PREFIX,
            secret_encryption::PREFIX,
            secret_encryption::WRAPPED_KEYS,
            guest_store::PREFIX,
            crate::rebuild::replace::PREFIX,
        ],
        tasks.clone(),
    );
    tasks.spawn_graceful("etcd", etcd::serve(listener, Arc::new(tls), etcd_server, tasks.clone()));
    Ok(())
}

/// Derives etcd's numeric cluster ID from the first 16 hex digits of the cluster's random UUID.
fn etcd_cluster_id(cluster: &str) -> u64 {
    let digits: String = cluster.chars().filter(char::is_ascii_hexdigit).take(16).collect();
    u64::from_str_radix(&digits, 16).unwrap_or_default()
}

/// Exposes Raft membership through etcd's cluster API.
pub struct EtcdMembers {
    store: RaftStore,
    guest_store: Arc<GuestStore>,
    cluster: u64,
    /// The port of the etcd API, assumed to be the same on every server.
    port: u16,
}

impl EtcdMembers {
    pub fn new(store: RaftStore, guest_store: Arc<GuestStore>, cluster: &str) -> Self {
        Self { store, guest_store, cluster: etcd_cluster_id(cluster), port: 0 }
    }

    fn member(&self, member: raft::Member) -> etcd::Member {
        let host = member.server.api_address.rsplit_once(':').map_or("", |(host, _)| host).to_owned();
        etcd::Member {
            id: member.id,
            peer_urls: vec![format!("https://{}", member.server.peer_address)],
            client_urls: vec![format!("https://{host}:{}", self.port)],
            name: member.server.name,
            learner: !member.voter,
        }
    }

    fn find_member(&self, id: u64) -> Result<raft::Member, MemberError> {
        self.store.members().into_iter().find(|member| member.id == id).ok_or(MemberError::NotFound)
    }
}

fn member_error(error: StoreError) -> MemberError {
    match error {
        StoreError::Invalid(message) => MemberError::Rejected(message),
        other => MemberError::Store(other),
    }
}

#[async_trait::async_trait]
impl Members for EtcdMembers {
    fn status(&self) -> MemberStatus {
        let progress = self.store.progress();
        let leader = self.store.leader().borrow().as_ref().map_or(0, |leader| leader.id);
        MemberStatus {
            cluster: self.cluster,
            id: self.store.id(),
            leader,
            term: progress.term,
            index: progress.committed,
            applied: progress.applied,
        }
    }

    async fn list(&self, current: bool) -> Result<Vec<etcd::Member>, MemberError> {
        if current {
            storage::Store::current_revision(&self.store).await?;
        }
        Ok(self.store.members().into_iter().map(|member| self.member(member)).collect())
    }

    async fn add(&self, _: Vec<String>, _: bool) -> Result<etcd::Member, MemberError> {
        Err(MemberError::Rejected(
            "servers join with a token: run `coracle member add NAME` to create one and get the command for the new host"
                .to_owned(),
        ))
    }

    async fn remove(&self, id: u64) -> Result<(), MemberError> {
        self.find_member(id)?;
        self.guest_store.remove_member(id).await.map_err(member_error)
    }

    async fn update(&self, id: u64, _: Vec<String>) -> Result<(), MemberError> {
        self.find_member(id)?;
        Err(MemberError::Rejected(
            "servers advertise their own address: restart the server with --advertise-host".to_owned(),
        ))
    }

    async fn promote(&self, id: u64) -> Result<(), MemberError> {
        if self.find_member(id)?.voter {
            return Err(MemberError::NotLearner);
        }
        self.guest_store.promote_member(id, false).await.map_err(member_error)
    }

    async fn transfer_leader(&self, id: u64) -> Result<(), MemberError> {
        self.find_member(id)?;
        self.store.transfer_leader(id).await.map_err(member_error)
    }

    fn health_errors(&self) -> Vec<String> {
        let failed = self.store.failed().now_or_never().map(|error| error.to_string());
        let out = self.store.out_of_service().borrow().as_ref().map(ToString::to_string);
        failed.into_iter().chain(out).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etcd_cluster_id_is_prefix_of_cluster_uuid() {
        assert_eq!(etcd_cluster_id("0000000000000010-ffff"), 16);
        assert_eq!(etcd_cluster_id("12345678-9abc-def0-1234-000000000000"), 0x1234_5678_9abc_def0);
        assert_eq!(etcd_cluster_id(""), 0);
    }
}
