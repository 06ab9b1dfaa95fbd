use std::fs;

use super::{record::Record, *};

/// A host with fixed properties.
#[derive(Default)]
pub struct TestHost {
    pub is_root: bool,
    pub lacks_nftables: bool,
    pub lacks_ipv6: bool,
    pub routes: Vec<&'static str>,
    pub api_ip: Option<IpAddr>,
}

impl HostNetwork for TestHost {
    fn default_datapath(&self) -> Datapath {
        if self.is_root { Datapath::Kernel } else { Datapath::Userspace }
    }

    fn check_kernel_datapath(&self) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        match (self.is_root, self.lacks_nftables) {
            (false, _) => Err("not root".into()),
            (true, true) => Err("no nftables".into()),
            (true, false) => Ok(()),
        }
    }

    fn check_network(
        &self,
        network: &ClusterNetwork,
        _current: Option<&ClusterNetwork>,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        self.check_kernel_datapath()?;
        if self.lacks_ipv6 && network.pods.ipv6.is_some() { Err("no IPv6".into()) } else { Ok(()) }
    }

    fn routes(&self) -> io::Result<Vec<IpNet>> {
        Ok(self.routes.iter().map(|route| route.parse().unwrap()).collect())
    }

    fn uses_cni_plugins(&self) -> bool {
        false
    }

    fn api_ip(&self) -> Option<IpAddr> {
        self.api_ip
    }

    fn discovery_subnets(&self) -> Vec<ipnet::Ipv4Net> {
        Vec::new()
    }
}

