//! The ConfigMap `kube-public/coracle-cluster`, from which nodes read the network configuration and the servers' URLs.
//!
//! Older agents expect one IPv4 CIDR in `clusterCIDR` and `serviceCIDR` and ignore unknown keys, so the IPv6 CIDRs have
//! keys of their own.

use std::collections::BTreeMap;

use apiserver::ApiServer;
use cluster_network::{Backend, ClusterNetwork, Datapath};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{
    Api,
    api::{Patch, PatchParams},
};
use raft::Member;
use serde_json::json;
use storage::{KeyRange, Keyspace, RangeRequest, RangeResponse, Store, StoreError};

use super::{Network, Serialized, defaults};
use crate::loopback_client;

const NAMESPACE: &str = "kube-public";
const NAME: &str = "coracle-cluster";
/// The key of the virtual IP, which is present only if nodes serve on it.
pub const VIRTUAL_IP_KEY: &str = "virtualIP";
/// The key of the leader's keyring version.
pub const KEYRING_VERSION_KEY: &str = "keyringVersion";

/// The ConfigMap's data.
pub type Data = BTreeMap<String, String>;

/// Builds the data for a network configuration and the cluster's members.
pub fn data(network: &Network, members: &[Member]) -> Data {
    let ClusterNetwork { pods, services, backend } = network.cluster;
    let servers: Vec<String> = members.iter().map(|member| format!("https://{}", member.server.api_address)).collect();
    let entries = [
        ("clusterDNS", Some(network.dns_ip().to_string())),
        ("clusterDomain", Some(network.domain.clone())),
        ("clusterCIDR", Some(pods.ipv4.to_string())),
        ("clusterCIDRv6", pods.ipv6.map(|cidr| cidr.to_string())),
        ("serviceCIDR", Some(services.ipv4.to_string())),
        ("serviceCIDRv6", services.ipv6.map(|cidr| cidr.to_string())),
        ("networkBackend", (backend != Backend::Auto).then(|| backend.to_string())),
        ("nodeMask", Some(network.node_mask.to_string())),
        ("servers", Some(servers.join(","))),
    ];
    entries.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))).collect()
}

/// Returns the network configuration in `data`, or `None` if it is incomplete.
pub fn network(data: &Data) -> Option<Network> {
    let cidrs = |key: &str| {
        let ipv4 = data.get(key)?;
        Some(data.get(&format!("{key}v6")).map_or_else(|| ipv4.clone(), |ipv6| format!("{ipv4},{ipv6}")))
    };
    let serialized = Serialized {
        cluster_cidr: cidrs("clusterCIDR")?,
        node_mask: data
            .get("nodeMask")
            .map_or(Ok(defaults::node_mask(Datapath::Userspace)), |mask| mask.parse())
            .ok()?,
        service_cidr: cidrs("serviceCIDR")?,
        domain: data.get("clusterDomain")?.clone(),
        backend: data.get("networkBackend").cloned(),
    };
    serialized.try_into().ok()
}

/// Reads the data from the store, which works before the API server has started. It is empty in a new cluster.
pub async fn read(store: &dyn Store) -> Result<Data, StoreError> {
    store.range(request()).await.map(decode)
}

/// Like [`read`], from this server's replica. It needs no quorum, and may be stale.
pub fn read_local(keyspace: &Keyspace) -> Result<Data, StoreError> {
    keyspace.range(&request()).map(decode)
}

fn request() -> RangeRequest {
    RangeRequest::new(KeyRange::key(apiserver::keys::full("", "configmaps", NAMESPACE, NAME)))
}

fn decode(response: RangeResponse) -> Data {
    let config_map = response.kvs.first().and_then(|kv| serde_json::from_slice::<ConfigMap>(&kv.value).ok());
    config_map.and_then(|config_map| config_map.data).unwrap_or_default()
}

/// Creates or updates the ConfigMap.
pub async fn publish(api: &ApiServer, data: &Data) -> kube::Result<()> {
    let metadata = json!({"name": NAME, "namespace": NAMESPACE});
    let config_map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data});
    let config_maps = Api::<ConfigMap>::namespaced(loopback_client(api), NAMESPACE);
    config_maps.patch(NAME, &PatchParams::apply("coracle").force(), &Patch::Apply(&config_map)).await.map(drop)
}
