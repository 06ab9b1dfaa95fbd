//! The server addresses that an agent knows: the configured ones, those that the cluster publishes, and discovered ones.

use std::{
    collections::BTreeMap,
    fmt,
    net::IpAddr,
    path::{Path, PathBuf},
    str::FromStr,
    sync::Arc,
};

use fs_utils::state_files::{self, FileError};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::{Api, Client, runtime::watcher};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};

use crate::Reflector;

/// The default API server port.
pub const DEFAULT_PORT: u16 = 6443;
/// Selects the EndpointSlices of the `kubernetes` Service, which lists the live servers.
const SERVICE_SELECTOR: &str = "kubernetes.io/service-name=kubernetes";

/// The address of an API server.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Address {
    /// A name or an IP address.
    pub host: String,
    /// The port.
    pub port: u16,
}

impl Address {
    /// Whether the host is a loopback IP.
    pub fn is_loopback(&self) -> bool {
        self.host.parse().is_ok_and(|ip: std::net::IpAddr| ip.is_loopback())
    }
}

/// A string that is not a server address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid server address {text:?}: expected https://HOST:PORT")]
pub struct InvalidAddress {
    text: String,
}

impl FromStr for Address {
    type Err = InvalidAddress;

    fn from_str(text: &str) -> Result<Self, InvalidAddress> {
        let error = || InvalidAddress { text: text.to_owned() };
        let uri: http::Uri = text.trim_end_matches('/').parse().map_err(|_| error())?;
        let plain = matches!(uri.path(), "" | "/") && uri.query().is_none();
        let authority = uri.authority().filter(|authority| plain && !authority.as_str().contains('@'));
        if uri.scheme_str() != Some("https") {
            return Err(error());
        }

        let authority = authority.ok_or_else(error)?;
        let host = authority.host().trim_start_matches('[').trim_end_matches(']');

        // An invalid port must not be mistaken for a missing one.
        let port = match authority.port() {
            Some(port) => port.as_str().parse().map_err(|_| error())?,
            None if authority.as_str().len() == authority.host().len() => DEFAULT_PORT,
            None => return Err(error()),
        };
        if host.is_empty() || port == 0 { Err(error()) } else { Ok(Self { host: host.to_owned(), port }) }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            return write!(f, "https://[{}]:{}", self.host, self.port);
        }
        write!(f, "https://{}:{}", self.host, self.port)
    }
}

/// The content of `servers.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct AddressBook {
    /// From the command line.
    given: Vec<Address>,
    /// From the endpoints of the `kubernetes` Service, which has only IPs.
    #[serde(rename = "told")]
    endpoints: Vec<Address>,
    /// From the cluster info ConfigMap, which may have DNS names.
    #[serde(default, rename = "named")]
    advertised: Vec<Address>,
    /// Found on the local subnets while no other address worked.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    discovered: Vec<Address>,
}

impl AddressBook {
    fn all(&self) -> Arc<[Address]> {
        let mut all: Vec<&Address> = Vec::new();
        let endpoints = self.endpoints.iter().filter(|endpoint| !self.is_alias(endpoint));
        for address in self.discovered.iter().chain(endpoints).chain(&self.advertised).chain(&self.given) {
            if !all.contains(&address) {
                all.push(address);
            }
        }
        all.into_iter().cloned().collect()
    }

    /// The server of `coracle up` advertises a loopback address, and its endpoint is the node IP. Counting that as a second server
    /// would replace the connection and break its watches.
    fn is_alias(&self, endpoint: &Address) -> bool {
        let [local] = self.given.as_slice() else { return false };
        let is_only_server = local.is_loopback() && self.advertised.iter().all(|advertised| advertised == local);
        is_only_server && !endpoint.is_loopback() && endpoint.port == local.port
    }
}

/// The known server addresses, optionally persisted.
#[derive(Debug)]
pub struct Servers {
    path: Option<PathBuf>,
    known: parking_lot::Mutex<AddressBook>,
    all: watch::Sender<Arc<[Address]>>,
    /// Notified when a pool has failed to connect to every address.
    pub unreachable: Notify,
}

impl Servers {
    /// A fixed list that is not persisted.
    pub fn fixed(given: Vec<Address>) -> Self {
        Self::new(None, AddressBook { given, ..AddressBook::default() })
    }

