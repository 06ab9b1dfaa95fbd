use super::*;
use crate::testing::*;

async fn pod(ip: &str) -> Namespace {
    let ip = parse(ip);
    let namespace = attach(ip, Ipv4Net::new_assert(ip, 18).trunc(), None).expect("attaching succeeds");
    sync_rules().await.expect("the rules are installed");
    namespace
}

#[test]
fn pods_and_guests_reach_each_other_without_nat() {
    test_support::require_root!();
    on_node(async |node| {
        let one = pod("127.64.0.5").await;
        let two = pod("127.64.0.6").await;
        let guest = listen(node, "127.64.0.9:80");
        let service = listen(node, "127.96.0.10:53");
        let server = listen(&one, "0.0.0.0:80");

        for (listener, from, to, source) in [
            (&guest, &one, "127.64.0.9:80", "127.64.0.5"),
            (&service, &one, "127.96.0.10:53", "127.64.0.5"),
            (&server, &two, "127.64.0.5:80", "127.64.0.6"),
            (&server, node, "127.64.0.5:80", "127.64.0.1"),
            (&server, &one, "127.0.0.1:80", "127.0.0.1"),
            (&server, &one, "127.64.0.5:80", "127.64.0.5"),
        ] {
            assert_eq!(source_seen(listener, from, to).as_deref(), Some(source), "{to}");
        }
        assert!(connect(&two, "127.0.0.1:80").is_err(), "localhost is private to each Pod");

        let server = bind_udp(&one, "0.0.0.0:53");
        let guest = bind_udp(node, "127.64.0.9:5353");
        assert_eq!(udp_source_seen(&server, &guest, "127.64.0.5:53"), Some(parse("127.64.0.9")));
        assert_eq!(udp_source_seen(&guest, &server, "127.64.0.9:5353"), Some(parse("127.64.0.5")));
    });
}

#[test]
fn cidrs_outside_loopback_work_with_local_routes() {
    test_support::require_root!();
    on_node(async |node| {
        add_local_route(parse("10.96.0.10/32")).expect("a local route");
        let one = pod("10.244.0.5").await;
        let two = pod("10.244.0.6").await;
        let guest = listen(node, "10.244.0.9:80");
        let service = listen(node, "10.96.0.10:53");
        let server = listen(&one, "0.0.0.0:80");

        assert_eq!(source_seen(&guest, &one, "10.244.0.9:80").as_deref(), Some("10.244.0.5"));
        assert_eq!(source_seen(&server, &two, "10.244.0.5:80").as_deref(), Some("10.244.0.6"));
        assert_eq!(source_seen(&server, node, "10.244.0.5:80").as_deref(), Some("10.244.0.1"));
        assert!(source_seen(&service, &one, "10.96.0.10:53").is_some());
    });
}

#[test]
fn rules_keep_pods_from_the_nodes_loopback() {
    test_support::require_root!();
    on_node(async |node| {
        let pod = pod("127.64.0.5").await;
        let server = listen(node, "127.0.0.1:99");

        // A container with `CAP_NET_ADMIN` can do this.
        shell(&pod, "ip addr del 127.0.0.1/10 dev lo; ip route add 127.0.0.0/10 dev eth0 src 127.64.0.5");

        assert_eq!(source_seen(&server, &pod, "127.0.0.1:99"), None);
        shell(node, "nft flush ruleset");
        assert!(source_seen(&server, &pod, "127.0.0.1:99").is_some(), "only the rules prevent it");
    });
}

#[test]
fn spoofed_sources_are_dropped() {
    test_support::require_root!();
    on_node(async |node| {
        let one = pod("127.64.0.5").await;
        let _two = pod("127.64.0.6").await;
        let guest = bind_udp(node, "127.64.0.9:53");

        for (source, arrives) in
            [("127.64.0.5", true), ("127.64.0.6", false), ("127.64.0.9", false), ("127.96.0.1", false)]
        {
            shell(&one, &format!("ip addr replace {source}/32 dev eth0"));
            let client = bind_udp(&one, &format!("{source}:0"));
            assert_eq!(udp_source_seen(&guest, &client, "127.64.0.9:53").is_some(), arrives, "{source}");
        }
    });
}

#[test]
fn egress_is_masqueraded_and_survives_a_firewall_reload() {
    test_support::require_root!();
    on_node(async |node| {
        let pod = pod("127.64.0.5").await;
        let outside = add_outside_host(node);
        let server = listen(&outside, "192.0.2.9:80");
        let on_node = listen(node, "192.0.2.1:80");
        assert_eq!(source_seen(&server, &pod, "192.0.2.9:80").as_deref(), Some("192.0.2.1"));
        assert_eq!(source_seen(&on_node, &pod, "192.0.2.1:80").as_deref(), Some("240.64.0.5"));

        // Two runtimes share the table.
        tokio::spawn(maintain_rules());
        tokio::spawn(maintain_rules());
        for flush in ["nft flush ruleset", "nft flush ruleset", "nft flush table inet coracle"] {
            shell(node, flush);
            until("egress works again", || source_seen(&server, &pod, "192.0.2.9:80").is_some());
        }
    });
}

#[test]
fn unused_namespace_leaves_no_link_or_rule() {
    test_support::require_root!();
    on_node(async |node| {
        let links = || shell(node, "ip -o link").lines().count() - 1;
        let dropped = pod("127.64.0.5").await;
        let held = pod("127.64.0.6").await;
        assert_eq!(links(), 2);

        drop(dropped);
        until("the kernel deletes the link", || links() == 1);
        let guest = listen(node, "127.64.0.5:80");
        assert!(source_seen(&guest, &held, "127.64.0.5:80").is_some(), "the IP is local again");

        for _ in 0..2 {
            detach(parse("127.64.0.6")).expect("detaching succeeds");
            sync_rules().await.expect("the rules are deleted");
            assert_eq!((links(), shell(node, "nft list tables").as_str()), (0, ""));
        }

        let next = pod("127.64.0.6").await;
        assert!(connect(&next, "127.64.0.5:80").is_ok() && connect(&held, "127.64.0.5:80").is_err());
        assert_eq!(shell(node, "nft list tables"), "table inet coracle");
    });
}