pub fn root(routes: &[&'static str]) -> TestHost {
    TestHost { is_root: true, routes: routes.to_vec(), ..TestHost::default() }
}

/// Parses space-separated `name=value` pairs.
pub fn options(text: &str) -> NetworkOptions {
    let mut options = NetworkOptions::default();
    for (name, value) in text.split_whitespace().map(|pair| pair.split_once('=').unwrap()) {
        match name {
            "datapath" => {
                options.datapath = Some(if value == "kernel" { Datapath::Kernel } else { Datapath::Userspace })
            }
            "backend" => options.backend = Some(value.parse().unwrap()),
            "pods" => options.pods = Some(parse_cluster_cidr(value).unwrap()),
            "services" => options.services = Some(parse_service_cidr(value).unwrap()),
            _ => options.domain = Some(value.to_owned()),
        }
    }
    options
}

fn summary(network: &Network) -> String {
    format!("{} /{} {}", network.cluster.pods, network.node_mask, network.cluster.services)
}

const DUAL_STACK: &str = "pods=10.32.0.0/12,fd00:32::/48 services=10.96.0.0/16,fd00:96::/112";

#[test]
fn new_cluster_gets_the_defaults_of_its_datapath() {
    let userspace = "127.64.0.0/12 /18 127.96.0.0/16";
    let kernel = "10.32.0.0/12 /24 10.96.0.0/16";
    for (host, given, expected) in [
        (TestHost::default(), "", userspace),
        (root(&[]), "datapath=userspace", userspace),
        (root(&[]), "pods=127.70.0.0/16", "127.70.0.0/16 /18 127.96.0.0/16"),
        (root(&["127.0.0.0/8", "192.168.1.0/24"]), "", kernel),
        (root(&["0.0.0.0/1", "128.0.0.0/1"]), "", kernel),
        (root(&[]), "services=10.43.0.0/16", "10.48.0.0/12 /24 10.43.0.0/16"),
        (root(&[]), "pods=10.96.0.0/12", "10.96.0.0/12 /24 10.32.0.0/16"),
        (root(&["10.40.3.0/24"]), "", "10.48.0.0/12 /24 10.96.0.0/16"),
        (root(&["10.0.0.0/8"]), "", "100.64.0.0/12 /24 172.24.0.0/16"),
        (root(&["10.0.0.0/8", "100.64.0.0/10"]), "", "172.28.0.0/14 /24 172.24.0.0/16"),
        (root(&[]), DUAL_STACK, "10.32.0.0/12,fd00:32::/48 /24 10.96.0.0/16,fd00:96::/112"),
    ] {
        assert_eq!(summary(&options(given).choose(&host).unwrap()), expected, "{given} {:?}", host.routes);
    }
}

#[test]
fn conflicting_options_are_rejected() {
    let no_nftables = TestHost { lacks_nftables: true, ..root(&[]) };
    for (host, given, expected) in [
        (TestHost::default(), "datapath=kernel", "kernel datapath: not root"),
        (TestHost::default(), "pods=10.32.0.0/12", "kernel datapath: not root"),
        (TestHost { lacks_ipv6: true, ..root(&[]) }, DUAL_STACK, "kernel datapath: no IPv6"),
        (no_nftables, "datapath=kernel", "kernel datapath: no nftables; fix that, or use --datapath userspace"),
        (root(&[]), "datapath=kernel pods=127.64.0.0/12", "outside 127.0.0.0/8"),
        (root(&[]), "datapath=userspace pods=10.32.0.0/12 services=10.96.0.0/16", "within 127.64.0.0/10"),
        (root(&[]), "datapath=userspace backend=vxlan", "requires the kernel datapath"),
        (root(&[]), "pods=10.0.0.0/8 services=10.96.0.0/16", "10.0.0.0/8 overlaps --service-cidr 10.96.0.0/16"),
        (root(&[]), "pods=127.64.0.0/10", "127.64.0.0/10 overlaps --service-cidr 127.96.0.0/16"),
        (root(&[]), "pods=10.32.0.0/12,fd00::/48 services=10.96.0.0/16,fd00::/112", "fd00::/48 overlaps"),
        (root(&[]), "pods=10.32.0.0/12,fd00::/48", "in both"),
        (root(&[]), "pods=127.64.0.0/12,fd00::/48 services=127.96.0.0/16,fd01::/112", "require the kernel datapath"),
        (
            root(&["10.33.0.0/24"]),
            "pods=10.32.0.0/12",
            "--cluster-cidr 10.32.0.0/12 overlaps this host's route to 10.33",
        ),
        (root(&["fd00:96::/64"]), DUAL_STACK, "--service-cidr fd00:96::/112 overlaps this host's route"),
        (root(&["10.0.0.0/8", "100.64.0.0/10", "172.16.0.0/12", "198.18.0.0/15"]), "", "failed to find a private CIDR"),
    ] {
        let error = options(given).choose(&host).expect_err(given).to_string();
        assert!(error.contains(expected), "{given}: {error}");
    }
}

#[test]
fn invalid_cidrs_are_rejected() {
    for (cidr, expected) in [
        ("", "expected a value like"),
        ("10.96.0.0", "expected a value like"),
        ("fd00::/48", "IPv4 first"),
        ("fd00::/48,10.0.0.0/8", "IPv4 first"),
        ("10.0.0.0/16,10.1.0.0/16", "IPv4 first"),
        ("10.0.0.0/29", "too small"),
        ("10.0.0.0/16,fd00::/125", "too small"),
        ("127.0.0.0/8", "127.64.0.0/10"),
        ("127.140.0.0/16", "127.64.0.0/10"),
        ("0.0.0.0/0", "reserved"),
        ("169.254.0.0/17", "reserved"),
        ("10.0.0.0/16,fe80::/64", "reserved"),
    ] {
        for parse in [parse_cluster_cidr, parse_service_cidr] {
            let error = parse(cidr).expect_err(cidr).to_string();
            assert!(error.contains(expected), "{cidr}: {error}");
        }
    }

    assert!(parse_cluster_cidr("10.0.0.0/24").is_ok() && parse_cluster_cidr("127.64.0.0/19").is_err());
    assert!(parse_cluster_cidr("10.0.0.0/16,fd00::/65").is_err());
}

#[test]
fn existing_configuration_is_adopted_unless_an_option_contradicts_it() {
    let network = options("backend=tls domain=edge.example").choose(&root(&["10.32.0.0/24"])).unwrap();
    for given in ["", "datapath=kernel backend=tls", "pods=10.48.0.0/12 domain=edge.example"] {
        assert_eq!(options(given).adopt(network.clone()).unwrap(), network);
    }

    for given in ["datapath=userspace", "backend=auto", "pods=10.32.0.0/12", "services=10.97.0.0/16", "domain=x"] {
        let error = options(given).adopt(network.clone()).expect_err(given).to_string();
        assert!(error.contains("--cluster-cidr 10.48.0.0/12") && error.contains("--network-backend tls"), "{error}");
    }
}

#[test]
fn record_of_earlier_releases_is_read_and_written_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let text = "{\n  \"clusterCidr\": \"127.64.0.0/12\",\n  \"nodeMask\": 18,\n  \"serviceCidr\": \"127.96.0.0/16\",\n  \
        \"domain\": \"cluster.local\"\n}";
    fs::write(dir.path().join(record::FILE), text).unwrap();

    let record = Record::read(dir.path()).unwrap();
    record.write(dir.path()).unwrap();

    assert_eq!(record, options("").legacy().unwrap().into());
    assert_eq!(fs::read_to_string(dir.path().join(record::FILE)).unwrap(), text);
}

