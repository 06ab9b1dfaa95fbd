//! The TLS backend, with `n2` and `n3` on separate segments behind a masquerading router, and `n1` as their relay.

use std::{
    fs::File,
    io::Read,
    net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket},
};

use rustix::net::{AddressFamily, SocketType, eth, socket, sockopt};

use super::lab::{Connection, DUAL_STACK, Host, Kind, Lab, PORTS, Pod, PodSpec, Protocol, exchange_datagram};
use crate::poll::TIMEOUT;

const MARKER: &str = "marker-5d1c0a7e";
const END_OF_CAPTURE: &str = "end-of-capture-5d1c0a7e";
const N2_IP: &str = "192.168.30.2";

#[test]
fn pods_behind_nat_communicate_only_through_tls() {
    let Some(mut lab) = Lab::new(3) else { return };
    move_behind_nat(&lab);
    lab.start(&[&DUAL_STACK[..], &["--network-backend", "tls"]].concat());
    lab.kubectl(&["label", "node", "n1", "node-role.kubernetes.io/tunnel-relay="]);
    let pods = lab.start_pods(&[
        PodSpec::new("one", Kind::Linux, 0),
        PodSpec::new("two", Kind::Linux, 1),
        PodSpec::new("three", Kind::Linux, 2),
        PodSpec::new("wasm", Kind::Wasm, 2),
    ]);
    let (one, two, three) = (&pods[0], &pods[1], &pods[2]);

    check_reachability(&lab, &pods);
    check_encryption(&lab, one, two, three);
    check_bulk_transfer(two, three);
    check_foreign_source_is_dropped(&lab, one, two, three);
    check_api_server_reaches_kubelet_behind_nat(&lab);
    check_device_is_restored(&lab, one, two);
    check_agent_outage(&mut lab, two, three);
    check_deleted_node_is_disconnected(&lab, one, three);
}

