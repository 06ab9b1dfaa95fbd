//! Staged rollouts. The tests of the hub's planner have larger fleets.

use serde_json::Value;

use super::{CHANNEL, Hub, assert_serves, config_map, shop};
use crate::cluster::Cluster;

const WAVES: [&str; 2] = ["--waves=1", "--soak=1s"];

fn fleet() -> (Hub, [Cluster; 2]) {
    let hub = Hub::start();
    let sites = ["berlin", "paris"].map(|name| hub.add_site(name, &[]));
    hub.publish(0, &shop("1"), &[]);
    (hub, sites)
}

fn states(hub: &Hub) -> Vec<String> {
    let spread = hub.spread();
    let sites = spread["sites"].as_array().into_iter().flatten();
    let mut states = Vec::from_iter(sites.map(|site| site["state"].as_str().unwrap_or_default().to_owned()));
    states.sort();
    states
}

fn wait_for_states(hub: &Hub, expected: [&str; 2]) {
    hub.cluster
        .poll(|| Some(states(hub)).filter(|it| *it != expected).map_or(Ok(()), |_| Err(hub.spread().to_string())));
}

fn outcomes(hub: &Hub) -> Vec<String> {
    let history: Value =
        serde_json::from_str(&hub.coracle(0, &["channel", "history", CHANNEL, "-o", "json"]).0).unwrap();
    let versions = history["versions"].as_array().expect("a list");
    assert!(versions.iter().all(|version| version["publisher"] != ""), "{history}");
    versions.iter().map(|version| version["outcome"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn rollout_halts_across_a_restart_of_the_hub_and_is_rolled_back_or_resumed() {
    let (mut hub, sites) = fleet();
    let (_, stderr) = hub.publish(1, &shop("bad"), &WAVES);
    assert!(stderr.contains("halted") && stderr.contains(r#"secret "missing" not found"#), "{stderr}");

    hub.cluster.kill();
    hub.cluster.start();
    wait_for_states(&hub, ["Failed", "Waiting"]);
    hub.coracle(0, &["channel", "rollback", CHANNEL]);
    assert_eq!(states(&hub), ["Current", "Current"]);
    assert_eq!(outcomes(&hub)[1..], ["Halted", "Complete"]);

    // Only the first wave's site lacks the Secret.
    hub.publish(1, &shop("bad-at-one-site"), &WAVES);
    let waiting = usize::from(hub.status()["state"] != "Waiting");
    let spread = hub.spread();
    let site = &sites[usize::from(spread["sites"][waiting]["name"] == "paris")];
    site.kubectl(&["create", "secret", "generic", "missing"]);
    hub.coracle(0, &["channel", "resume", CHANNEL, "--waves=100%", "--no-wait"]);
    wait_for_states(&hub, ["Current", "Failed"]);
    assert_serves(site, "bad-at-one-site");

    hub.publish(0, &shop("2"), &WAVES);
    for site in &sites {
        assert_serves(site, "2");
    }
}

#[test]
fn site_that_degrades_during_the_soak_halts_the_rollout() {
    let (hub, sites) = fleet();
    hub.publish(0, &shop("2"), &["--waves=1", "--soak=1h", "--no-wait"]);
    wait_for_states(&hub, ["Current", "Waiting"]);

    let has_version = |site: &&Cluster| site.field("configmap/settings", ".data.version") == "2";
    sites.iter().find(has_version).expect("a site of the first wave").kubectl(&["delete", "deployment/shop"]);
    wait_for_states(&hub, ["Degraded", "Waiting"]);
    hub.cluster.wait_for_events(&["Halted"]);
    assert_eq!(outcomes(&hub), ["Halted", "Complete"]);
}

#[test]
fn version_waits_for_its_window() {
    let hub = Hub::start();
    let site = hub.add_site("berlin", &[]);
    hub.publish(0, &[config_map("later")], &["--window=0 0 29 2 *", "--window-duration=1m"]);
    assert_eq!(hub.status()["state"], "Waiting");
    assert!(!site.kubectl(&["get", "configmaps"]).contains("later"));

    hub.coracle(0, &["channel", "resume", CHANNEL, "--window=* * * * *"]);
    site.kubectl(&["get", "configmap/later"]);
}
