//! A node whose Pod link and uplink are TUN devices. The kernel handles a packet within the `write` that injects it, so a probe
//! needs no timeout: the packet, or the node's response to it, has either come out of a device or been dropped.

use std::{
    fs::{self, File},
    io::{Read, Write},
    net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket},
    os::{fd::AsRawFd, unix::fs::OpenOptionsExt},
    process::Command,
};

use nix::{
    libc,
    sched::{CloneFlags, unshare},
};

pub const DNS_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 96, 0, 10));
/// The port of the node's DNS listener.
pub const DNS_LISTEN_PORT: u16 = 5353;
pub const BLOCKS: [&str; 2] = ["10.32.0.0/24", "fd00:32::/64"];
pub const INGRESS_IPS: [&str; 2] = ["10.32.0.0", "fd00:32::"];
pub const NODE_IPS: [&str; 2] = ["192.0.2.1", "2001:db8::1"];

const ICMPV6: u8 = 58;
const ICMPV6_REDIRECT: u8 = 137;

pub struct TestNode {
    pod_link: File,
    uplink: File,
    last_port: u16,
}

impl TestNode {
    /// Moves the test's thread, and the threads and processes that it starts, to a new network namespace.
    pub fn enter() -> Self {
        unshare(CloneFlags::CLONE_NEWNET).expect("create a network namespace");
        let node = Self { pod_link: open_tun("coraclep0"), uplink: open_tun("eth0"), last_port: 0 };

        for (name, value) in [
            ("ipv4/ip_forward", "1"),
            ("ipv6/conf/all/forwarding", "1"),
            ("ipv4/conf/all/send_redirects", "0"),
            ("ipv4/conf/coraclep0/send_redirects", "0"),
            ("ipv4/icmp_ratemask", "0"),
            ("ipv6/icmp/ratemask", "\n"),
        ] {
            fs::write(format!("/proc/sys/net/{name}"), value).expect(name);
        }
        for link in ["lo", "coraclep0", "eth0"] {
            // A queued packet can leave after the `write`, if another CPU is sending an MLD report at that moment.
            run("tc", &format!("qdisc replace dev {link} root noqueue"));
            run("ip", &format!("link set {link} up"));
        }
        for ip in [INGRESS_IPS, NODE_IPS].concat().into_iter().chain(["169.254.1.1"]) {
            run("ip", &format!("address add {ip} dev lo"));
        }
        for (block, default) in BLOCKS.into_iter().zip(["0.0.0.0/0", "::/0"]) {
            run("ip", &format!("route add {block} dev coraclep0"));
            run("ip", &format!("route add {default} dev eth0"));
        }

        let dnat =
            format!("ip daddr {DNS_IP} meta l4proto {{ tcp, udp }} th dport 53 dnat to 169.254.1.1:{DNS_LISTEN_PORT}");
        run("nft", &format!("table ip proxy {{ chain dns {{ type nat hook prerouting priority -100; {dnat}; }}; }}"));
        node
    }

    /// Whether the first packet of a new connection passes.
    pub fn probe(&mut self, from: IpAddr, to: IpAddr, protocol: &str, port: u16) -> bool {
        self.last_port = self.last_port.checked_add(1).unwrap_or(0).max(10_000);
        self.send(SocketAddr::new(from, self.last_port), SocketAddr::new(to, port), protocol)
    }

    /// Whether a packet passes.
    pub fn send(&mut self, from: SocketAddr, to: SocketAddr, protocol: &str) -> bool {
        let mut link = if is_in_local_block(from.ip()) { &self.pod_link } else { &self.uplink };
        link.write_all(&packet(from, to, protocol)).expect("inject a packet");
        self.has_output()
    }

    /// Whether a UDP datagram passes that a process on the node sends.
    pub fn probe_from_node(&mut self, from: IpAddr, to: IpAddr, port: u16) -> bool {
        // Fails with EPERM if the datagram is dropped.
        let _ = UdpSocket::bind((from, 0)).expect("bind to a node IP").send_to(&[], (to, port));
        self.has_output()
    }

