//! Tests against the kernel, which has every feature. The absent ones here get the same errors as a module that is not installed.

use std::fs;

use netlink_packet_route::link::InfoKind;
use nftables::{Chain, Rule, Verdict};
use test_support::require_root;

use super::*;

/// `ENOENT`, as for an unknown expression.
static ABSENT_EXPRESSION: Feature = absent(
    "an expression",
    Probe::Nftables(|table| {
        table.set_chain("absent", Chain::regular([Rule::new().verdict(Verdict::Jump("nowhere".to_owned()))]));
    }),
);
static ABSENT_LINK: Feature = absent("a link", Probe::Syscalls(|| probes::link(InfoKind::Other("absent".to_owned()))));
static OUT_OF_MEMORY: Feature = absent("memory", Probe::Syscalls(|| Err(Errno::ENOMEM.into())));

const fn absent(name: &'static str, probe: Probe) -> Feature {
    Feature { name, options: &["CONFIG_A", "CONFIG_B"], modules: &[], purpose: Purpose::Datapath, probe }
}

#[test]
fn complete_kernel_passes_without_a_change_to_the_callers_namespace() {
    require_root!();
    unshare(CloneFlags::CLONE_NEWNET).expect("create a network namespace");
    let state = || {
        let rules = std::process::Command::new("ip").arg("rule").output().expect("run ip").stdout;
        let links = fs::read_to_string("/proc/thread-self/net/dev").expect("list links");
        (nftables::table_names().expect("list tables"), links, rules)
    };
    let before = state();

    check_all().expect("the kernel has every feature");
    assert_eq!(state(), before);
}

#[test]
fn only_absent_features_are_named() {
    require_root!();
    let features = [&[&ABSENT_EXPRESSION], FEATURES, &[&ABSENT_LINK]].concat();

    let error = check_features(features).expect_err("two features are absent");
    assert_eq!(error.to_string(), "the kernel lacks an expression (CONFIG_A, CONFIG_B), a link (CONFIG_A, CONFIG_B)");
}

#[test]
fn unrelated_failure_is_not_taken_for_a_missing_feature() {
    require_root!();
    let error = check_features(vec![&NFTABLES, &OUT_OF_MEMORY]).expect_err("a probe fails");
    assert!(matches!(error, FeatureError::Inconclusive { feature: "memory", .. }), "{error}");
}

#[test]
fn network_options_add_required_purposes() {
    let cidr = "10.32.0.0/12".parse::<ipnet::Ipv4Net>().expect("a CIDR").into();
    let mut network = ClusterNetwork { pods: cidr, services: cidr, backend: Backend::Auto };
    assert_eq!(Purpose::required(&network, false), [Purpose::Datapath, Purpose::PodLinks]);

    network.pods.ipv6 = "fd00::/48".parse().ok();
    network.backend = Backend::Tls;
    assert_eq!(Purpose::required(&network, true), [Purpose::Datapath, Purpose::DualStack, Purpose::TlsBackend]);
    assert!(Purpose::required(&network, false).contains(&Purpose::DualStackPodLinks));
}

#[test]
fn documentation_lists_every_feature() {
    let code = |names: &[&str]| names.iter().map(|name| format!("`{name}`")).collect::<Vec<_>>().join(", ");
    let row = |feature: &&Feature| {
        let purpose = feature.purpose.to_string().replace("--network-backend tls", "`--network-backend tls`");
        format!("| {} | {} | {} | {purpose} |\n", feature.name, code(feature.options), code(feature.modules))
    };
    let table = format!("|---|\n{}\n", FEATURES.iter().map(row).collect::<String>()).replace("|  |", "| |");

    let page = fs::read_to_string("../../../docs/networking/nodes.md").expect("read the page");
    assert!(page.contains(&table), "docs/networking/nodes.md needs these rows:\n{table}");
}
