//! Tests against the kernel, each in a network namespace of its own.

use std::{
    process::Command,
    thread,
    time::{Duration, Instant},
};

use nix::{
    sched::{CloneFlags, unshare},
    unistd::gettid,
};
use node_network::HostAddresses;
use test_support::require_root;
use tokio::runtime::{Builder, Runtime};

use super::*;
use crate::link::Link;

const TIMEOUT: Duration = Duration::from_secs(30);
const IPS: [&str; 2] = ["192.0.2.9", "fd00::9"];
const MAC: &str = "02:00:00:00:00:01";

/// Moves the test's thread to a new host, on which `eth0` is connected to `peer`.
fn enter_new_host() {
    unshare(CloneFlags::CLONE_NEWNET).expect("create a network namespace");
    sh(&format!(
        "ip link add eth0 address {MAC} type veth peer name peer
        ip link set dev peer up; ip link set eth0 up
        ip address add 192.0.2.1/24 dev eth0
        ip address add fd00::1/64 dev eth0 nodad"
    ));
}

fn sh(script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).output().expect("run sh");
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn eventually(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {description}");
        thread::sleep(Duration::from_millis(20));
    }
}

fn parse(ip: &str) -> IpAddr {
    ip.parse().expect("an IP")
}

/// Returns a runtime whose threads are in the calling thread's network namespace.
fn runtime() -> Runtime {
    Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("start a runtime")
}

fn is_assigned(ip: &str) -> bool {
    !sh(&format!("ip address show to {ip}")).is_empty()
}

fn hold(ip: &str) -> Link {
    let mut link = Link::find(parse(ip)).expect("a spare IP");
    eventually("the IP is assigned", || {
        link.replace_address(parse(ip)).expect("renew the IP");
        is_assigned(ip)
    });
    link
}

#[test]
fn address_expires_without_renewal() {
    require_root!();
    enter_new_host();

    let _held = IPS.map(hold);
    eventually("the IPs expire", || !IPS.into_iter().any(is_assigned));
}

#[test]
fn leftover_is_not_the_hosts_own_address() {
    require_root!();
    enter_new_host();

    for ip in IPS {
        let mut link = hold(ip);
        check(parse(ip)).expect("a spare IP");
        link.delete_address(parse(ip)).expect("release the IP");
        assert!(!is_assigned(ip));
    }
}

#[test]
fn address_is_neither_a_source_nor_a_host_address() {
    require_root!();
    enter_new_host();

    let _held = IPS.map(hold);
    let host = HostAddresses::read().expect("read addresses");
    assert!(host.all.iter().all(|address| !IPS.contains(&address.cidr.addr().to_string().as_str())), "{host:?}");
    assert!(sh("ip route get 192.0.2.8").contains("src 192.0.2.1 "));
    assert!(sh("ip route get fd00::8").contains("src fd00::1 "));
}

#[test]
fn candidate_announces_a_free_ip_and_yields_to_a_host_that_has_it() {
    require_root!();
    unshare(CloneFlags::CLONE_NEWNET).expect("create a network namespace");
    let neighbour = gettid();
    let on_neighbour = move |script: &str| sh(&format!("nsenter --target {neighbour} --net sh -ec '{script}'"));

    let holder = thread::spawn(move || {
        enter_new_host();
        sh(&format!("ip link set dev peer netns {neighbour}"));
        on_neighbour("ip link set dev peer up; ip address add 192.0.2.2/24 dev peer");
        let runtime = runtime();
        let _context = runtime.enter();

        for (ip, flags) in IPS.into_iter().zip(["", "nodad"]) {
            let candidate = Candidate::join(parse(ip));
            on_neighbour(&format!("ip neighbour replace {ip} dev peer lladdr 02:00:00:00:00:02 nud stale"));
            candidate.set_node(Some(Rank::Agent), true);
            eventually("the neighbour has the new MAC", || {
                on_neighbour(&format!("ip neighbour show {ip}")).contains(MAC)
            });

            on_neighbour(&format!("ip address add {ip} dev peer {flags}"));
            eventually("the candidate yields", || !is_assigned(ip));

            on_neighbour(&format!("ip address flush dev peer to {ip}"));
            eventually("the candidate holds the IP again", || is_assigned(ip));

            runtime.block_on(candidate.leave());
            assert!(!is_assigned(ip));
        }
    });
    holder.join().expect("the holder's thread succeeds");
}

#[test]
fn link_without_a_carrier_is_down() {
    require_root!();
    enter_new_host();
    let mut link = hold(IPS[0]);

    sh("ip link set dev peer down");
    assert!(matches!(link.mac_if_up(), Err(Error::LinkDown(_))));
}

#[test]
fn unusable_ips_are_rejected() {
    require_root!();
    enter_new_host();

    for ip in ["198.51.100.1", "127.0.0.2", "0.0.0.0", "224.0.0.1", "fe80::9", "::ffff:192.0.2.9"] {
        assert!(matches!(check(parse(ip)), Err(Error::NoSubnet)), "{ip}");
    }
    for ip in ["192.0.2.0", "192.0.2.255", "fd00::"] {
        assert!(matches!(check(parse(ip)), Err(Error::Reserved(_))), "{ip}");
    }
    for ip in ["192.0.2.1", "fd00::1"] {
        assert!(matches!(check(parse(ip)), Err(Error::HostAddress(_))), "{ip}");
        assert!(is_assigned(ip));
    }
}
