//! Reachability and source IPs between all kinds of clients and destinations.

use super::lab::{Kind, Lab, PodSpec, Protocol};

#[test]
fn pods_on_one_node_see_each_others_ips() {
    let Some(lab) = Lab::up(1, &[]) else { return };
    let pods = lab.start_pods(&[PodSpec::new("wasm", Kind::Wasm, 0), PodSpec::new("linux", Kind::Linux, 0)]);

    for (source, target) in [(&pods[0], &pods[1]), (&pods[1], &pods[0])] {
        for protocol in [Protocol::Tcp, Protocol::Udp, Protocol::Http("example")] {
            let reply = lab.reach(source, protocol, target.address());
            assert_eq!((&reply.name, reply.source), (&target.spec.name, source.ip), "{protocol:?}");
        }
    }
}