#[test]
fn record_of_a_pending_dual_stack_migration_is_read() {
    let dir = tempfile::tempdir().unwrap();
    let text = r#"{"clusterCidr": "10.32.0.0/12,fd00:32::/48", "nodeMask": 24, "serviceCidr": "10.96.0.0/16,fd00:96::/112",
        "domain": "cluster.local", "backend": "tls", "migratingFrom":
        {"clusterCidr": "127.64.0.0/12", "nodeMask": 18, "serviceCidr": "127.96.0.0/16", "domain": "cluster.local"}}"#;
    fs::write(dir.path().join(record::FILE), text).unwrap();

    let record = Record::read(dir.path()).unwrap();

    assert_eq!(record.network, options(&format!("{DUAL_STACK} backend=tls")).choose(&root(&[])).unwrap());
    assert_eq!(record.migrating_from, options("").legacy().ok());
    assert_eq!(record.network.first_blocks().unwrap().to_string(), "10.32.0.0/24,fd00:32::/64");
}

#[test]
fn cluster_info_round_trips_and_keeps_single_cidrs_for_older_agents() {
    let network = options(&format!("{DUAL_STACK} backend=vxlan")).choose(&root(&[])).unwrap();

    let data = cluster_info::data(&network, &[]);

    assert_eq!(cluster_info::network(&data), Some(network));
    let older_keys = ["clusterCIDR", "serviceCIDR", "clusterDNS"].map(|key| data[key].as_str());
    assert_eq!(older_keys, ["10.32.0.0/12", "10.96.0.0/16", "10.96.0.10"]);
}

#[test]
fn migration_changes_only_what_the_options_name() {
    let userspace = options("domain=edge.example").legacy().unwrap();
    let host = root(&[]);

    let kernel = options("").change(&userspace, &host).unwrap();
    assert_eq!((summary(&kernel).as_str(), kernel.domain.as_str()), ("10.32.0.0/12 /24 10.96.0.0/16", "edge.example"));
    assert_eq!(options("").change(&kernel, &root(&["10.32.0.0/24"])).unwrap(), kernel);
    assert_eq!(options("datapath=userspace").change(&kernel, &host).unwrap(), userspace);
    assert_eq!(options("domain=x").change(&userspace, &host).unwrap().cluster, userspace.cluster);

    let tls = options("backend=tls").change(&kernel, &host).unwrap();
    assert_eq!(tls.cluster, ClusterNetwork { backend: Backend::Tls, ..kernel.cluster });

    let dual_stack = options(DUAL_STACK).change(&kernel, &host).unwrap();
    let error = options("datapath=userspace").change(&dual_stack, &host).unwrap_err();
    assert!(error.to_string().contains("cannot drop IPv6"), "{error}");
}

#[test]
fn node_follows_only_a_migration_that_its_host_supports() {
    let userspace = options("").choose(&TestHost::default()).unwrap().cluster;
    let kernel = options("").choose(&root(&[])).unwrap().cluster;
    let no_nftables = TestHost { lacks_nftables: true, ..root(&[]) };
    let no_ipv6 = TestHost { lacks_ipv6: true, ..root(&[]) };

    for (host, current, given, is_accepted) in [
        (&no_nftables, Some(&userspace), "", false),
        (&no_nftables, None, "pods=10.32.0.0/12", false),
        (&no_nftables, Some(&userspace), "domain=x", true),
        (&no_nftables, Some(&kernel), "pods=127.64.0.0/12", true),
        (&no_ipv6, Some(&kernel), "backend=tls", true),
        (&no_ipv6, Some(&kernel), DUAL_STACK, false),
    ] {
        assert_eq!(options(given).check_node(current, host).is_ok(), is_accepted, "{given} from {current:?}");
    }
}
