//! Traffic between three nodes: two on one segment, and one behind a router.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket},
    process::Command,
    time::Duration,
};

use super::{
    lab::{Connection, DUAL_STACK, Lab, PORTS, Protocol, exchange_datagram},
    matrix::Matrix,
};
use crate::poll::TIMEOUT;

/// One cluster serves all steps, because starting it takes most of the time.
#[test]
fn traffic_crosses_nodes_and_survives_disruptions() {
    let Some(mut lab) = Lab::up(3, &DUAL_STACK) else { return };
    let matrix = Matrix::deploy(&lab);

    matrix.check_from_inside(&lab);
    matrix.check_from_outside(&lab);
    only_the_remote_segment_uses_vxlan(&lab, &matrix);
    large_packets_cross_vxlan_unfragmented(&lab, &matrix);
    vxlan_is_accepted_only_from_nodes(&lab, &matrix);
    connections_survive_agent_restarts(&mut lab, &matrix);
    traffic_resumes_after_a_flush_and_passes_drop_policies(&lab, &matrix);
    deleted_node_loses_its_routes(&mut lab, &matrix);
}

fn only_the_remote_segment_uses_vxlan(lab: &Lab, matrix: &Matrix) {
    for (pod, link) in [("linux2", "dev eth0"), ("linux3", "dev coracle-vxlan"), ("wasm3", "dev coracle-vxlan")] {
        let ip = matrix.pod(pod).ip.to_string();
        let route = lab.node(0).sh(&format!("ip route get {ip}"));
        assert!(route.contains(link), "{route}");

        let ping =
            matrix.pod("linux1").enter(|| Command::new("/bin/busybox").args(["ping", "-c1", "-W10", &ip]).output());
        assert!(ping.as_ref().is_ok_and(|ping| ping.status.success()), "{ping:?}");
    }
}

fn large_packets_cross_vxlan_unfragmented(lab: &Lab, matrix: &Matrix) {
    const BYTES: usize = 2 << 20;
    lab.router.sh("nft 'table ip mtu { chain forward { type filter hook forward priority 0
        udp dport 4789 ip frag-off & 0x2000 != 0 drop; }; }'");

    let transfer = |target: SocketAddr| {
        let mut connection = Connection::open(target).expect("connect");
        connection.request(&format!("hello {}", "x".repeat(BYTES))).expect("upload");
        assert_eq!(connection.request(&format!("bytes {BYTES}")).expect("download").len(), BYTES, "{target}");
        // The first length fills a Pod's IPv4 MTU. Path MTU discovery may cost one of the larger datagrams.
        for length in [1450 - 28, 1500 - 28, 8000] {
            let exchange = || exchange_datagram(target, &vec![b'x'; length], Duration::from_secs(1));
            lab.poll(|| exchange().map_err(|error| format!("{length} bytes to {target}: {error}")));
        }
    };
    for name in ["wasm3", "linux3"] {
        let pod = matrix.pod(name);
        for target in [pod.address(), (pod.ipv6.expect("IPv6 address"), PORTS[0]).into(), matrix.cluster_address(name)]
        {
            matrix.pod("linux1").enter(|| transfer(target));
            lab.node(1).enter(|| transfer(target));
        }
    }

    // The client's MTU is larger than that of the path.
    lab.client.enter(|| transfer((lab.node(0).ipv4, matrix.cluster_address("linux3").port()).into()));
    lab.router.sh("nft delete table ip mtu");
}

fn vxlan_is_accepted_only_from_nodes(lab: &Lab, matrix: &Matrix) {
    let (claimed, target, node) = (matrix.pod("wasm1"), matrix.pod("linux3"), lab.node(2).ipv4);
    let receiver = target.enter(|| UdpSocket::bind((target.ip, 7000))).expect("bind port");
    receiver.set_read_timeout(Some(TIMEOUT)).expect("set timeout");
    let send = |payload: &str| {
        let packet = vxlan_packet(node, claimed.ip, (target.ip, 7000).into(), payload);
        UdpSocket::bind("0.0.0.0:0").and_then(|socket| socket.send_to(&packet, (node, 4789))).expect("send datagram");
    };

    lab.client.enter(|| send("client"));
    matrix.pod("linux1").enter(|| send("Pod on another node"));
    target.enter(|| send("Pod on the same node"));
    lab.node(0).enter(|| send("node"));

    let mut payload = [0; 64];
    let length = receiver.recv(&mut payload).expect("receive the node's datagram");
    assert_eq!(String::from_utf8_lossy(&payload[..length]), "node");
}

