//! Selects the IPs that a role uses, and detects when the host's addresses have changed under it.
//!
//! Start-up takes the best candidate of an [`IpSource`]. That IP is outdated once there are candidates and it is not
//! among them. A host that loses its network, or gains a second one, therefore keeps its IP.
//!
//! A role does not wait for the network. It starts without an address that an earlier run had, and restarts when that
//! address or its replacement arrives.

use std::{
    collections::BTreeMap,
    fs,
    future::pending,
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket},
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use fs_utils::data_dir;
use futures::{FutureExt, future::select_all};
use net_utils::inherited;
use node_network::{AddressEvents, HostAddresses};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with, sockopt};
use tokio::sync::watch;

use super::ip_source::{IpSource, find};

/// A DHCP client changes addresses and routes in several steps.
const SETTLE_DELAY: Duration = Duration::from_secs(1);
/// The key in [`Interfaces`] for the IP of [`IpSource::AnyIpv4`].
const ANY_IPV4: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
const BACKLOG: i32 = 1024;

/// The name is empty for an IP that shared its interface with others.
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
        let host = read_host();
        let ip = source.candidates(&host).first().copied();
        if matches!(source, IpSource::AnyIpv4 | IpSource::RouteTo { any_ipv4: true, .. })
            && let Some(uplink) = uplink(ip, &host, &self.0.stored)
        {
            self.track(uplink);
        }

        self.track(Selection { source, ip });
        ip
    }

    fn track(&self, selection: Selection) {
        self.0.selections.send_modify(|selections| selections.push(selection));
    }

    /// Returns the IP to use for `ip`, which is the value of `flag`. If the interface that had it now has another, that
    /// one replaces it.
    pub fn configured(&self, flag: &str, ip: IpAddr) -> IpAddr {
        if ip.is_loopback() || ip.is_unspecified() {
            return ip;
        }

        let Some(interface) = interface_of(ip, &read_host(), &self.0.stored) else { return ip };
        if interface.is_empty() {
            // It may be a virtual IP, whose moves must not cause restarts.
            self.track(Selection { source: IpSource::Configured { ip, interface }, ip: Some(ip) });
            return ip;
        }

        let current = self.select(IpSource::Configured { ip, interface: interface.clone() }).unwrap_or(ip);
        if current != ip {
            tracing::warn!("{ip} of {flag} is no longer an address of {interface}; using its new address {current}");
        }
        current
    }

    /// Like [`Self::configured`], for the address of a TCP listener, which it [prepares](Self::prepare_listener).
    pub fn configured_address(&self, flag: &str, mut address: SocketAddr) -> SocketAddr {
        address.set_ip(self.configured(flag, address.ip()));
        self.prepare_listener(address);
        address
    }

    /// Lets `net_utils::listen` succeed on a configured IP that the host had in an earlier run, and does not have yet.
    /// Any other missing IP may be a typo, and stays an error.
    pub fn prepare_listener(&self, address: SocketAddr) {
        let is_missing =
            |ip: IpAddr| UdpSocket::bind((ip, 0)).is_err_and(|it| it.kind() == io::ErrorKind::AddrNotAvailable);
        if !self.0.stored.contains_key(&address.ip()) || !is_missing(address.ip()) {
            return;
        }

        tracing::warn!("{} is not an address of this host yet; starting without it", address.ip());
        listen_ahead(address);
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

/// Listens on an address that the host does not have, and leaves the socket for `net_utils::listen` to claim.
pub fn listen_ahead(address: SocketAddr) {
    match listen_freely(address) {
        Ok(listener) => inherited::receive(address.to_string(), listener),
        // After a reload, the inherited listener has the port.
        Err(error) => tracing::debug!(%error, %address, "failed to listen on a missing address"),
    }
}

fn listen_freely(address: SocketAddr) -> io::Result<OwnedFd> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = socket_with(family, SocketType::STREAM, SocketFlags::NONBLOCK | SocketFlags::CLOEXEC, None)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    sockopt::set_ip_freebind(&socket, true)?;
    rustix::net::bind(&socket, &address)?;
    rustix::net::listen(&socket, BACKLOG)?;
    Ok(socket)
}

/// Returns a selection for the interface of `ip`, which [`IpSource::AnyIpv4`] may have yielded. While the interface of
/// an earlier run has no address, it is for that one: `ip` may belong to a bridge or a modem that came up first.
fn uplink(ip: Option<IpAddr>, host: &HostAddresses, stored: &Interfaces) -> Option<Selection> {
    let select = |interface: &String| {
        let source = IpSource::Configured { ip: ANY_IPV4, interface: interface.clone() };
        Selection { ip: source.candidates(host).first().copied(), source }
    };
    let awaited = stored.get(&ANY_IPV4).map(select).filter(|selection| selection.ip.is_none());
    awaited.or_else(|| Some(select(&find(host, ip?)?.interface)))
}

/// Returns the interface that a configured IP stands for, or `None` if the host has never had the IP. One that shares
/// its interface with others may be a virtual IP that moves between hosts, and gets the empty name.
fn interface_of(ip: IpAddr, host: &HostAddresses, stored: &Interfaces) -> Option<String> {
    let Some(own) = find(host, ip) else { return stored.get(&ip).cloned() };
    let mut on_interface = host.all.iter().filter(|address| address.is_global && address.interface == own.interface);
    let is_shared = on_interface.any(|other| other.cidr.addr() != ip && other.cidr.addr().is_ipv4() == ip.is_ipv4());
    Some(if is_shared { String::new() } else { own.interface.clone() })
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
        assert_eq!(
            interface("10.0.0.1", "eth0=10.0.0.1/24 eth0=10.0.0.2/24").as_deref(),
            Some(""),
            "maybe a virtual IP"
        );
        assert_eq!(interface("192.0.2.1", "eth0=10.0.0.2/24"), None, "it may be the IP of a NAT gateway");
    }

    #[test]
    fn ip_of_an_interface_that_came_up_first_is_outdated_by_the_earlier_uplink() {
        let stored = Interfaces::from([(ANY_IPV4, "eth0".to_owned())]);
        let at_boot = host("docker0=172.17.0.1/16");
        let selections = [uplink(Some([172, 17, 0, 1].into()), &at_boot, &stored).unwrap()];

        assert!(find_outdated(&selections, &at_boot).is_none());
        assert!(find_outdated(&selections, &host("docker0=172.17.0.1/16 eth0=10.0.0.1/24")).is_some());
    }

    #[tokio::test]
    async fn missing_ip_can_be_bound_only_if_an_earlier_run_had_it() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(data_dir::INTERFACES), r#"{"203.0.113.201":"absent0"}"#).unwrap();
        let tracker = AddressTracker::open(dir.path());

        for (address, is_bound) in [("203.0.113.201:0", true), ("203.0.113.202:0", false)] {
            let address = tracker.configured_address("--listen", address.parse().unwrap());
            assert_eq!(net_utils::listen(address, "the API", "--listen").await.is_ok(), is_bound, "{address}");
        }
    }
}