    /// Drains both links, ignoring the kernel's own IPv6 signalling.
    fn has_output(&self) -> bool {
        let mut has_output = false;
        let mut packet = [0; 1500];
        for mut link in [&self.pod_link, &self.uplink] {
            while link.read(&mut packet).is_ok() {
                let (is_ipv6, is_multicast) = (packet[0] >> 4 == 6, packet[24] == 0xff);
                has_output |= !(is_ipv6 && (is_multicast || (packet[6], packet[40]) == (ICMPV6, ICMPV6_REDIRECT)));
            }
        }
        has_output
    }
}

pub fn is_in_local_block(ip: IpAddr) -> bool {
    BLOCKS.iter().filter_map(|block| apimachinery::cidr::parse(block)).any(|block| block.contains(&ip))
}

pub fn run(program: &str, arguments: &str) -> String {
    let output = Command::new(program).args(arguments.split(' ')).output().expect("run the program");
    assert!(output.status.success(), "{program} {arguments}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("UTF-8 output")
}

fn open_tun(name: &str) -> File {
    let device = File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun");
    let device = device.expect("open /dev/net/tun");

    let mut request = [0_u8; size_of::<libc::ifreq>()];
    request[..name.len()].copy_from_slice(name.as_bytes());
    let flags = (libc::IFF_TUN | libc::IFF_NO_PI) as u16;
    request[libc::IFNAMSIZ..][..2].copy_from_slice(&flags.to_ne_bytes());
    // SAFETY: `request` has the size of the `ifreq` that TUNSETIFF reads and writes.
    let result = unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) };
    assert_eq!(result, 0, "create {name}: {}", std::io::Error::last_os_error());
    device
}

/// A TCP SYN, an empty UDP datagram, an SCTP common header or an ICMP echo request.
fn packet(from: SocketAddr, to: SocketAddr, protocol: &str) -> Vec<u8> {
    let ports = [from.port().to_be_bytes(), to.port().to_be_bytes()].concat();
    let (number, checksum_at, mut segment) = match protocol {
        "TCP" => (6, 16, [&ports[..], &[0, 0, 0, 1, 0, 0, 0, 0, 5 << 4, 2, 0xff, 0xff, 0, 0, 0, 0]].concat()),
        "UDP" => (17, 6, [&ports[..], &[0, 8, 0, 0]].concat()),
        "SCTP" => (132, 8, [&ports[..], &[0; 8]].concat()),
        _ if from.is_ipv4() => (1, 2, [&[8, 0, 0, 0], &ports[..]].concat()),
        _ => (ICMPV6, 2, [&[128, 0, 0, 0], &ports[..]].concat()),
    };

    let octets = |address: SocketAddr| match address.ip() {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let (addresses, length) = ([octets(from), octets(to)].concat(), segment.len() as u8);
    let pseudo_header = if number == 1 { Vec::new() } else { [&addresses[..], &[0, number, 0, length]].concat() };
    let sum = checksum(&[&pseudo_header[..], &segment[..]].concat());
    segment[checksum_at..][..2].copy_from_slice(&sum);

    if from.is_ipv6() {
        return [&[0x60, 0, 0, 0, 0, length, number, 64], &addresses[..], &segment[..]].concat();
    }
    let mut header = [&[0x45, 0, 0, 20 + length, 0, 0, 0, 0, 64, number, 0, 0], &addresses[..]].concat();
    let sum = checksum(&header);
    header[10..12].copy_from_slice(&sum);
    [header, segment].concat()
}

/// The Internet checksum, with zero written as 0xffff because UDP reserves it.
fn checksum(bytes: &[u8]) -> [u8; 2] {
    let sum: u32 = bytes.chunks(2).map(|word| u32::from(u16::from_be_bytes([word[0], word[1]]))).sum();
    (!((sum % 0xffff) as u16)).to_be_bytes()
}
