//! Runs `docs/start/fleet.md` and `fleet-sensors.md` against a hub and three sites behind NAT.

use std::{collections::BTreeMap, fs, net::SocketAddr, time::Duration};

use test_support::Process;

use super::{
    cache_dir,
    home::Home,
    traffic::Traffic,
    tutorial::{Shell, read_tutorial, steps},
};
use crate::{http, network::lab::Lab, process::start_and_wait};

/// The name of each site, and the node of its first host. The hub is node 0, and the other nodes join the last site.
const SITES: [(&str, usize); 3] = [("berlin", 1), ("paris", 2), ("rome", 3)];
const NODE_PORT: u16 = 30080;

/// Also creates the hosts of the sites, behind NAT.
fn start_hub(site_hosts: usize) -> Option<Lab> {
    let mut lab = Lab::on_segments(&[vec![10], vec![20; site_hosts]].concat())?;
    lab.router.sh("nft 'add table inet nat
        add chain inet nat forward { type filter hook forward priority filter; }
        add chain inet nat unplugged { type filter hook forward priority filter; }
        add chain inet nat postrouting { type nat hook postrouting priority srcnat; }
        add rule inet nat forward iifname segment10 oifname segment20 ct state new drop
        add rule inet nat postrouting iifname segment20 oifname segment10 masquerade'");
    lab.start_node(0);
    Some(lab)
}

fn laptop<'a>(lab: &Lab, home: &'a Home<'a>) -> Shell<'a> {
    let mut shell = lab.client.enter(|| Shell::new(home));
    shell.output(&format!("export no_proxy='*' KUBECONFIG={}", lab.data(0).join("admin.kubeconfig").display()));
    shell
}

fn start_host(lab: &Lab, home: &Home, node: usize, site: &str, join: &[String]) -> Process {
    let mut command = lab.coracle_command(node);
    command.args(["up", "--log=info", "--hub-access", "--site-name", site]).args(join);
    command.arg(format!("--hub=https://{}:6443", lab.node(0).ipv4));
    command.arg("--hub-token-file").arg(home.path().join("hub-token")).arg("--data-dir").arg(lab.data(node));
    command.args(["--node-name", "--server-name"].map(|flag| format!("{flag}={}", lab.node(node).name)));
    command.arg(format!("--listen={}:6443", lab.node(node).ipv4));
    start_and_wait(command, &lab.log_path(node), "Coracle is up")
}

/// Starts the first host of each site, and waits until the sites have reported.
fn start_sites(lab: &Lab, home: &Home) -> Vec<Process> {
    let hosts = SITES.map(|(site, node)| start_host(lab, home, node, site, &[]));
    for (site, _) in SITES {
        lab.wait_for("create", &format!("site/{site}"));
        lab.wait_for("jsonpath={.status.channels[0].state}=Empty", &format!("site/{site}"));
    }
    hosts.into()
}

fn unplug_paris(lab: &Lab) {
    let paris = lab.node(2).ipv4;
    lab.router.sh(&format!(
        "nft 'add rule inet nat unplugged ip saddr {paris} drop; add rule inet nat unplugged ip daddr {paris} drop'"
    ));
}

#[test]
fn every_reading_of_the_sensor_tutorial_reaches_the_hub_under_its_site() {
    let text = read_tutorial("fleet-sensors");
    let sections: Vec<_> = text.split("\n## ").map(steps).collect();
    let [_introduction, brokers, collector, forwarder, publish, cut_off, rotate, reconnect, retire, results] =
        &sections[..]
    else {
        panic!("the tutorial has other sections")
    };

    let Some(lab) = start_hub(3) else { return };
    let (target_dir, _lock) = cache_dir("fleet-sensors");
    let home = Home::new(&[], target_dir);
    let mut shell = laptop(&lab, &home);
    shell.output("coracle token create --role site --channel shop:stable > hub-token");
    let _hosts = start_sites(&lab, &home);

    let mut sites = SITES.map(|(site, node)| {
        let mut shell = lab.node(node).enter(|| Shell::new(&home));
        shell.output(&format!("SITE={site}"));
        shell.follow(brokers);
        shell
    });
    shell.follow(collector);
    shell.follow(forwarder);
    for site in &mut sites {
        site.follow(publish);
    }

    unplug_paris(&lab);
    sites[1].follow(cut_off);
    shell.follow(rotate);
    lab.router.sh("nft flush chain inet nat unplugged");
    shell.follow(reconnect);
    sites[1].follow(retire);
    shell.follow(results);

    let misplaced =
        shell.output("coracle sql collector \"SELECT count(*) FROM readings WHERE sensor != site || '-cellar'\"");
    assert!(misplaced.contains(&"0".to_owned()), "{misplaced:?}");
}

#[test]
fn fleet_tutorial_fails_no_request_and_loses_no_row() {
    let text = read_tutorial("fleet");
    let sections: Vec<_> = text.split("\n## ").map(steps).collect();
    let [_introduction, token, sites, first, migration, bad, cut_off, reconnect] = &sections[..] else {
        panic!("the tutorial has other sections")
    };

    let Some(lab) = start_hub(5) else { return };
    let (target_dir, _lock) = cache_dir("fleet");
    let home = Home::new(&[], target_dir);
    let mut shell = laptop(&lab, &home);
    shell.follow(token);

    let mut hosts = start_sites(&lab, &home);
    let rome = format!("--join=https://{}:6443", lab.node(3).ipv4);
    let server_token = lab.dir().join("server-token");
    let mut create = lab.coracle_command(3);
    create.args(["token", "create", "--role=server", "--data-dir"]).arg(lab.data(3));
    fs::write(&server_token, super::expect_exit(0, &mut create).0).expect("write token");
    let join = [rome, format!("--token-file={}", server_token.display())];
    hosts.extend((4..6).map(|node| start_host(&lab, &home, node, "rome", &join)));

    shell.follow(sites);
    shell.follow(first);
    let traffic = SITES.map(|(_, node)| {
        let address = SocketAddr::from((lab.node(node).ipv4, NODE_PORT));
        lab.node(node).enter(|| {
            http::get_until_ok(address, "/healthz");
            Traffic::start(address, "/orders", Duration::from_millis(200))
        })
    });
    shell.follow(migration);
    shell.follow(bad);

    unplug_paris(&lab);
    shell.follow(cut_off);
    lab.router.sh("nft flush chain inet nat unplugged");
    shell.follow(reconnect);

    for ((site, _), traffic) in SITES.into_iter().zip(traffic) {
        traffic.wait_for_progress();
        let acknowledged = traffic.stop();
        let mut stored = BTreeMap::<String, usize>::new();
        for row in shell.output(&format!("coracle sql 'SELECT item FROM orders' --site {site}")) {
            *stored.entry(row).or_default() += 1;
        }
        let wrong: Vec<_> = acknowledged.iter().filter(|item| stored.get(*item) != Some(&1)).collect();
        assert!(
            wrong.is_empty(),
            "of {} orders at {site}, these are lost or duplicated: {wrong:?}",
            acknowledged.len()
        );
    }
}
