//! etcd's API on a port of its own, for whoever asks for it with `--etcd-listen`.
//!
//! Who comes in there reads everything, secrets too, past RBAC: its clients have an authority of their own, and a client's
//! certificate is written beside the administrator's kubeconfig.

use std::{net::SocketAddr, path::Path, sync::Arc};

use auth::ClusterCa;
use component_base::Tasks;
use etcd::{EtcdServer, MemberError, MemberStatus, Members};
use futures::FutureExt;
use net_utils::listen;
use raft::RaftStore;
use storage::StoreError;

use crate::{
    Config, ServerError,
    certificates::{ClockTime, Renewed},
    kubeconfig::{EtcdClient, or_as_before},
    names,
};

/// The folder of the authority of etcd's clients, below the folder of keys.
pub const AUTHORITY: &str = "etcd";

/// Serves etcd's API at `address` until `tasks` stop; what a client needs is written into the folder `etcd` of the data
/// directory.
///
/// # Errors
/// When the address is taken or the keys cannot be used.
pub async fn serve(
    address: SocketAddr,
    config: &Config,
    keys: &Path,
    store: &RaftStore,
    cluster: &str,
    tasks: &Tasks,
) -> Result<(), ServerError> {
    let (listener, address) = listen(address, "etcd's API", "--etcd-listen").await?;
    let authority = ClusterCa::open_or_create(&keys.join(AUTHORITY), &*config.clock)?;
    let (authority, names) = (Arc::new(authority), names(config, address)?);
    let (issuer, believed) = (authority.clone(), authority.certificate_pem().to_owned());
    let serving = Renewed::new("of etcd's API", &config.clock, None, move |now| issuer.server("etcd", &names, now))?;
    let client =
        Renewed::new("of etcd's clients", &config.clock, None, move |now| authority.client("etcd-client", &[], now))?;
    let mut tls = etcd::dynamic_server_config(serving, &believed)?;
    tls.time_provider = Arc::new(ClockTime(config.clock.clone()));
    let client = EtcdClient { folder: config.data_dir.join("etcd"), authority: believed, client };
    or_as_before(client.write(), &client.folder.join("client.key"))?;
    tasks.spawn("etcd-client", client.keep(config.clock.clone()));
    let members = Arc::new(Standings { store: store.clone(), cluster: number(cluster), port: address.port() });
    let door = EtcdServer::new(
        Arc::new(store.clone()),
        store.keyspace().clone(),
        members,
        config.entropy.clone(),
        Some(apiserver::keys::ROOT),
        tasks.clone(),
    );
    tasks.spawn_graceful("etcd", etcd::serve(listener, Arc::new(tls), door, tasks.clone()));
    Ok(())
}

/// etcd's clusters have numbers: the beginning of ours' name, which is made at random.
fn number(cluster: &str) -> u64 {
    let digits: String = cluster.chars().filter(char::is_ascii_hexdigit).take(16).collect();
    u64::from_str_radix(&digits, 16).unwrap_or_default()
}

/// The servers of this cluster as etcd tells of them.
struct Standings {
    store: RaftStore,
    cluster: u64,
    /// Where etcd's API is served, on every server alike.
    port: u16,
}

impl Standings {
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

    fn known(&self, id: u64) -> Result<raft::Member, MemberError> {
        self.store.members().into_iter().find(|member| member.id == id).ok_or(MemberError::NotFound)
    }
}

fn refused(error: StoreError) -> MemberError {
    match error {
        StoreError::Invalid(why) => MemberError::Rejected(why),
        other => MemberError::Store(other),
    }
}

#[async_trait::async_trait]
impl Members for Standings {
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
            "a server joins with a token: `coracle member add NAME` makes one, and says what to run on the new machine"
                .to_owned(),
        ))
    }

    async fn remove(&self, id: u64) -> Result<(), MemberError> {
        self.known(id)?;
        self.store.remove(id).await.map_err(refused)
    }

    async fn update(&self, id: u64, _: Vec<String>) -> Result<(), MemberError> {
        self.known(id)?;
        Err(MemberError::Rejected("a server tells by itself where it is: start it with --advertise-host".to_owned()))
    }

    async fn promote(&self, id: u64) -> Result<(), MemberError> {
        if self.known(id)?.voter {
            return Err(MemberError::NotLearner);
        }
        self.store.promote(id, false).await.map_err(refused)
    }

    async fn transfer_leader(&self, id: u64) -> Result<(), MemberError> {
        self.known(id)?;
        self.store.transfer_leader(id).await.map_err(refused)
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
    fn a_cluster_has_the_number_that_its_name_begins_with() {
        assert_eq!(number("0000000000000010-ffff"), 16);
        assert_eq!(number("12345678-9abc-def0-1234-000000000000"), 0x1234_5678_9abc_def0);
        assert_eq!(number(""), 0);
    }
}
