//! What runs where the leader is: controllers, scheduler, and what one server does for all.
//!
//! Whatever they write is refused as soon as this server does not lead any more in the term that they were started in, so
//! that two of them never act at once. There are no leases to renew.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use apiserver::ApiServer;
use auth::{ClusterCa, UserInfo};
use component_base::{SharedClock, Tasks};
use controller_manager::{CertificateSigner, PodRange, SignError, framework::Clients};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{
    Api,
    api::{Patch, PatchParams},
};
use raft::{Member, RaftStore};
use serde_json::json;
use tokio::{net::lookup_host, sync::watch};

use crate::{Config, Network, nth_address, own_client};

/// The ConfigMap in `kube-public` by which nodes know the cluster.
const FACTS: &str = "coracle-cluster";
/// Which address of the Services' range is the name server's.
const DNS_ADDRESS: u32 = 10;
/// When something is tried again that could not be written.
const AGAIN: Duration = Duration::from_secs(5);

/// Runs the controllers whenever this server leads, until `tasks` stop.
pub async fn lead(api: ApiServer, store: RaftStore, config: Config, ca: Arc<ClusterCa>, tasks: Tasks) {
    let stopping = tasks.stopping();
    let mut leadership = store.leadership();
    loop {
        let term = tokio::select! {
            term = leadership.wait_for(Option::is_some) => term.ok().and_then(|term| *term),
            () = stopping.cancelled() => None,
        };
        let Some(term) = term else { return };
        tracing::info!(term, "this server leads");
        let own = Tasks::new();
        let fenced = api.with_store(store.fenced(term));
        fenced.spawn_event_expiry(&own);
        own.spawn("advertise", advertise(fenced.clone(), store.clone()));
        own.spawn("facts", tell_facts(fenced.clone(), store.clone(), config.network.clone()));
        start(&fenced, &config, &ca, &own).await;
        tokio::select! {
            // An error means that the store is closed.
            _ = leadership.wait_for(|now| *now != Some(term)) => tracing::info!(term, "this server does not lead any more"),
            () = stopping.cancelled() => {}
        }
        own.drain().await;
    }
}

/// Keeps the Service `kubernetes` pointed at the servers that serve.
async fn advertise(api: ApiServer, store: RaftStore) {
    let (mut changes, mut alarms) = (store.membership(), store.keyspace().alarm_changes());
    loop {
        changes.mark_unchanged();
        alarms.mark_unchanged();
        let mut addresses = Vec::new();
        let mut failed = false;
        for Member { server, .. } in store.members().into_iter().filter(|member| !member.silent && !member.corrupt) {
            // A server may be reached by a name, and endpoints are addresses.
            match lookup_host(&server.api_address).await {
                Ok(found) => addresses.extend(found.min_by_key(SocketAddr::is_ipv6)),
                Err(error) => {
                    tracing::warn!(server = server.api_address, %error, "a server's name has no address now");
                    failed = true;
                }
            }
        }
        // Without any the Service would lead nowhere.
        if !addresses.is_empty()
            && let Err(error) = api.advertise(&addresses).await
        {
            tracing::warn!(%error, "the Service kubernetes cannot be brought up to date now");
            failed = true;
        }
        tokio::select! {
            there = again(&mut changes, failed) => if !there { return },
            () = api.wait_for_service_deletion(), if !failed => {}
            // An error is the end of the store, which ends the other too.
            Ok(()) = alarms.changed() => {}
        }
    }
}

/// Returns when the members have changed, or after a while where something `failed`; says whether there still is a store.
async fn again(changes: &mut watch::Receiver<Vec<Member>>, failed: bool) -> bool {
    tokio::select! {
        changed = changes.changed() => changed.is_ok(),
        () = tokio::time::sleep(AGAIN), if failed => true,
    }
}

/// Tells what nodes need to know of the cluster, and where its servers are, in a ConfigMap that whoever joins may read.
async fn tell_facts(api: ApiServer, store: RaftStore, network: Network) {
    let client = own_client(&api);
    let Ok(dns) = nth_address(&network.service_cidr, DNS_ADDRESS) else { return };
    let maps = Api::<ConfigMap>::namespaced(client, "kube-public");
    let mut changes = store.membership();
    let mut told = None;
    loop {
        let members = changes.borrow_and_update().clone();
        let servers: Vec<String> =
            members.iter().map(|member| format!("https://{}", member.server.api_address)).collect();
        let facts = json!({
            "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": FACTS, "namespace": "kube-public"},
            "data": {"clusterDNS": dns.to_string(), "clusterDomain": network.domain, "clusterCIDR": network.cluster_cidr,
                "serviceCIDR": network.service_cidr, "servers": servers.join(",")},
        });
        let mut failed = false;
        if told.as_ref() != Some(&facts) {
            match maps.patch(FACTS, &PatchParams::apply("coracle").force(), &Patch::Apply(&facts)).await {
                Ok(_) => told = Some(facts),
                Err(error) => {
                    tracing::warn!(%error, "the ConfigMap kube-public/{FACTS} cannot be written");
                    failed = true;
                }
            }
        }
        if !again(&mut changes, failed).await {
            return;
        }
    }
}

/// Controllers and scheduler, as clients of this process's API server.
async fn start(api: &ApiServer, config: &Config, ca: &Arc<ClusterCa>, tasks: &Tasks) {
    let entry = api.clone();
    let as_user = move |name: String, groups: Vec<String>| {
        kube::Client::new(entry.client_for(UserInfo { name, groups, ..UserInfo::default() }), "default")
    };
    let authenticated = vec!["system:authenticated".to_owned()];
    let client = as_user("system:kube-scheduler".to_owned(), authenticated);
    let controllers = controller_manager::Config {
        clients: Clients::new(move |identity| as_user(identity.name, identity.groups)),
        clock: config.clock.clone(),
        entropy: config.entropy.clone(),
        root_ca: ca.certificate_pem().to_owned(),
        pod_range: Some(PodRange {
            cluster_cidr: config.network.cluster_cidr.clone(),
            node_bits: config.network.node_mask,
        }),
        signer: Some(Arc::new(Signer { ca: ca.clone(), clock: config.clock.clone() })),
    };
    controller_manager::run(controllers, tasks).await;
    scheduler::run(scheduler::Config { client }, tasks).await;
}

/// The cluster's authority, as the certificate controllers use it.
struct Signer {
    ca: Arc<ClusterCa>,
    clock: SharedClock,
}

impl CertificateSigner for Signer {
    fn sign(&self, request: &str, usages: &[String], seconds: Option<i64>) -> Result<String, SignError> {
        self.ca.sign_request(request, usages, seconds, self.clock.now()).map_err(SignError::new)
    }
}
