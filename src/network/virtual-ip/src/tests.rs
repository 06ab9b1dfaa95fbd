//! Tests against the kernel, each in a network namespace of its own.

use std::{process::Command, thread};

use nix::{
    sched::{CloneFlags, unshare},
    unistd::gettid,
};
use node_network::HostAddresses;
use test_support::require_root;

use super::*;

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

fn open(ip: &str) -> Result<VirtualIp, Error> {
    VirtualIp::open(ip.parse().expect("an IP"))
}

fn is_assigned(ip: &str) -> bool {
    !sh(&format!("ip address show to {ip}")).is_empty()
}

fn hold(ip: &str) -> VirtualIp {
    let mut address = open(ip).expect("a spare IP");
    eventually("the IP is assigned", || {
        address.renew().expect("renew the IP");
        is_assigned(ip)
    });
    address
}

#[test]
fn address_expires_without_renewal() {
    require_root!();
    enter_new_host();

    let _held = IPS.map(hold);
    eventually("the IPs expire", || !IPS.into_iter().any(is_assigned));
}

#[test]
fn address_is_removed_on_release_and_on_open() {
    require_root!();
    enter_new_host();

    for ip in IPS {
        hold(ip).release().expect("release the IP");
        assert!(!is_assigned(ip));

        let _crashed = hold(ip);
        open(ip).expect("a leftover is not the host's own address");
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
fn announcement_updates_a_neighbours_cache() {
    require_root!();
    unshare(CloneFlags::CLONE_NEWNET).expect("create a network namespace");
    let neighbour = gettid();
    let on_neighbour = move |script: &str| sh(&format!("nsenter --target {neighbour} --net sh -ec '{script}'"));

    let holder = thread::spawn(move || {
        enter_new_host();
        sh(&format!("ip link set dev peer netns {neighbour}"));
        on_neighbour("ip link set dev peer up; ip address add 192.0.2.2/24 dev peer");

        for ip in IPS {
            let mut address = open(ip).expect("a spare IP");
            eventually("the neighbour has the new MAC", || {
                on_neighbour(&format!("ip neighbour replace {ip} dev peer lladdr 02:00:00:00:00:02 nud stale"));
                address.renew().expect("renew the IP");
                on_neighbour(&format!("ip neighbour show {ip}")).contains(MAC)
            });
        }
    });
    holder.join().expect("the holder's thread succeeds");
}

#[test]
fn renewal_fails_without_a_carrier() {
    require_root!();
    enter_new_host();
    let mut address = hold(IPS[0]);

    sh("ip link set dev peer down");
    assert!(matches!(address.renew(), Err(Error::LinkDown(_))));
}

#[test]
fn unusable_ips_are_rejected() {
    require_root!();
    enter_new_host();

    for ip in ["198.51.100.1", "127.0.0.2", "0.0.0.0", "224.0.0.1", "fe80::9", "::ffff:192.0.2.9"] {
        assert!(matches!(open(ip), Err(Error::NoSubnet)), "{ip}");
    }
    for ip in ["192.0.2.0", "192.0.2.255", "fd00::"] {
        assert!(matches!(open(ip), Err(Error::Reserved(_))), "{ip}");
    }
    for ip in ["192.0.2.1", "fd00::1"] {
        assert!(matches!(open(ip), Err(Error::HostAddress(_))), "{ip}");
        assert!(is_assigned(ip));
    }
}
