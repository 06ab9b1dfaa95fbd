use cluster_network::DualStack;
use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::*;
use crate::{snapshot::Link, tests::config};

const UPLINK: u32 = 2;
const VXLAN: u32 = 4;

fn cidr(text: &str) -> IpNet {
    text.parse().expect("a CIDR")
}

fn foreign_route(destination: &str) -> Route {
    Route { protocol: RouteProtocol::Boot, metric: 0, link: Some(UPLINK), ..route(cidr(destination)) }
}

/// A host at 192.0.2.1/24 whose links exist.
fn host() -> Snapshot {
    let link = |(index, name): (u32, &str)| Link {
        index,
        name: name.to_owned(),
        is_up: true,
        is_ethernet: true,
        ..Link::default()
    };
    Snapshot {
        links: [(UPLINK, "eth0"), (3, HOST_LINK), (VXLAN, VXLAN_LINK)].map(link).into(),
        addresses: vec![Address {
            link: UPLINK,
            cidr: cidr("192.0.2.1/24"),
            scope: AddressScope::Universe,
            stable: true,
        }],
        routes: vec![foreign_route("0.0.0.0/0"), foreign_route("192.0.2.0/24")],
        neighbours: Vec::new(),
    }
}

/// Applies changes as the kernel does, and asserts that it would accept them.
fn apply(host: &mut Snapshot, changes: &[Change]) {
    fn remove<T: PartialEq + std::fmt::Debug>(list: &mut Vec<T>, item: &T) {
        let position = list.iter().position(|other| other == item);
        list.remove(position.unwrap_or_else(|| panic!("{item:?} does not exist")));
    }

    for change in changes {
        match change {
            Change::Add(Entry::Address(address)) => host.addresses.push(*address),
            Change::Add(Entry::Neighbour(neighbour)) => host.neighbours.push(*neighbour),
            Change::Add(Entry::Route(route)) => {
                let is_local = |ip| host.addresses.iter().any(|address| address.cidr.addr() == ip);
                assert!(route.source.is_none_or(is_local), "the source of {route:?} is not local");
                host.routes.retain(|other| (other.destination, other.metric) != (route.destination, route.metric));
                host.routes.push(*route);
            }
            Change::Delete(Entry::Address(address)) => {
                remove(&mut host.addresses, address);
                host.routes.retain(|route| route.source != Some(address.cidr.addr()));
            }
            Change::Delete(Entry::Neighbour(neighbour)) => remove(&mut host.neighbours, neighbour),
            Change::Delete(Entry::Route(route)) => remove(&mut host.routes, route),
        }
    }
}

/// Follows the routes and neighbours to the host that receives a packet for `ip`, and returns whether it is encapsulated.
fn next_hop(host: &Snapshot, ip: IpAddr) -> Option<(IpAddr, bool)> {
    let matching = host.routes.iter().filter(|route| route.destination.contains(&ip));
    let route = matching.max_by_key(|route| (route.destination.prefix_len(), u32::MAX - route.metric))?;
    let gateway = route.gateway?;
    if route.link != Some(VXLAN) {
        return Some((gateway, false));
    }

    let mac = host.neighbours.iter().find(|neighbour| !neighbour.is_fdb && neighbour.ip == gateway)?.mac;
    Some((host.neighbours.iter().find(|neighbour| neighbour.is_fdb && neighbour.mac == mac)?.ip, true))
}

fn blocks_of(number: u8) -> Vec<IpNet> {
    vec![cidr(&format!("10.32.{number}.0/24")), cidr(&format!("fd00:32:0:{number}::/64"))]
}

fn random_topology(random: &mut StdRng) -> Topology {
    let mut topology = Topology::default();
    if random.random_bool(0.9) {
        topology.primary_blocks = blocks_of(random.random_range(0..2));
    }
    for number in 2..12 {
        if random.random_bool(0.6) {
            let ip = Ipv4Addr::new(192, 0, random.random_range(2..4), random.random_range(2..12));
            topology.peers.push(Peer { ip, blocks: blocks_of(number) });
        }
    }
    topology
}