    /// Loads the addresses from `path`. A non-empty `given` replaces the previously configured ones.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn open(path: &Path, given: &[Address]) -> Result<Self, FileError> {
        let mut known: AddressBook = state_files::read_json(path)?.unwrap_or_default();
        if !given.is_empty() && known.given != given {
            known.given = given.to_vec();
            state_files::warn_if_failed(state_files::write_json(path, &known));
        }
        Ok(Self::new(Some(path.to_owned()), known))
    }

    fn new(path: Option<PathBuf>, known: AddressBook) -> Self {
        let all = watch::Sender::new(known.all());
        Self { path, known: parking_lot::Mutex::new(known), all, unreachable: Notify::new() }
    }

    /// Subscribes to the list.
    pub fn watch(&self) -> watch::Receiver<Arc<[Address]>> {
        self.all.subscribe()
    }

    /// The current list.
    pub fn all(&self) -> Arc<[Address]> {
        self.all.borrow().clone()
    }

    /// The addresses whose routes determine the node IP. After a discovery, the others may be on a network that no longer
    /// exists.
    pub fn preferred(&self) -> Vec<Address> {
        let known = self.known.lock();
        if known.discovered.is_empty() { known.all().to_vec() } else { known.discovered.clone() }
    }

    /// Replaces the addresses from the endpoints, and drops the discovered ones that are not among them. An empty list is
    /// ignored, because a cluster always has a server.
    pub(super) fn set_endpoints(&self, addresses: Vec<Address>) {
        self.update(addresses, |known| &mut known.endpoints);
    }

    /// Replaces the addresses from the cluster info. An empty list is ignored.
    pub fn set_advertised(&self, addresses: Vec<Address>) {
        self.update(addresses, |known| &mut known.advertised);
    }

    /// Replaces the addresses that were discovered and verified. An empty list is ignored.
    pub fn set_discovered(&self, addresses: Vec<Address>) {
        self.update(addresses, |known| &mut known.discovered);
    }

    fn update(&self, mut new: Vec<Address>, field: impl Fn(&mut AddressBook) -> &mut Vec<Address>) {
        new.sort();
        new.dedup();
        let mut known = self.known.lock();
        if new.is_empty() || *field(&mut known) == new {
            return;
        }

        let old_endpoints = known.endpoints.clone();
        *field(&mut known) = new;
        let AddressBook { endpoints, discovered, .. } = &mut *known;
        if *endpoints != old_endpoints {
            discovered.retain(|address| endpoints.contains(address));
        }

        if let Some(path) = &self.path
            && let Err(error) = state_files::write_json(path, &*known)
        {
            tracing::warn!(%error, "failed to persist the server addresses");
        }
        self.all.send_replace(known.all());
    }

    /// Tracks the endpoints of the `kubernetes` Service. Never returns.
    pub async fn follow(self: Arc<Self>, client: Client) {
        let slices = Api::<EndpointSlice>::namespaced(client, "default");
        let selector = watcher::Config::default().labels(SERVICE_SELECTOR);
        let mut reflector = Reflector::new(slices, selector, |slice| Some(addresses(&slice)));
        let mut by_slice = BTreeMap::new();

        while let Some(delta) = reflector.next().await {
            if delta.apply_to(&mut by_slice) {
                self.set_endpoints(by_slice.values().flatten().cloned().collect());
            }
        }
    }
}

/// Returns the server URLs of a kubeconfig cluster: those in Coracle's extension, or else its `server`.
pub fn servers_of(cluster: &kube::config::Cluster) -> Vec<String> {
    let extensions = cluster.extensions.iter().flatten();
    let mut listed = extensions.filter(|extension| extension.name == apimachinery::SERVERS_EXTENSION);
    let listed = listed.find_map(|extension| serde_json::from_value::<Vec<String>>(extension.extension.clone()).ok());
    listed.filter(|listed| !listed.is_empty()).unwrap_or_else(|| cluster.server.iter().cloned().collect())
}

/// Parses the comma-separated URLs of the cluster info.
pub fn listed(urls: &str) -> Vec<Address> {
    urls.split(',').filter_map(|url| url.parse().ok()).filter(|address: &Address| is_reachable(&address.host)).collect()
}

/// A server without an advertise address publishes 0.0.0.0, which is of no use to clients.
fn is_reachable(host: &str) -> bool {
    !host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified())
}

