//! A site's state after it has applied a version, and the hub's metrics and Events.

use std::{thread, time::Duration};

use super::{CHANNEL, Hub, assert_serves, shop};
use crate::developer_loop::{cli, expect_exit};

fn wait_for_metric(hub: &Hub, series: &str) {
    hub.cluster.poll(|| {
        let metrics = hub.cluster.kubectl(&["get", "--raw", "/metrics"]);
        let fleet = Vec::from_iter(metrics.lines().filter(|line| line.starts_with("coracle_fleet")));
        fleet.contains(&series).then_some(()).ok_or_else(|| fleet.join("\n"))
    });
}

#[test]
fn site_is_current_only_while_it_is_connected_and_its_workloads_work() {
    let hub = Hub::start();
    let mut site = hub.add_site("berlin", &[]);
    hub.publish(0, &shop("1"), &[]);
    wait_for_metric(&hub, r#"coracle_fleet_sites{channel="shop:stable",state="Current"} 1"#);

    site.kubectl(&["cordon", "node"]);
    site.kubectl(&["delete", "pods", "--all"]);
    let message = hub.wait_for_state("Degraded");
    assert!(message.contains("shop"), "{message}");
    hub.coracle(1, &["channel", "status", CHANNEL]);
    assert!(hub.coracle(1, &["channel", "promote", CHANNEL, "next"]).1.contains("Degraded at berlin"));
    wait_for_metric(&hub, r#"coracle_fleet_site_problem{channel="shop:stable",state="Degraded",site="berlin"} 1"#);

    site.kubectl(&["uncordon", "node"]);
    hub.wait_for_state("Current");
    site.kubectl(&["delete", "deployment/shop"]);
    assert!(hub.wait_for_state("Degraded").contains("shop"));
    hub.coracle(0, &["site", "resume", "berlin"]);
    hub.wait_for_state("Current");

    // The containers of a rebooted host have not crashed.
    site.kill();
    site.kill_runtime();
    assert_eq!(hub.wait_for_state("Offline"), "was Current");
    site.start();
    assert_serves(&site, "1");
    hub.wait_for_state("Current");

    let reasons = hub.cluster.kubectl(&["get", "events", "--output=jsonpath={.items[*].reason}"]);
    assert!(["Degraded", "Recovered", "Complete"].iter().all(|reason| reasons.contains(reason)), "{reasons}");
}

#[test]
fn clean_restart_of_a_host_is_no_crash() {
    let hub = Hub::start();
    let mut site = hub.add_site("berlin", &[]);
    hub.publish(0, &shop("1"), &[]);

    // Only the exit of a container that has served for ten seconds counts.
    thread::sleep(Duration::from_secs(11));
    site.stop();
    site.start();
    site.poll(|| match site.kubectl(&["get", "pods", "--no-headers"]) {
        pods if Vec::from_iter(pods.split_whitespace().skip(1).take(3)) == ["1/1", "Running", "1"] => Ok(()),
        pods => Err(pods),
    });
    let (status, _) = expect_exit(0, &mut cli(&site, &["status", "shop"]));
    assert!(!status.contains("Failing"), "{status}");
}