/// Encapsulates a UDP datagram for `node`.
fn vxlan_packet(node: Ipv4Addr, source: IpAddr, target: SocketAddr, payload: &str) -> Vec<u8> {
    let (IpAddr::V4(source), IpAddr::V4(destination)) = (source, target.ip()) else { panic!("not IPv4") };
    let length = 8 + payload.len() as u16;
    let udp = [target.port(), target.port(), length, 0].map(u16::to_be_bytes).concat();

    let mut ip = [
        [0x4500, 20 + length, 0, 0, 0x4011, 0].map(u16::to_be_bytes).concat(),
        [source.octets(), destination.octets()].concat(),
    ]
    .concat();
    let sum: u32 = ip.chunks(2).map(|word| u32::from(u16::from_be_bytes([word[0], word[1]]))).sum();
    ip[10..12].copy_from_slice(&(!((sum % 0xffff) as u16)).to_be_bytes());

    let vxlan = [8, 0, 0, 0, 0, 0xc0, 0xac, 0];
    let ethernet = [&[0x02, 0xc0][..], &node.octets(), &[2, 0, 0, 0, 0, 1], &[8, 0]].concat();
    [&vxlan[..], &ethernet, &ip, &udp, payload.as_bytes()].concat()
}

fn connections_survive_agent_restarts(lab: &mut Lab, matrix: &Matrix) {
    let open = |target: SocketAddr| Connection::open(target).expect("connect");
    let mut connections = Vec::new();
    for name in ["wasm2", "linux2", "wasm3", "linux3"] {
        let service = matrix.cluster_address(name);
        for client in ["linux1", "linux2", "linux3"] {
            connections.extend(matrix.pod(client).enter(|| [open(matrix.pod(name).address()), open(service)]));
        }
        connections.push(lab.client.enter(|| open((lab.node(1).ipv4, service.port()).into())));
    }
    let mut check = |lab: &Lab| {
        for (index, connection) in connections.iter_mut().enumerate() {
            connection.hello().unwrap_or_else(|error| panic!("connection {index}: {error}{}", lab.last_logs()));
        }
    };
    let links = |lab: &Lab| [1, 2].map(|node| lab.node(node).sh("ip -o link | cut -d: -f1,2"));
    let links_before = links(lab);
    check(lab);

    lab.kill_node(1);
    lab.stop_node(2);
    check(lab);
    lab.reach(matrix.pod("wasm2"), Protocol::Tcp, matrix.cluster_address("linux3"));

    lab.start_node(1);
    lab.start_node(2);
    check(lab);
    matrix.check_from_outside(lab);
    check(lab);
    assert_eq!(links(lab), links_before, "links must be adopted");
}

fn traffic_resumes_after_a_flush_and_passes_drop_policies(lab: &Lab, matrix: &Matrix) {
    for (node, mode) in [(1, "nft"), (2, "legacy")] {
        lab.node(node).sh(&format!(
            "nft flush ruleset
            for iptables in iptables-{mode} ip6tables-{mode}; do
                $iptables -A INPUT -i lo -j ACCEPT
                $iptables -A INPUT -i eth0 -m conntrack --ctstate ESTABLISHED -j ACCEPT
                $iptables -A INPUT -i eth0 -p ipv6-icmp -j ACCEPT
                $iptables -A INPUT -p tcp --dport 80 -j ACCEPT
                $iptables -P INPUT DROP
                $iptables -P FORWARD DROP
            done"
        ));
    }

    let _outside = lab.client.serve(7000);
    for pod in &matrix.pods {
        let reply = lab.reach(pod, Protocol::Tcp, (lab.client.ipv4, 7000).into());
        assert_eq!(reply.source, lab.node(pod.spec.node).ipv4, "{} must be masqueraded", pod.spec.name);
    }
    matrix.check_from_inside(lab);
    matrix.check_from_outside(lab);

    for pod in ["linux2", "linux3"] {
        let lookup = || {
            Command::new("/bin/busybox")
                .args(["nslookup", "-type=a", "wasm1.default.svc.cluster.local", "10.96.0.10"])
                .output()
        };
        let output = matrix.pod(pod).enter(lookup).expect("run nslookup");
        let address = matrix.cluster_address("wasm1").ip().to_string();
        assert!(String::from_utf8_lossy(&output.stdout).contains(&address), "{output:?}");
    }
}

fn deleted_node_loses_its_routes(lab: &mut Lab, matrix: &Matrix) {
    lab.kill_node(2);
    lab.kubectl(&["delete", "node", "n3"]);

    let (node_ip, pod_ip) = (lab.node(2).ipv4.to_string(), matrix.pod("linux3").ip);
    lab.poll(|| {
        let state = lab
            .node(0)
            .sh("ip route; ip neighbour show dev coracle-vxlan; bridge fdb; nft list set inet coracle-node peers");
        if state.contains(&node_ip) { Err(state) } else { Ok(()) }
    });
    assert!(
        lab.node(0).try_sh(&format!("ip route get {pod_ip}")).is_err(),
        "Pod IPs must not follow the default route"
    );
}