/// Moves `n2` to a segment of its own, and lets `n2` and `n3` make only outgoing connections.
fn move_behind_nat(lab: &Lab) {
    lab.router.sh("ip link add segment30 up type bridge mcast_snooping 0
        ip address add 192.168.30.254/24 dev segment30
        ip address add fd00:30::254/64 dev segment30 nodad
        ip link set n2 master segment30
        nft 'add table inet nat
            add set inet nat private { type ifname; elements = { segment20, segment30 }; }
            add chain inet nat forward { type filter hook forward priority filter; }
            add chain inet nat postrouting { type nat hook postrouting priority srcnat; }
            add rule inet nat forward oifname @private ct state new drop
            add rule inet nat postrouting iifname @private masquerade'");
    lab.node(1).sh(&format!(
        "ip address flush dev eth0 scope global
        ip address add {N2_IP}/24 dev eth0
        ip address add fd00:30::2/64 dev eth0 nodad
        ip route replace default via 192.168.30.254
        ip route replace default via fd00:30::254"
    ));
}

fn check_reachability(lab: &Lab, pods: &[Pod]) {
    let ips = |pod: &Pod| [pod.ip, pod.ipv6.expect("a dual-stack Pod")];

    for source in pods {
        for target in pods.iter().filter(|target| target.spec.node != source.spec.node) {
            for (source_ip, target_ip) in ips(source).into_iter().zip(ips(target)) {
                for protocol in [Protocol::Tcp, Protocol::Udp] {
                    let reply = lab.reach(source, protocol, (target_ip, PORTS[0]).into());
                    assert_eq!((&reply.name, reply.source), (&target.spec.name, source_ip), "{protocol:?}");
                }
            }
        }
    }

    let reply = lab.reach(lab.node(1), Protocol::Tcp, pods[2].address());
    assert_eq!(reply.source, gateway_ip(lab, "n2"), "from a node");
}

fn check_encryption(lab: &Lab, one: &Pod, two: &Pod, three: &Pod) {
    let exchange = |source: &Pod, target: &Pod| {
        source.enter(|| {
            exchange_datagram(target.address(), MARKER.as_bytes(), TIMEOUT).expect("a UDP response");
            let mut connection = Connection::open(target.address()).expect("connect");
            connection.request(&format!("hello {MARKER}")).expect("a TCP response");
        });
    };

    let wire = capture(&lab.router, || {
        for (source, target) in [(one, two), (three, one), (two, three)] {
            exchange(source, target);
        }

        // The Pod's reply to a node IP must use the tunnel too.
        let socket = lab.node(2).enter(|| UdpSocket::bind((lab.node(2).ipv4, 0))).expect("bind a socket");
        socket.set_read_timeout(Some(TIMEOUT)).expect("valid timeout");
        socket.send_to(MARKER.as_bytes(), one.address()).expect("send a datagram");
        socket.recv(&mut [0; 100]).expect("a reply to the node IP");
    });
    assert!(!contains(&wire, MARKER), "the payload crossed the router in clear");

    let relay = capture(lab.node(0), || exchange(two, three));
    assert!(!contains(&relay, MARKER), "the relay saw the payload");
    let endpoint = capture(lab.node(0), || exchange(two, one));
    assert!(contains(&endpoint, MARKER), "a capture must find the payload on its destination node");
}

fn check_bulk_transfer(source: &Pod, target: &Pod) {
    source.enter(|| {
        let response =
            Connection::open(target.address()).and_then(|mut connection| connection.request("bytes 3000000"));
        assert_eq!(response.expect("a large response").len(), 3_000_000);
        exchange_datagram(target.address(), &[b'x'; 20_000], TIMEOUT).expect("a fragmented datagram");
    });
}

fn check_foreign_source_is_dropped(lab: &Lab, one: &Pod, two: &Pod, three: &Pod) {
    let seen = capture(lab.node(0), || {
        lab.node(2).sh(&format!("ip address add {}/32 dev lo", two.ip));
        send_marker(lab.node(2), two.ip, one.address());
        lab.node(2).sh(&format!("ip address del {}/32 dev lo", two.ip));
        // This follows the marker on the same connection.
        lab.reach(three, Protocol::Udp, one.address());
    });

    assert!(!contains(&seen, MARKER), "n1 accepted a packet from n3 with a source IP of n2");
}

fn check_api_server_reaches_kubelet_behind_nat(lab: &Lab) {
    assert_eq!(lab.kubectl(&["exec", "three", "--", "echo", "hello"]), "hello\n");
    assert_eq!(lab.kubectl(&["logs", "three"]), "");

    // The source IP shows that the Pod's kubelet made the connection, so a server needs no route to Pods.
    let proxied = lab.kubectl(&["get", "--raw", &format!("/api/v1/namespaces/default/pods/three:{}/proxy/", PORTS[0])]);
    assert!(proxied.starts_with(&format!("three {}", gateway_ip(lab, "n3"))), "{proxied}");
}

fn check_device_is_restored(lab: &Lab, one: &Pod, two: &Pod) {
    for damage in ["ip route flush dev coracle-tun", "ip link set coracle-tun down", "ip link delete coracle-tun"] {
        lab.node(1).sh(damage);

        lab.reach(two, Protocol::Udp, one.address());
        lab.reach(one, Protocol::Udp, (two.ipv6.expect("a dual-stack Pod"), PORTS[0]).into());
    }
}

/// An outage is reported, leaks nothing and breaks no connection. Meanwhile `n2` becomes reachable, so `n3` can dial it directly.
fn check_agent_outage(lab: &mut Lab, two: &Pod, three: &Pod) {
    let mut connection = two.enter(|| Connection::open(three.address())).expect("connect");
    connection.hello().expect("a response");
    let degraded = |lab: &Lab, field: &str| {
        lab.field("node/n2", &format!(".status.conditions[?(@.type==\"NetworkDegraded\")].{field}"))
    };

    lab.kill_node(2);
    let wire = capture(&lab.router, || send_marker(lab.node(2), Ipv4Addr::UNSPECIFIED.into(), two.address()));
    assert!(!contains(&wire, MARKER), "the payload left in clear while the agent was down");
    lab.poll(|| {
        send_marker(lab.node(1), Ipv4Addr::UNSPECIFIED.into(), three.address());
        let message = degraded(lab, "message");
        if message.contains("tunnel to node n3") { Ok(()) } else { Err(format!("n3 is not reported: {message}")) }
    });

    lab.router.sh("nft 'delete element inet nat private { segment30 }'");
    lab.start_node(2);
    lab.poll(|| lab.node(2).try_sh(&format!("ss -Htn state established dst {N2_IP}:10250 | grep .")));
    connection.hello().expect("the connection survives the restart");
    lab.poll(|| if degraded(lab, "status") == "True" { Err(degraded(lab, "message")) } else { Ok(()) });
}

fn check_deleted_node_is_disconnected(lab: &Lab, one: &Pod, three: &Pod) {
    lab.reach(three, Protocol::Udp, one.address());
    // Without the API, n3 neither notices the deletion nor registers again.
    lab.router.sh("nft insert rule inet nat forward iifname segment20 tcp dport 6443 drop");

    lab.kubectl(&["delete", "node", "n3"]);

    let kubelet = format!("{}:10250", lab.node(0).ipv4);
    lab.poll(|| lab.node(2).try_sh(&format!("! ss -Htn state established dst {kubelet} | grep . >&2")));
    let identity = lab.data(2).join("agent/identity");
    let response = lab.node(2).sh(&format!(
        "curl --silent --noproxy '*' --max-time 10 --http1.1 --cacert {0}/kubelet-ca.crt --cert {0}/kubelet-client.pem \
         --header 'connection: upgrade' --header 'upgrade: coracle-tunnel' https://{kubelet}/tunnel/packets",
        identity.display()
    ));
    assert_eq!(response, "node \"n3\" does not exist");
}

fn gateway_ip(lab: &Lab, node: &str) -> IpAddr {
    let block = lab.field(&format!("node/{node}"), ".spec.podCIDR");
    let network: Ipv4Addr = block.split('/').next().and_then(|ip| ip.parse().ok()).expect("an IPv4 CIDR");
    Ipv4Addr::from(network.to_bits() + 1).into()
}

fn send_marker(host: &Host, source: IpAddr, target: SocketAddr) {
    host.enter(|| UdpSocket::bind((source, 0))?.send_to(MARKER.as_bytes(), target)).expect("send a datagram");
}

/// Returns the packets on all links of `host` during `work`.
fn capture(host: &Host, work: impl FnOnce()) -> Vec<u8> {
    let socket = host.enter(|| socket(AddressFamily::PACKET, SocketType::RAW, Some(eth::ALL))).expect("open a socket");
    sockopt::set_socket_recv_buffer_size_force(&socket, 32 << 20).expect("enlarge the buffer");
    sockopt::set_socket_timeout(&socket, sockopt::Timeout::Recv, Some(TIMEOUT)).expect("valid timeout");

    work();
    host.enter(|| UdpSocket::bind("127.0.0.1:0")?.send_to(END_OF_CAPTURE.as_bytes(), "127.0.0.1:9")).expect("send");

    let (mut socket, mut packets, mut buffer) = (File::from(socket), Vec::new(), vec![0; 1 << 17]);
    loop {
        let length = socket.read(&mut buffer).expect("receive a packet");
        if contains(&buffer[..length], END_OF_CAPTURE) {
            return packets;
        }
        packets.extend(&buffer[..length]);
    }
}

fn contains(bytes: &[u8], text: &str) -> bool {
    bytes.windows(text.len()).any(|window| window == text.as_bytes())
}
