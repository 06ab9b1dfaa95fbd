//! Selects the IPs that a role uses, and detects when the host's addresses have changed under it.
//!
//! Start-up takes the best candidate of an [`IpSource`]. That IP is outdated once there are candidates and it is not
//! among them. A host that loses its network, or gains a second one, therefore keeps its IP.

use std::{
    collections::BTreeMap,
    fs,
    future::pending,
    io,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use fs_utils::data_dir;
use futures::{FutureExt, future::select_all};
use node_network::{AddressEvents, HostAddresses};
use tokio::sync::watch;

use super::ip_source::{IpSource, find};

/// A DHCP client changes addresses and routes in several steps.
const SETTLE_DELAY: Duration = Duration::from_secs(1);

type Interfaces = BTreeMap<IpAddr, String>;

/// A shared record of the selected IPs.
#[derive(Debug, Clone, Default)]
pub struct AddressTracker(Arc<State>);

#[derive(Debug, Default)]
struct State {
    path: PathBuf,
    stored: Interfaces,
    selections: watch::Sender<Vec<Selection>>,
}

#[derive(Debug, Clone)]
struct Selection {
    source: IpSource,
    ip: Option<IpAddr>,
}

impl AddressTracker {
    /// Loads the interfaces that an earlier run recorded in `data_dir`.
    pub fn open(data_dir: &Path) -> Self {
        let path = data_dir.join(data_dir::INTERFACES);
        // Without the file, an IP that is gone is an error at start-up, and its message names the fix.
        let stored = fs::read(&path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default();
        Self(Arc::new(State { path, stored, ..State::default() }))
    }

    /// Returns the best candidate of `source`, and tracks it.
    pub fn select(&self, source: IpSource) -> Option<IpAddr> {
        let ip = source.candidates(&read_host()).first().copied();
        self.0.selections.send_modify(|selections| selections.push(Selection { source, ip }));
        ip
    }

    /// Returns the IP to use for `ip`, which is the value of `flag`. If the interface that had it now has another, that
    /// one replaces it.
    pub fn configured(&self, flag: &str, ip: IpAddr) -> IpAddr {
        if ip.is_loopback() || ip.is_unspecified() {
            return ip;
        }

        let Some(interface) = interface_of(ip, &read_host(), &self.0.stored) else { return ip };
        let current = self.select(IpSource::Configured { ip, interface: interface.clone() }).unwrap_or(ip);
        if current != ip {
            tracing::warn!("{ip} of {flag} is no longer an address of {interface}; using its new address {current}");
        }
        current
    }

    /// Like [`Self::configured`], with a port.
    pub fn configured_address(&self, flag: &str, mut address: SocketAddr) -> SocketAddr {
        address.set_ip(self.configured(flag, address.ip()));
        address
    }

    /// Records the interfaces of the configured IPs for later runs. The data directory must exist.
    pub fn save(&self) {
        let entry = |selection: &Selection| match &selection.source {
            IpSource::Configured { ip, interface } => Some((*ip, interface.clone())),
            _ => None,
        };
        let interfaces: Interfaces = self.0.selections.borrow().iter().filter_map(entry).collect();
        if interfaces == self.0.stored {
            return;
        }

        let json = serde_json::to_vec(&interfaces).map_err(io::Error::from);
        if let Err(error) = json.and_then(|json| fs_utils::files::write_private(&self.0.path, &json)) {
            tracing::warn!(%error, path = %self.0.path.display(), "failed to record the interfaces of configured IPs");
        }
    }

    /// Resolves once a selected IP is outdated. Cancel safe.
    pub async fn changed(&self) {
        if let Err(error) = self.wait_for_change().await {
            tracing::warn!(%error, "failed to watch this host's addresses; restart Coracle if they change");
            pending().await
        }
    }

    async fn wait_for_change(&self) -> io::Result<()> {
        let mut selections = self.0.selections.subscribe();
        selections.wait_for(|selections| !selections.is_empty()).await.map(drop).map_err(io::Error::other)?;
        let mut events = AddressEvents::open()?;

        loop {
            tokio::time::sleep(SETTLE_DELAY).await;
            events.discard();
            let current = selections.borrow_and_update().clone();
            let mut server_lists: Vec<_> = current.iter().filter_map(|it| Some(it.source.servers()?.watch())).collect();

            let outdated = tokio::task::spawn_blocking(move || find_outdated(&current, &read_host())).await?;
            if let Some((old, new)) = outdated {
                tracing::warn!(old = old.map(tracing::field::display), %new, "this host's address has changed; restarting");
                return Ok(());
            }

            let list_changes = server_lists.iter_mut().map(|list| list.changed().boxed());
            tokio::select! {
                result = events.changed() => result?,
                _ = select_all(list_changes.chain([selections.changed().boxed()])) => {}
            }
        }
    }
}

/// Reads the host's addresses. After a failure there are none, so no IP is selected or considered outdated.
pub fn read_host() -> HostAddresses {
    HostAddresses::read().unwrap_or_else(|error| {
        tracing::warn!(%error, "failed to read this host's addresses");
        HostAddresses::default()
    })
}

/// Returns the interface that a configured IP stands for. An IP that shares its interface with others may be a virtual
/// IP that moves between hosts, and stands for none.
fn interface_of(ip: IpAddr, host: &HostAddresses, stored: &Interfaces) -> Option<String> {
    let Some(own) = find(host, ip) else { return stored.get(&ip).cloned() };
    let mut on_interface = host.all.iter().filter(|address| address.is_global && address.interface == own.interface);
    let is_shared = on_interface.any(|other| other.cidr.addr() != ip && other.cidr.addr().is_ipv4() == ip.is_ipv4());
    (!is_shared).then(|| own.interface.clone())
}

/// Returns the first outdated IP and its replacement.
fn find_outdated(selections: &[Selection], host: &HostAddresses) -> Option<(Option<IpAddr>, IpAddr)> {
    selections.iter().find_map(|Selection { source, ip }| {
        let candidates = source.candidates(host);
        let is_current = ip.is_some_and(|ip| candidates.contains(&ip));
        candidates.first().filter(|_| !is_current).map(|new| (*ip, *new))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::ip_source::tests::host;

    #[test]
    fn ip_is_outdated_only_if_it_is_gone_and_has_a_replacement() {
        let replacement = |ip: Option<&str>, addresses| {
            let selection = Selection { source: IpSource::AnyIpv4, ip: ip.map(|ip| ip.parse().unwrap()) };
            find_outdated(&[selection], &host(addresses)).map(|(_, new)| new.to_string())
        };

        assert_eq!(replacement(Some("10.0.0.1"), ""), None);
        assert_eq!(replacement(Some("10.0.0.1"), "eth0=10.0.0.1/24 wwan0=192.0.2.1/24"), None);
        assert_eq!(replacement(Some("10.0.0.1"), "eth0=10.0.0.2/24").as_deref(), Some("10.0.0.2"));
        assert_eq!(replacement(None, "eth0=10.0.0.2/24").as_deref(), Some("10.0.0.2"));
    }

    #[test]
    fn configured_ip_stands_for_the_interface_that_has_or_had_it_alone() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(data_dir::INTERFACES), r#"{"10.0.0.1":"eth7"}"#).unwrap();
        let tracker = AddressTracker::open(dir.path());
        let interface = |ip: &str, addresses| interface_of(ip.parse().unwrap(), &host(addresses), &tracker.0.stored);

        assert_eq!(interface("10.0.0.1", "eth0=10.0.0.1/24 eth0=fd00::1/64").as_deref(), Some("eth0"));
        assert_eq!(interface("10.0.0.1", "eth0=10.0.0.2/24").as_deref(), Some("eth7"));
        assert_eq!(interface("10.0.0.1", "eth0=10.0.0.1/24 eth0=10.0.0.2/24"), None, "it may be a virtual IP");
        assert_eq!(interface("192.0.2.1", "eth0=10.0.0.2/24"), None, "it may be the IP of a NAT gateway");
    }
}
