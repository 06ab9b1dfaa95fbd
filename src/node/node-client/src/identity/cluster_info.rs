//! Cluster-wide settings, which the servers publish in the ConfigMap `kube-public/coracle-cluster`.

use std::{net::IpAddr, path::Path, sync::Arc};

use api_client::pool::{self, Address, Servers};
use apimachinery::cidr::{self, IpNet};
use cluster_network::{ClusterNetwork, DualStack};
use fs_utils::state_files::{self, FileError};
use futures::{StreamExt, future::ready, stream::BoxStream};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{Api, Client};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::object_watch::watch_object;

const NAMESPACE: &str = "kube-public";
const NAME: &str = "coracle-cluster";
/// The CIDRs of a cluster whose servers are too old to publish them.
const DEFAULT_CLUSTER_CIDR: &str = "127.64.0.0/12";
const DEFAULT_SERVICE_CIDR: &str = "127.96.0.0/16";

/// The settings that all nodes of a cluster share.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterInfo {
    /// The IP of the cluster DNS.
    #[serde(rename = "clusterDNS")]
    pub dns: IpAddr,
    /// The cluster domain.
    #[serde(rename = "clusterDomain")]
    pub domain: String,
    /// The Pod CIDR of the cluster; `None` if Pod IPs are assigned externally.
    #[serde(rename = "clusterCIDR", default, skip_serializing_if = "Option::is_none")]
    pub cidr: Option<String>,
    /// The Service CIDR.
    #[serde(rename = "serviceCIDR", default, skip_serializing_if = "Option::is_none")]
    pub service_cidr: Option<String>,
    /// The IPv6 Pod CIDR of a dual-stack cluster.
    #[serde(rename = "clusterCIDRv6", default, skip_serializing_if = "Option::is_none")]
    pub cidr_v6: Option<String>,
    /// The IPv6 Service CIDR of a dual-stack cluster.
    #[serde(rename = "serviceCIDRv6", default, skip_serializing_if = "Option::is_none")]
    pub service_cidr_v6: Option<String>,
    /// The network backend, unless it is `auto`.
    #[serde(rename = "networkBackend", default, skip_serializing_if = "Option::is_none")]
    pub backend: Option<String>,
}

/// The cluster info has a value that this version does not support.
#[derive(Debug, thiserror::Error)]
#[error("failed to parse {0:?} in the cluster's network configuration; upgrade this node to the servers' version")]
pub struct InvalidNetwork(String);

impl ClusterInfo {
    /// Parses the CIDRs and the backend.
    ///
    /// # Errors
    /// If one of them is invalid.
    pub fn network(&self) -> Result<ClusterNetwork, InvalidNetwork> {
        let invalid = |text: &str| InvalidNetwork(text.to_owned());
        let parse_v6 = |text: &str| match cidr::parse(text) {
            Some(IpNet::V6(cidr)) => Ok(cidr.trunc()),
            _ => Err(invalid(text)),
        };
        let parse = |ipv4: &str, ipv6: Option<&str>| -> Result<DualStack, InvalidNetwork> {
            let ipv4 = cidr::parse_v4(ipv4).ok_or_else(|| invalid(ipv4))?.trunc();
            Ok(DualStack { ipv4, ipv6: ipv6.map(parse_v6).transpose()? })
        };

        let backend = self.backend.as_deref().map(|name| name.parse().map_err(|_| invalid(name)));
        Ok(ClusterNetwork {
            pods: parse(self.cidr.as_deref().unwrap_or(DEFAULT_CLUSTER_CIDR), self.cidr_v6.as_deref())?,
            services: parse(
                self.service_cidr.as_deref().unwrap_or(DEFAULT_SERVICE_CIDR),
                self.service_cidr_v6.as_deref(),
            )?,
            backend: backend.transpose()?.unwrap_or_default(),
        })
    }

    fn from_config_map(map: &ConfigMap) -> serde_json::Result<Self> {
        serde_json::to_value(&map.data).and_then(serde_json::from_value)
    }

    /// Loads the copy that an earlier run persisted.
    ///
    /// # Errors
    /// If the file cannot be read or parsed.
    pub fn load(path: &Path) -> Result<Option<Self>, FileError> {
        state_files::read_json(path)
    }

    /// Waits for the ConfigMap, and persists it for the next start.
    pub(super) async fn fetch(client: Client, path: &Path) -> Self {
        let mut updates = Self::watch(client);
        let (cluster_info, _) = updates.next().await.expect("a watch never ends");
        state_files::warn_if_failed(state_files::write_json(path, &cluster_info));
        cluster_info
    }

