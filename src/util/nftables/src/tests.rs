//! Tests against the kernel. Each runs in a network namespace of its own, and reads the ruleset back with `nft`.

use std::{
    net::{IpAddr, SocketAddr, TcpListener, TcpStream},
    process::Command,
    time::Duration,
};

use nix::sched::{CloneFlags, unshare};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use test_support::require_root;

use super::*;

const V4: Family = Family::Ipv4;
const SOURCE: [Field; 1] = [Field::Saddr(V4)];
const TIMEOUT: Duration = Duration::from_secs(30);

/// Moves the test's thread, and the processes that it starts, to a new network namespace.
pub fn enter_new_namespace() {
    unshare(CloneFlags::CLONE_NEWNET).expect("create a network namespace");
    run("ip", "link set lo up");
}

pub fn run(program: &str, arguments: &str) -> String {
    let output = Command::new(program).args(arguments.split(' ')).output().expect("run the program");
    assert!(output.status.success(), "{program} {arguments}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("UTF-8 output")
}

/// The words of a table's listing, sorted, because the order of chains and elements depends on their history.
fn sorted_listing(table: &str) -> Vec<String> {
    let listing = run("nft", &format!("list table inet {table}"));
    let body = listing.split_once('\n').expect("a header line").1;
    let mut words: Vec<_> =
        body.split([' ', '\t', '\n', ',']).filter(|word| !word.is_empty()).map(String::from).collect();
    words.sort();
    words
}

fn ip(number: u32) -> IpAddr {
    IpAddr::from((0x0a00_0000 + number).to_be_bytes())
}

fn blocklist(name: &str, size: u32) -> Table {
    let mut table = Table::new(name);
    table.define_set("blocked", SetSpec::set(&SOURCE));
    table.replace_elements("blocked", (0..size).map(|number| (ip(number).into(), Data::None)));
    let rule = Rule::new().in_set(&SOURCE, "blocked").verdict(Verdict::Drop);
    table.set_chain("input", Chain::filter(Hook::Input, priority::FILTER, [rule]));
    table
}

#[tokio::test]
async fn nft_lists_rules_as_they_were_built() {
    require_root!();
    enter_new_namespace();
    let cidr = |text: &str| text.parse().expect("a CIDR");
    let rules = [
        (Rule::new().in_cidr(Field::Saddr, cidr("10.32.0.0/12")), "ip saddr 10.32.0.0/12"),
        (Rule::new().not_in_cidr(Field::Daddr, cidr("fd00::/56")), "ip6 daddr != fd00::/56"),
        (Rule::new().equal(Field::Protocol, Protocol::Udp).in_port_range(Field::Dport, 5..=9), "udp dport 5-9"),
        (
            Rule::new().has_prefix(Field::Iifname, "veth").fails_reverse_path(),
            "iifname \"veth*\" fib saddr . iif oif 0",
        ),
        (Rule::new().equal(Field::VxlanId, Value::vxlan_id(0x0102)), "@th,96,24 0x102"),
        (Rule::new().is_neighbor_discovery(), "icmpv6 type 135-136"),
        (Rule::new().not_equal(Field::Iifname, Value::link_name("lo")), "iifname != \"lo\""),
        (
            Rule::new().has_any_bit(Field::CtState, ct_state::ESTABLISHED | ct_state::RELATED),
            "ct state established,related",
        ),
        (Rule::new().equal(Field::DaddrType, Value::integer(address_type::LOCAL)), "fib daddr type local"),
        (Rule::new().equal(Field::OriginalDaddr(V4), ip(1)), "ct original ip daddr 10.0.0.1"),
        (Rule::new().set_mark_bits(0x4000), "meta mark set meta mark | 0x00004000"),
        (Rule::new().not_in_set(&[Field::Iifname], "links"), "iifname != @links"),
        (Rule::new().update("recent", &SOURCE, &[Field::Daddr(V4)]), "update @recent { ip saddr : ip daddr }"),
        (Rule::new().reject_with_tcp_reset(), "reject with tcp reset"),
        (Rule::new().equal(Field::Protocol, Protocol::Udp).tproxy((ip(1), 53).into()), "tproxy ip to 10.0.0.1:53"),
    ];

    let mut table = Table::new("test");
    table.define_set("links", SetSpec::set(&[Field::Iifname]));
    table.insert("links", Key::new([Value::link_name("eth0")]), Data::None);
    table.define_set("recent", SetSpec::map(&SOURCE, &SOURCE).dynamic(TIMEOUT, 100));
    table.set_chain(
        "all",
        Chain::filter(Hook::Prerouting, priority::FILTER, rules.iter().map(|(rule, _)| rule.clone())),
    );
    table.commit().await.expect("commit");

    let listing = run("nft", "list ruleset");
    for expected in rules.iter().map(|(_, text)| *text).chain(["elements = { \"eth0\" }"]) {
        assert!(listing.contains(expected), "{expected} is not in {listing}");
    }
    assert_eq!(table_names().expect("list tables"), ["test"]);
}

#[tokio::test]
async fn dnat_takes_its_target_from_a_map() {
    require_root!();
    enter_new_namespace();
    run("ip", "route add local fd00::/64 dev lo");

    for (listen, service) in [("127.0.0.1:0", "127.0.0.9:80"), ("[::1]:0", "[fd00::9]:80")] {
        let listener = TcpListener::bind(listen).expect("listen");
        let target = listener.local_addr().expect("a local address");
        let service: SocketAddr = service.parse().expect("a socket address");
        let family = Family::of(service.ip());
        let fields = [Field::Daddr(family), Field::Protocol, Field::Dport, Field::Random(1)];
        let key = Key::new([service.ip().into(), Protocol::Tcp.into(), Value::port(80), Value::integer(0)]);

        let mut table = Table::new("test");
        table.define_set("endpoints", SetSpec::map(&fields, &[Field::Daddr(family), Field::Dport]));
        table.insert("endpoints", key, Data::Value(target.into()));
        let rule = Rule::new().dnat_from_map(family, &fields, "endpoints");
        table.set_chain("output", Chain::nat(Hook::Output, priority::DSTNAT, [rule]));
        table.commit().await.expect("commit");

        TcpStream::connect_timeout(&service, TIMEOUT).expect("connect through DNAT");
        assert!(run("nft", "list ruleset").contains("map @endpoints"));
    }
}

#[tokio::test]
async fn incremental_commits_equal_a_replacement() {
    require_root!();
    enter_new_namespace();

    /// Chain `n` and set `n` exist for each `n` in `groups`, and the verdict map leads to them.
    fn apply(table: &mut Table, groups: &[Vec<u32>]) {
        table.define_set("dispatch", SetSpec::verdict_map(&SOURCE));
        let dispatch = Rule::new().verdict_from_map(&SOURCE, "dispatch");
        table.set_chain("input", Chain::filter(Hook::Input, priority::FILTER, [dispatch]));

        let mut targets = Vec::new();
        for (index, members) in groups.iter().enumerate() {
            let name = format!("group{index}");
            table.remove_chain(&name);
            table.remove_set(&name);
            let Some(first) = members.first() else { continue };

            table.define_set(&name, SetSpec::set(&SOURCE));
            members.iter().for_each(|member| table.insert(&name, ip(*member).into(), Data::None));
            table
                .set_chain(&name, Chain::regular([Rule::new().in_set(&SOURCE, &name).set_mark_bits(1 << (first % 2))]));
            targets.push((ip(*first).into(), Data::Verdict(Verdict::Goto(name))));
        }
        table.replace_elements("dispatch", targets);
    }

    let mut rng = StdRng::seed_from_u64(1);
    let mut incremental = Table::new("incremental");
    let mut first_header = None;
    for step in 0..40 {
        let groups: Vec<Vec<u32>> =
            (0..4).map(|_| (0..rng.random_range(0..3)).map(|_| rng.random_range(0..4)).collect()).collect();
        apply(&mut incremental, &groups);
        if rng.random_ratio(1, 4) {
            continue;
        }

        let mut replaced = Table::new("replaced");
        apply(&mut replaced, &groups);
        incremental.commit().await.expect("commit");
        replaced.commit().await.expect("commit");

        assert_eq!(sorted_listing("incremental"), sorted_listing("replaced"), "step {step}");
        let header = run("nft", "--handle list table inet incremental").lines().next().map(String::from);
        assert_eq!(first_header.get_or_insert(header.clone()), &header, "the table was replaced in step {step}");
    }
}

#[tokio::test]
async fn table_is_restored_after_any_foreign_change() {
    require_root!();
    enter_new_namespace();

    // The notifications for the large table overflow the socket.
    for size in [3, 20_000] {
        let mut table = blocklist("test", size);
        table.commit().await.expect("commit");
        let expected = sorted_listing("test");

        for command in ["flush ruleset", "flush table inet test", "add rule inet test input accept"] {
            run("nft", command);
            tokio::time::timeout(TIMEOUT, table.drifted()).await.expect(command);
            table.commit().await.expect("commit");
            assert_eq!(sorted_listing("test"), expected, "{command}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn own_commits_and_other_tables_are_not_drift() {
    require_root!();
    enter_new_namespace();
    let mut table = blocklist("test", 20_000);
    table.commit().await.expect("commit");
    assert!(tokio::time::timeout(TIMEOUT, table.drifted()).await.is_err());

    table.remove("blocked", &ip(1).into());
    table.commit().await.expect("commit");
    blocklist("other", 3).commit().await.expect("commit");
    run("nft", "add table ip test");

    assert!(tokio::time::timeout(TIMEOUT, table.drifted()).await.is_err());
}

#[tokio::test]
async fn rejected_commit_names_the_rule_and_changes_nothing() {
    require_root!();
    enter_new_namespace();
    let mut table = blocklist("test", 3);
    table.commit().await.expect("commit");
    let before = sorted_listing("test");

    table.insert("blocked", ip(9).into(), Data::None);
    table.set_chain("broken", Chain::regular([Rule::new().in_set(&SOURCE, "missing")]));
    let error = table.commit().await.expect_err("the set is missing").to_string();
    assert!(error.starts_with("failed to add rule 0 to chain broken of nftables table test"), "{error}");
    assert_eq!(sorted_listing("test"), before);

    table.remove_chain("broken");
    table.commit().await.expect("commit");
    assert!(sorted_listing("test").contains(&"10.0.0.9".to_owned()));

    table.delete().await.expect("delete");
    table.delete().await.expect("delete a missing table");
    assert_eq!(run("nft", "list ruleset"), "");
}
