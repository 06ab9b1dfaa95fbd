//! A Pod neither receives nor sends anything before its policies are in force.

use std::{
    collections::BTreeSet,
    fs,
    io::{Read, Write},
    iter,
    net::{IpAddr, Ipv4Addr, TcpListener, UdpSocket},
    path::Path,
    process::Stdio,
    thread,
    time::Duration,
};

use serde_json::json;

use super::{apply, create_namespace, deny_all, log_at_exit, one_off_pod, policy};
use crate::network::lab::{Kind, Lab, PORTS, PodSpec};

const NAMESPACE: &str = "new";
/// The number of IPs after the scanner's that are probed. IPs are allocated in order.
const SCANNED_IPS: u32 = 16;

pub fn wait_while_their_policies_cannot_be_applied(lab: &Lab) {
    // No other process can change an owned table, which exists until its owner exits.
    let mut nft = lab.node(0).command("nft");
    let mut owner = nft.arg("-i").stdin(Stdio::piped()).stdout(Stdio::null()).spawn().expect("run nft");
    writeln!(owner.stdin.as_ref().expect("a pipe"), "add table inet coracle-policy {{ flags owner; }}").expect("write");
    lab.poll(|| lab.node(0).try_sh("nft list table inet coracle-policy"));

    let spec = PodSpec::new("waiting", Kind::Wasm, 0);
    apply(lab, &[deny_all("default"), lab.pod_manifest(&spec)]);
    lab.poll(|| {
        let events = lab.kubectl(&["events", "--for=pod/waiting"]);
        assert!(!events.contains("Started"), "{events}");
        if events.contains("FailedNetworkPolicy") { Ok(()) } else { Err(events) }
    });
    lab.wait_for("condition=NetworkDegraded", "node/n1");
    assert_eq!(lab.field("pod/waiting", ".status.phase"), "Pending");

    owner.wait().expect("nft exits at the end of its input");
    lab.attach_pods(&[spec]);

    lab.kubectl(&["delete", "networkpolicy/deny-all", "pod/waiting"]);
    for node in [lab.node(0), lab.node(1)] {
        lab.poll(|| node.try_sh("test -z \"$(nft list tables | grep coracle-policy)\""));
    }
}

/// Creates a policy and then, without a pause, Pods that it isolates and Pods that it does not. The latter show that the test
/// notices traffic.
pub fn are_isolated_from_their_first_packet(lab: &Lab, manifests: &Path) {
    create_namespace(lab, NAMESPACE);
    let scanner = lab.start_pods(&[PodSpec::new("scanner", Kind::Linux, 1)]).remove(0);
    let IpAddr::V4(scanner_ip) = scanner.ip else { unreachable!("IPv4 is the primary family") };
    let scan = scanner.enter(|| UdpSocket::bind((scanner_ip, 0))).expect("bind");
    let (udp, tcp) = lab.client.enter(|| (UdpSocket::bind("0.0.0.0:9000"), TcpListener::bind("0.0.0.0:9000")));
    let (udp, tcp) = (udp.expect("bind"), tcp.expect("listen"));
    scan.set_nonblocking(true).and(udp.set_nonblocking(true)).and(tcp.set_nonblocking(true)).expect("set O_NONBLOCK");

    let isolate = json!({"podSelector": {"matchLabels": {"access": "closed"}}, "policyTypes": ["Ingress", "Egress"]});
    let mut objects = vec![policy(NAMESPACE, "isolate", isolate)];
    let spec = |role: &str, kind, access: &str| {
        PodSpec::new(&format!("{role}-{access}"), kind, 1).namespace(NAMESPACE).label("access", access)
    };
    let sink = lab.client.ipv4;
    for access in ["closed", "open"] {
        let script = format!("echo {access} | timeout 3 nc {sink} 9000");
        objects.push(one_off_pod(lab, &spec("wasm", Kind::Wasm, access), &["send-udp", &format!("{sink}:9000")], ""));
        objects.push(lab.pod_manifest(&spec("server", Kind::Wasm, access)));
        objects.push(one_off_pod(lab, &spec("linux", Kind::Linux, access), &[], &script));
    }

    let create_pods = || {
        apply(lab, &objects);
        for access in ["closed", "open"] {
            let manifest = lab.pod_manifest(&spec("static", Kind::Wasm, access));
            fs::write(manifests.join(format!("{access}.json")), manifest.to_string()).expect("write a manifest");
        }

        let servers = ["server-closed", "server-open", "static-closed-n2", "static-open-n2"];
        lab.attach_pods(&servers.map(|name| PodSpec::new(name, Kind::Wasm, 1).namespace(NAMESPACE)));
        for name in ["wasm-closed", "wasm-open", "linux-closed", "linux-open"] {
            log_at_exit(lab, NAMESPACE, name);
        }
    };
    let mut responders = BTreeSet::new();
    thread::scope(|scope| {
        let creating = scope.spawn(create_pods);
        while !creating.is_finished() {
            responders.extend(scan_once(&scan, scanner_ip));
            thread::sleep(Duration::from_millis(1));
        }
    });

    assert_eq!(responders, ["server-open".to_owned(), "static-open".to_owned()].into());
    let datagrams = iter::from_fn(|| udp.recv(&mut [0; 16]).ok()).count();
    assert_eq!(datagrams, 1, "only the Wasm Pod that is not isolated may send");
    let messages = iter::from_fn(|| {
        let mut message = [0; 4];
        tcp.accept().ok()?.0.read_exact(&mut message).expect("read a message");
        Some(message)
    });
    assert_eq!(messages.collect::<Vec<_>>(), [*b"open"], "only the Linux Pod that is not isolated may connect");
}

/// Sends a datagram to each IP that a new Pod may get, and returns the names of the Pods that responded to earlier ones.
fn scan_once(socket: &UdpSocket, own_ip: Ipv4Addr) -> Vec<String> {
    for offset in 1..=SCANNED_IPS {
        // The scan goes on if a buffer is full.
        let _ = socket.send_to(b"hello", (Ipv4Addr::from_bits(own_ip.to_bits() + offset), PORTS[0]));
    }

    let mut response = [0; 128];
    let names = iter::from_fn(|| {
        let length = socket.recv(&mut response).ok()?;
        String::from_utf8_lossy(&response[..length]).split(' ').next().map(str::to_owned)
    });
    names.collect()
}
