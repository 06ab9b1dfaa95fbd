//! A simulated host: a network namespace with one uplink.

use std::{
    ffi::OsStr,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    process::Command,
    sync::Arc,
    thread,
    time::Duration,
};

use nemesis::machines::namespaces::Network;

use super::protocol::{self, Outcome, Protocol, Server, Source};
use crate::process::try_run;

/// New namespaces inherit the IPv4 settings of the initial one.
const DEFAULTS: &str = "cd /proc/sys/net
    echo 0 > ipv4/ip_forward
    echo 0 > ipv4/conf/default/forwarding
    echo 1 > ipv4/conf/all/rp_filter
    echo 1 > ipv4/conf/default/rp_filter
    ip link set lo up";

/// A node, the router or the client. The uplink is `eth0`, except on the router.
pub struct Host {
    pub name: String,
    pub ipv4: Ipv4Addr,
    pub ipv6: Ipv6Addr,
    pub(super) network: Arc<Network>,
}

impl Host {
    fn new(name: &str, segment: u8, number: u8) -> Self {
        let host = Self {
            name: name.to_owned(),
            ipv4: Ipv4Addr::new(192, 168, segment, number),
            ipv6: format!("fd00:{segment}::{number}").parse().expect("valid IP"),
            network: Arc::new(Network::new().expect("create network namespace")),
        };
        host.sh(DEFAULTS);
        host
    }

    /// Creates the router, with the bridges `segment10` and `segment20`.
    pub(super) fn router() -> Self {
        let router = Self::new("router", 10, 254);
        router.sh("echo 1 > /proc/sys/net/ipv4/ip_forward; echo 1 > /proc/sys/net/ipv6/conf/all/forwarding");
        router.add_segment(10);
        router.add_segment(20);
        router
    }

    /// Adds the bridge `segmentNUMBER`, on which this host has the gateway's addresses.
    pub fn add_segment(&self, segment: u8) {
        self.sh(&format!(
            "ip link add segment{segment} address 02:00:00:00:00:{segment} type bridge mcast_snooping 0
            echo 0 > /proc/sys/net/ipv6/conf/segment{segment}/accept_dad
            ip link set segment{segment} up
            ip address add 192.168.{segment}.254/24 dev segment{segment}
            ip address add fd00:{segment}::254/64 dev segment{segment} nodad"
        ));
    }

    /// Creates a host on one of this host's segments. Its bridge port is named after it.
    pub fn attach(&self, name: &str, segment: u8, number: u8) -> Self {
        let host = Self::new(name, segment, number);
        let namespace = host.network.path();
        let ipv4 = host.ipv4;
        let ipv6 = host.ipv6;
        self.sh(&format!(
            "ip link add name {name} master segment{segment} up type veth peer name eth0 netns {namespace}"
        ));
        host.sh(&format!(
            "echo 0 > /proc/sys/net/ipv6/conf/eth0/accept_dad
            ip link set eth0 up
            ip address add {ipv4}/24 dev eth0
            ip address add {ipv6}/64 dev eth0 nodad
            ip route add default via 192.168.{segment}.254
            ip route add default via fd00:{segment}::254"
        ));
        host
    }

    /// Returns a command that runs on the host.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        self.network.command(program)
    }

    /// Runs a shell script on the host. Returns stdout, or stderr once a command fails.
    pub fn try_sh(&self, script: &str) -> Result<String, String> {
        try_run(self.command("sh").args(["-ec", script]))
            .map_err(|stderr| format!("`{script}` failed on {}: {stderr}", self.name))
    }

    /// Like [`Self::try_sh`], but asserts success.
    pub fn sh(&self, script: &str) -> String {
        self.try_sh(script).unwrap_or_else(|error| panic!("{error}"))
    }

    /// Runs `work` on a thread in the host's namespace. Sockets that it creates stay in that namespace.
    pub fn enter<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        enter(&self.network, work)
    }

    /// Serves the peer protocol on the host until the result is dropped.
    pub fn serve(&self, port: u16) -> Server {
        self.enter(|| Server::start(&self.name, port))
    }
}

impl Source for Host {
    fn name(&self) -> &str {
        &self.name
    }

    fn probe(&self, protocol: Protocol, target: SocketAddr, timeout: Duration) -> Outcome {
        self.enter(|| protocol::probe(protocol, target, timeout))
    }
}

/// Runs `work` on a thread in `network`.
pub fn enter<T: Send>(network: &Network, work: impl FnOnce() -> T + Send) -> T {
    let inside = || {
        network.enter().expect("enter network namespace");
        work()
    };
    thread::scope(|scope| scope.spawn(inside).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