    /// Persists later changes, which take effect at the next start. Changed server addresses take effect immediately,
    /// and a new version of the cluster's keys is sent to `keyring_version`. Every update is sent to `virtual_ip`.
    pub(super) async fn follow(
        self,
        client: Client,
        path: &Path,
        known_servers: &Servers,
        keyring_version: watch::Sender<u64>,
        virtual_ip: watch::Sender<Option<IpAddr>>,
    ) {
        let mut known = self;
        let mut updates = Self::watch(client);
        while let Some((cluster_info, map)) = updates.next().await {
            known_servers.set_advertised(servers_in(&map));
            virtual_ip.send_replace(map.data.as_ref().and_then(|data| data.get("virtualIP")?.parse().ok()));
            if let Some(version) = map.data.as_ref().and_then(|data| data.get("keyringVersion")?.parse().ok()) {
                keyring_version.send_if_modified(|known| std::mem::replace(known, version) != version);
            }
            if cluster_info == known {
                continue;
            }
            tracing::warn!(before = ?known, now = ?cluster_info, "the cluster DNS, domain or CIDRs changed; restart the agent to apply them");
            if let Err(error) = state_files::write_json(path, &cluster_info) {
                tracing::warn!(%error, "failed to persist the cluster info");
            }
            known = cluster_info;
        }
    }

    /// Streams the cluster info with its ConfigMap.
    fn watch(client: Client) -> BoxStream<'static, (Self, Arc<ConfigMap>)> {
        let parse = |map: Arc<ConfigMap>| match Self::from_config_map(&map) {
            Ok(cluster_info) => Some((cluster_info, map)),
            Err(error) => {
                tracing::warn!(%error, "failed to parse ConfigMap {NAMESPACE}/{NAME}");
                None
            }
        };
        watch_object(Api::namespaced(client, NAMESPACE), NAME).filter_map(move |map| ready(parse(map))).boxed()
    }
}

/// The server addresses; empty if older servers wrote the ConfigMap.
fn servers_in(map: &ConfigMap) -> Vec<Address> {
    map.data.as_ref().and_then(|data| data.get("servers")).map(|urls| pool::listed(urls)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn network_is_parsed_with_the_defaults_of_older_servers() {
        let network = |mut data: serde_json::Value| {
            data["clusterDNS"] = json!("10.96.0.10");
            data["clusterDomain"] = json!("c.local");
            let network = serde_json::from_value::<ClusterInfo>(data).expect("complete data").network();
            network.map(|network| format!("{} {} {}", network.pods, network.services, network.backend)).ok()
        };
        let dual_stack = json!({"clusterCIDR": "10.32.0.0/12", "clusterCIDRv6": "fd00:32::/48", "networkBackend": "tls",
            "serviceCIDR": "10.96.0.0/16", "serviceCIDRv6": "fd00:96::/112"});

        assert_eq!(network(json!({})).as_deref(), Some("127.64.0.0/12 127.96.0.0/16 auto"));
        assert_eq!(network(dual_stack).as_deref(), Some("10.32.0.0/12,fd00:32::/48 10.96.0.0/16,fd00:96::/112 tls"));
        assert_eq!(network(json!({"networkBackend": "unknown"})), None);
    }

    #[test]
    fn cluster_info_is_parsed_from_the_config_map() {
        let map = |data: serde_json::Value| serde_json::from_value(json!({"metadata": {}, "data": data})).expect("one");
        let cluster_info = ClusterInfo::from_config_map(&map(
            json!({"clusterDNS": "127.96.0.10", "clusterDomain": "c.local", "x": "y"}),
        ));
        let cluster_info = cluster_info.expect("complete data");
        assert_eq!((cluster_info.dns.to_string().as_str(), cluster_info.domain.as_str()), ("127.96.0.10", "c.local"));

        let servers = servers_in(&map(json!({"servers": "https://s1.example:6443,https://10.0.0.2:1"})));
        assert_eq!(
            servers.iter().map(ToString::to_string).collect::<Vec<_>>(),
            ["https://s1.example:6443", "https://10.0.0.2:1"]
        );
        assert_eq!(servers_in(&map(json!({}))), []);

        let error = ClusterInfo::from_config_map(&map(json!({"clusterDomain": "c.local"}))).expect_err("a missing key");
        assert!(error.to_string().contains("clusterDNS"), "{error}");
    }
}