/// The ready addresses of a slice, with its `https` port.
fn addresses(slice: &EndpointSlice) -> Vec<Address> {
    let ports = slice.ports.iter().flatten().filter(|port| port.name.as_deref() == Some("https"));
    let ports: Vec<u16> = ports.filter_map(|port| u16::try_from(port.port?).ok()).collect();
    let live = slice
        .endpoints
        .iter()
        .flatten()
        .filter(|endpoint| endpoint.conditions.as_ref().and_then(|conditions| conditions.ready).unwrap_or(true));
    let hosts = live.flat_map(|endpoint| &endpoint.addresses).filter(|host| is_reachable(host));
    hosts.flat_map(|host| ports.iter().map(|port| Address { host: host.clone(), port: *port })).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn address(text: &str) -> Address {
        text.parse().expect("an address")
    }

    #[test]
    fn address_must_be_an_https_url_without_a_path() {
        assert_eq!(address("https://a:1"), Address { host: "a".into(), port: 1 });
        assert_eq!(address("https://a/"), Address { host: "a".into(), port: 6443 });
        assert_eq!(address("https://[::1]:7").to_string(), "https://[::1]:7");
        for text in
            ["", "a:1", "http://a:1", "https://a:1/b", "https://u@a:1", "https://a:0", "https://a:b", "https://:1"]
        {
            let error = text.parse::<Address>().expect_err("an error").to_string();
            assert!(error.contains("https://HOST:PORT"), "{text}: {error}");
        }
    }

    #[test]
    fn addresses_persist_and_configured_ones_are_replaced() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("servers.json");
        let servers = Servers::open(&path, &[address("https://a:1")]).expect("made");
        servers.set_endpoints(vec![address("https://10.0.0.2:1"), address("https://a:1")]);
        servers.set_endpoints(Vec::new());
        let all = |given: &[Address]| Servers::open(&path, given).expect("read succeeds").all().to_vec();
        assert_eq!(all(&[]), [address("https://10.0.0.2:1"), address("https://a:1")]);
        assert_eq!(all(&[address("https://b:1")]).len(), 3);

        let servers = Servers::open(&path, &[]).expect("read succeeds");
        servers.set_advertised(listed("https://s1.example:1,https://10.0.0.2:1,https://0.0.0.0:1,nonsense"));
        let known = ["https://10.0.0.2:1", "https://a:1", "https://s1.example:1", "https://b:1"].map(address);
        assert_eq!(all(&[]), known, "endpoints do not hold names");
        std::fs::write(&path, "{").expect("write succeeds");
        let error = Servers::open(&path, &[]).expect_err("an error").to_string();
        assert!(error.contains("servers.json"), "{error}");
    }

    #[test]
    fn discovered_addresses_are_preferred_until_the_endpoints_omit_them() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("servers.json");
        let sample =
            r#"{"given":[],"told":[{"host":"10.0.0.1","port":1}],"discovered":[{"host":"10.1.0.1","port":1}]}"#;
        std::fs::write(&path, sample).expect("write succeeds");
        let servers = Servers::open(&path, &[]).expect("read succeeds");

        servers.set_endpoints(listed("https://10.0.0.1:1"));
        assert_eq!(servers.preferred(), listed("https://10.1.0.1:1"), "the endpoints are still the old ones");
        assert_eq!(*servers.all(), listed("https://10.1.0.1:1,https://10.0.0.1:1"));

        servers.set_endpoints(listed("https://10.2.0.1:1"));
        assert_eq!(servers.preferred(), listed("https://10.2.0.1:1"));
    }

    #[test]
    fn only_ready_and_routable_endpoints_are_used() {
        let slice: EndpointSlice = serde_json::from_value(json!({"metadata": {}, "addressType": "IPv4",
            "ports": [{"name": "https", "port": 6443}, {"name": "other", "port": 1}],
            "endpoints": [{"addresses": ["10.0.0.1"], "conditions": {"ready": true}}, {"addresses": ["0.0.0.0"]},
                {"addresses": ["10.0.0.2"], "conditions": {"ready": false}}, {"addresses": ["10.0.0.3"]}]}))
        .expect("a slice");
        assert_eq!(addresses(&slice), [address("https://10.0.0.1:6443"), address("https://10.0.0.3:6443")]);
    }

    #[test]
    fn node_ip_of_the_only_local_server_is_not_a_second_server() {
        let servers = Servers::fixed(listed("https://127.0.0.1:6443"));
        servers.set_endpoints(listed("https://192.0.2.1:6443"));
        assert_eq!(*servers.all(), listed("https://127.0.0.1:6443"));

        servers.set_advertised(listed("https://127.0.0.1:6443"));
        assert_eq!(servers.all().len(), 1);

        servers.set_advertised(listed("https://192.0.2.1:6443"));
        assert_eq!(servers.all().len(), 2);
    }
}