#[test]
fn one_plan_converges_from_any_state() {
    for seed in 0..200 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut config = config();
        let mut host = host();
        config.network.pods = DualStack { ipv6: "fd00:32::/48".parse().ok(), ..config.network.pods };

        for _ in 0..8 {
            config.network.backend = if random.random_bool(0.8) { Backend::Auto } else { Backend::Vxlan };
            host.routes.retain(|route| route.protocol != PROTOCOL || random.random_bool(0.8));
            host.neighbours.retain(|_| random.random_bool(0.8));
            let topology = random_topology(&mut random);

            let planned = changes(&config, Some(&topology), &host);
            apply(&mut host, &planned);

            assert_eq!(changes(&config, Some(&topology), &host), [], "seed {seed}: not converged");
            assert_eq!(changes(&config, None, &host), [], "seed {seed}: a restart changes the host");
            assert_eq!(host.routes[..2], self::host().routes, "seed {seed}: foreign routes changed");
            for block in (0..12).flat_map(blocks_of) {
                let expected = topology.peers.iter().find(|peer| peer.blocks.contains(&block)).map(|peer| {
                    let is_direct =
                        config.network.backend == Backend::Auto && peer.ip.octets()[2] == 2 && block.addr().is_ipv4();
                    (peer.ip.into(), !is_direct)
                });
                assert_eq!(next_hop(&host, block.broadcast()), expected, "seed {seed}: {block}");
            }
        }
    }
}

fn converged(config: &Config, mut host: Snapshot) -> Snapshot {
    let peer = Peer { ip: Ipv4Addr::new(192, 0, 2, 2), blocks: vec![cidr("10.32.2.0/24")] };
    let topology = Topology { primary_blocks: vec![cidr("10.32.1.0/24")], peers: vec![peer], problems: Vec::new() };
    let planned = changes(config, Some(&topology), &host);
    apply(&mut host, &planned);
    host
}

fn own_routes(host: &Snapshot) -> Vec<String> {
    host.routes.iter().filter(|route| route.protocol == PROTOCOL).map(|route| route.destination.to_string()).collect()
}

#[test]
fn peer_on_a_wireguard_subnet_uses_vxlan() {
    let mut host = host();
    host.links[0].is_ethernet = false;

    let hop = next_hop(&converged(&config(), host), [10, 32, 2, 9].into());

    assert_eq!(hop, Some(([192, 0, 2, 2].into(), true)));
}

#[test]
fn routes_of_cni_plugins_take_the_place_of_peer_routes() {
    let config = Config { has_external_cni: true, ..config() };
    let mut host = converged(&config, host());
    assert_eq!(own_routes(&host), ["10.32.2.0/24", "10.96.0.0/16"]);

    host.routes.push(foreign_route("10.32.0.0/12"));

    assert_eq!(overlaps(&config, &host), []);
    assert_eq!(own_routes(&converged(&config, host)), ["10.96.0.0/16"]);
}

#[test]
fn overlapped_host_network_is_reported_and_stays_reachable() {
    let mut host = host();
    host.routes.push(foreign_route("10.0.0.0/8"));

    let host = converged(&config(), host);

    assert_eq!(own_routes(&host), ["10.32.2.0/24"]);
    let problems = overlaps(&config(), &host);
    assert!(
        problems[0].message.starts_with("the Pod CIDR 10.32.0.0/12 overlaps the host's route to 10.0.0.0/8 on eth0")
    );
    assert!(problems[1].message.ends_with("--service-cidr"));
}

#[test]
fn route_of_a_pod_that_starts_during_the_snapshot_is_no_overlap() {
    let mut host = host();
    host.routes.push(Route { link: Some(99), ..foreign_route("10.32.1.7/32") });

    assert_eq!(overlaps(&config(), &host), []);
}

fn with_added_service_cidrs(cidrs: Option<&[&str]>) -> Config {
    let cidrs = cidrs.map(|cidrs| cidrs.iter().copied().map(cidr).collect());
    Config { added_service_cidrs: tokio::sync::watch::channel(cidrs).1, ..config() }
}

#[test]
fn added_service_cidr_is_routed_until_a_list_lacks_it() {
    let is_routed = |host: &Snapshot| host.routes.iter().any(|route| route.destination == cidr("203.0.113.0/24"));

    let host = converged(&with_added_service_cidrs(Some(&["203.0.113.0/24"])), host());
    assert!(is_routed(&host));

    let host = converged(&with_added_service_cidrs(None), host);
    assert!(is_routed(&host));
    assert!(!is_routed(&converged(&with_added_service_cidrs(Some(&[])), host)));
}

#[test]
fn added_service_cidr_that_overlaps_a_host_route_is_reported_and_not_routed() {
    let added = with_added_service_cidrs(Some(&["192.0.0.0/16"]));

    assert_eq!(own_routes(&converged(&added, host())), own_routes(&converged(&config(), host())));
    assert!(overlaps(&added, &host())[0].message.ends_with("replace its ServiceCIDR"));
}
