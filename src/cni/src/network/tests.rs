//! Whole machines, each a namespace, with pods in further ones. They need root.

use std::{
    net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    time::{Duration, Instant},
};

use netlink_packet_route::address::AddressScope;

use super::*;

/// Long enough for a link without loss.
const SILENCE: Duration = Duration::from_millis(500);
const DEADLINE: Duration = Duration::from_secs(20);

/// A machine with some pods.
struct Node {
    network: Namespace,
    range: Range,
}

impl Node {
    fn new() -> Self {
        let network = Namespace::new().expect("a namespace");
        Self { network, range: Range::parse("127.64.0.0/18").expect("a range") }
    }

    fn pod(&self, address: &str) -> Namespace {
        self.network.enter(|| link(ip(address), self.range, None)).expect("entered").expect("a pod's network")
    }

    fn unlink(&self, address: &str) {
        self.network.enter(|| unlink(ip(address))).expect("entered").expect("unlinked");
    }

    /// What is in a file of the kernel's about this machine's network.
    fn read(&self, path: &str) -> String {
        self.network.enter(|| fs::read_to_string(path)).expect("entered").expect("a file")
    }
}

fn ip(text: &str) -> Ipv4Addr {
    text.parse().expect("an address")
}

fn listen(at: &Namespace, address: &str) -> TcpListener {
    at.enter(|| TcpListener::bind(address)).expect("entered").expect("it listens")
}

fn dial(from: &Namespace, to: &str) -> io::Result<TcpStream> {
    let to: SocketAddr = to.parse().expect("an address");
    from.enter(|| TcpStream::connect_timeout(&to, SILENCE)).expect("entered")
}

/// Whom `listener` sees when it is dialled; `None` when it cannot be.
fn seen(listener: &TcpListener, from: &Namespace, to: &str) -> Option<IpAddr> {
    let _connection = dial(from, to).ok()?;
    Some(listener.accept().expect("a connection").1.ip())
}

#[test]
fn pods_with_and_without_a_network_of_their_own_reach_each_other_and_see_who_speaks() {
    test_support::require_root!();
    let node = Node::new();
    let (one, two) = (node.pod("127.64.0.5"), node.pod("127.64.0.6"));
    let guest = listen(&node.network, "127.64.0.9:80");
    let service = listen(&node.network, "127.96.0.10:53");
    let pod = listen(&one, "0.0.0.0:80");
    let address = |text: &str| Some(IpAddr::from(ip(text)));
    assert_eq!(seen(&guest, &one, "127.64.0.9:80"), address("127.64.0.5"));
    assert_eq!(seen(&service, &one, "127.96.0.10:53"), address("127.64.0.5"));
    assert_eq!(seen(&pod, &two, "127.64.0.5:80"), address("127.64.0.6"));
    assert_eq!(seen(&pod, &node.network, "127.64.0.5:80"), address("127.64.0.1"), "the node");
    assert_eq!(seen(&pod, &one, "127.0.0.1:80"), address("127.0.0.1"), "its own localhost");
    assert_eq!(seen(&pod, &one, "127.64.0.5:80"), address("127.64.0.5"), "itself");
    assert!(dial(&two, "127.0.0.1:80").is_err(), "another's localhost");

    // As a guest does that says who it is.
    let names = one.enter(|| UdpSocket::bind("0.0.0.0:53")).expect("entered").expect("a socket");
    let asker = node.network.enter(|| UdpSocket::bind("127.64.0.9:0")).expect("entered").expect("a socket");
    names.set_read_timeout(Some(DEADLINE)).expect("a time");
    asker.set_read_timeout(Some(DEADLINE)).expect("a time");
    asker.send_to(b"?", "127.64.0.5:53").expect("sent");
    let (_, from) = names.recv_from(&mut [0; 9]).expect("a question");
    assert_eq!(from, asker.local_addr().expect("an address"));

    names.send_to(b"!", from).expect("sent");
    let (_, from) = asker.recv_from(&mut [0; 9]).expect("an answer");
    assert_eq!(from.to_string(), "127.64.0.5:53");
}

#[test]
fn addresses_may_be_of_any_range() {
    test_support::require_root!();
    let node = Node::new();
    let range = |text| Range::parse(text).expect("a range");
    let node = Node { range: range("10.244.0.0/24"), ..node };
    let taken = || own(node.range).and_then(|()| own(range("10.96.0.10/32")));
    node.network.enter(taken).expect("entered").expect("they are the node's");

    let (one, two) = (node.pod("10.244.0.5"), node.pod("10.244.0.6"));
    let guest = listen(&node.network, "10.244.0.9:80");
    let service = listen(&node.network, "10.96.0.10:53");
    let pod = listen(&one, "0.0.0.0:80");
    let address = |text: &str| Some(IpAddr::from(ip(text)));
    assert_eq!(seen(&guest, &one, "10.244.0.9:80"), address("10.244.0.5"));
    assert_eq!(seen(&pod, &two, "10.244.0.5:80"), address("10.244.0.6"));
    assert_eq!(seen(&pod, &node.network, "10.244.0.5:80"), address("10.244.0.1"));
    assert!(seen(&service, &one, "10.96.0.10:53").is_some());
}

#[test]
fn what_the_node_has_for_itself_on_loopback_no_pod_reaches() {
    test_support::require_root!();
    let node = Node::new();
    let pod = node.pod("127.64.0.5");
    let trusting = listen(&node.network, "127.0.0.1:99");

    // A container with the right to it can send whatever it likes.
    let tried = pod.enter(|| {
        let localhost = Range { first: Ipv4Addr::LOCALHOST, bits: 10 };
        link::ask(vec![link::remove_address(1, localhost), link::route(OWN, 254, 2, Some(ip("127.64.0.5")))])
    });
    tried.expect("entered").expect("a way to the node's own addresses");
    assert_eq!(seen(&trusting, &pod, "127.0.0.1:99"), None);

    // It is the rules that keep it out.
    node.network.enter(filter::remove).expect("entered").expect("removed");
    assert!(seen(&trusting, &pod, "127.0.0.1:99").is_some());
}

#[test]
fn who_says_it_is_another_is_not_heard() {
    test_support::require_root!();
    let node = Node::new();
    let (one, _two) = (node.pod("127.64.0.5"), node.pod("127.64.0.6"));
    let guest = node.network.enter(|| UdpSocket::bind("127.64.0.9:53")).expect("entered").expect("a socket");
    guest.set_read_timeout(Some(SILENCE)).expect("a time");

    let say = |from: &str| {
        let one_more = || link::ask(vec![link::address(2, Range::one(ip(from)), AddressScope::Universe)]);
        one.enter(one_more).expect("entered").expect("an address");
        let socket = one.enter(|| UdpSocket::bind((ip(from), 0))).expect("entered").expect("a socket");
        socket.send_to(b"!", "127.64.0.9:53").expect("sent");
        guest.recv_from(&mut [0; 9]).is_ok()
    };
    assert!(say("127.64.0.5"));
    assert!(!say("127.64.0.6"), "another pod");
    assert!(!say("127.64.0.9"), "a guest");
    assert!(!say("127.96.0.1"), "a Service");
}

#[test]
fn the_world_sees_the_node_and_answers() {
    test_support::require_root!();
    let node = Node::new();
    let pod = node.pod("127.64.0.5");
    let world = Namespace::new().expect("a namespace");
    let own = |address| Range { first: ip(address), bits: 24 };
    let made = || link::ask(vec![link::make("uplink", ip("192.0.2.1"), world.as_fd().as_raw_fd())]);
    node.network.enter(made).expect("entered").expect("an uplink");
    let addresses = || link::ask(vec![link::up(2), link::address(2, own("192.0.2.9"), AddressScope::Universe)]);
    world.enter(addresses).expect("entered").expect("an address");

    let addresses = || {
        let uplink = link::number("uplink")?;
        let address = link::address(uplink, own("192.0.2.1"), AddressScope::Universe);
        link::ask(vec![address, link::default_route(uplink, ip("192.0.2.1"))])
    };
    node.network.enter(addresses).expect("entered").expect("an address");
    let server = listen(&world, "192.0.2.9:80");
    assert_eq!(seen(&server, &pod, "192.0.2.9:80"), Some(ip("192.0.2.1").into()));

    let nodes_own = listen(&node.network, "192.0.2.1:80");
    assert_eq!(seen(&nodes_own, &pod, "192.0.2.1:80"), Some(ip("240.64.0.5").into()), "the node's other address");
}

#[test]
fn nothing_is_left_of_a_network_that_nobody_uses() {
    test_support::require_root!();
    let node = Node::new();
    let links = || node.read("/proc/thread-self/net/dev").matches(LINK_PREFIX).count();
    let pod = node.pod("127.64.0.5");
    let kept = node.pod("127.64.0.6");
    assert_eq!(links(), 2);

    // As after the end of all its processes and of this one.
    drop(pod);
    let begun = Instant::now();
    while links() > 1 {
        assert!(begun.elapsed() < DEADLINE, "the kernel takes the link away");
        std::thread::sleep(Duration::from_millis(5));
    }

    let guest = listen(&node.network, "127.64.0.5:80");
    assert!(seen(&guest, &kept, "127.64.0.5:80").is_some(), "the address is free for others");

    // As when the pod ends while somebody still has its network.
    node.unlink("127.64.0.6");
    assert_eq!(links(), 0);

    let had_rules = node.network.enter(filter::remove).expect("entered").expect("removed");
    assert!(!had_rules, "the last pod takes them along");
    node.unlink("127.64.0.6");
    let again = node.pod("127.64.0.6");
    assert!(dial(&again, "127.64.0.5:80").is_ok());
    assert!(dial(&kept, "127.64.0.5:80").is_err());
    assert!(node.network.enter(filter::remove).expect("entered").expect("removed"));
}

#[test]
fn connections_to_a_range_are_led_elsewhere_with_who_and_where_to() {
    test_support::require_root!();
    let node = Node::new();
    let pod = node.pod("127.64.0.5");
    let door = listen(&node.network, "127.0.0.1:0");
    let port = door.local_addr().expect("bound").port();
    let ranges = ["127.64.64.0/18", "127.64.128.0/18"].map(|text| Range::parse(text).expect("a range"));
    let made = || Redirect::new(&ranges, port);
    let redirect = node.network.enter(made).expect("entered").expect("led elsewhere");

    let seen = |from: &Namespace, to: &str| {
        let _connection = dial(from, to).ok()?;
        let (accepted, who) = door.accept().expect("a connection");
        let to = nix::sys::socket::getsockopt(&accepted, nix::sys::socket::sockopt::OriginalDst).expect("known");
        let to = (Ipv4Addr::from(u32::from_be(to.sin_addr.s_addr)), u16::from_be(to.sin_port));
        Some(format!("{} to {}:{}", who.ip(), to.0, to.1))
    };
    assert_eq!(seen(&pod, "127.64.64.9:80").as_deref(), Some("127.64.0.5 to 127.64.64.9:80"));
    assert_eq!(seen(&node.network, "127.64.128.1:8080").as_deref(), Some("127.0.0.1 to 127.64.128.1:8080"));
    assert_eq!(seen(&node.network, "127.64.0.9:80"), None, "an address of this node");

    drop(redirect);
    assert_eq!(seen(&pod, "127.64.64.9:80"), None, "nothing is left");
}
