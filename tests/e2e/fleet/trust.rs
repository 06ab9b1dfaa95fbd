//! What a stolen site, a revoked site and a compromised or restored hub can do.

use std::fs;

use serde_json::{Value, json};

use super::{
    CHANNEL, Hub, assert_serves, config_map, shop,
    stolen::{SITE_ALPN, Thief, identity},
    text,
};
use crate::{
    cluster::coracle,
    developer_loop::{cli, expect_exit},
};

/// Sends requests on one connection with a site's certificate, and returns their status codes.
fn send_as(hub: &Hub, identity: &Value, alpn: &[u8], requests: &[(&str, &str, &str)]) -> Vec<u16> {
    let mut thief = Thief::connect(hub, identity, alpn);
    requests.iter().map(|(method, path, body)| thief.send(method, path, &[], body)).collect()
}

#[test]
fn stolen_site_reads_only_its_channels_and_writes_only_its_status() {
    let hub = Hub::start();
    let site = hub.add_site("berlin", &[]);
    let spec = json!({"certificateDigest": format!("sha256:{}", "0".repeat(64))});
    hub.cluster.apply(&super::object("fleet.coracle.dev/v1", "Site", "paris", &spec));
    let (own, _) = hub.publish(0, &[config_map("own")], &[]);
    let (canary, _) = hub.publish_to("shop:canary", 0, &shop("secret"), &[]);
    let (other, _) = hub.publish_to("other:stable", 0, &[config_map("other")], &[]);

    let stolen = identity(&site);
    let [own, canary, other] = [("shop", own), ("shop", canary), ("other", other)]
        .map(|(name, digest)| format!("/v2/{name}/manifests/{digest}"));
    let requests = [
        (("GET", &*own, ""), 401),
        (("GET", "/session/paris", ""), 401),
        (("POST", "/enroll", r#"{"name": "rome", "mayRename": false}"#), 401),
        (("GET", "/session/berlin", ""), 200),
        (("GET", &own, ""), 200),
        (("GET", &canary, ""), 403),
        (("GET", "/v2/shop/manifests/canary", ""), 403),
        (("GET", &other, ""), 403),
        (("GET", "/v2/probe/manifests/v1", ""), 403),
        (("GET", "/v2/_catalog", ""), 403),
        (("GET", "/api/v1/secrets", ""), 403),
        (("PUT", "/v2/shop/manifests/stable", "{}"), 404),
    ];
    assert_eq!(
        send_as(&hub, &stolen, SITE_ALPN, &requests.map(|(request, _)| request)),
        requests.map(|(_, code)| code)
    );
    let api = [("GET", "/apis/fleet.coracle.dev/v1/sites/berlin", ""), ("GET", &own, "")];
    assert_eq!(send_as(&hub, &stolen, b"h2", &api), [401, 401]);

    // Its token is no better.
    let token = fs::read_to_string(hub.file("token")).unwrap();
    let with_token = hub.cluster.try_kubectl(&[
        "get",
        "--raw",
        "/apis/fleet.coracle.dev/v1/sites",
        "--kubeconfig=/dev/null",
        "--insecure-skip-tls-verify",
        "--server",
        &hub.cluster.url(),
        "--token",
        token.trim(),
    ]);
    assert!(String::from_utf8_lossy(&with_token.stderr).contains("Forbidden"), "{with_token:?}");
    assert_eq!(hub.cluster.field("site/paris", ".status"), "");
    assert!(hub.coracle(1, &["list", "--site", "berlin"]).1.contains("--hub-access"));
}

#[test]
fn revoked_site_keeps_its_app_and_enrolls_again_only_with_a_new_token() {
    let hub = Hub::start();
    let mut site = hub.add_site("berlin", &[]);
    hub.publish(0, &shop("1"), &[]);

    hub.cluster.kubectl(&["delete", "site/berlin"]);
    site.poll(|| {
        let findings = cli(&site, &["doctor"]).output().expect("run coracle").stdout;
        let findings = String::from_utf8_lossy(&findings).into_owned();
        findings.contains("not connected: the hub has no Site berlin").then_some(()).ok_or(findings)
    });
    hub.publish(0, &shop("2"), &[]);
    assert_serves(&site, "1");
    assert_eq!(hub.cluster.kubectl(&["get", "sites", "-o", "name"]), "");

    hub.write_token();
    site.stop();
    site.start();
    hub.wait_for_state("Current");
    assert_serves(&site, "2");
}

#[test]
fn renewal_replaces_the_certificate_that_the_hub_accepts() {
    let hub = Hub::start();
    let mut site = hub.add_site("berlin", &[]);
    let mut old = identity(&site);
    old["certificates"][0]["created"] = "2000-01-01T00:00:00Z".into();
    let patch = json!({"stringData": {"identity.json": old.to_string()}}).to_string();
    site.kubectl(&["patch", "secret/coracle-site", "--namespace=kube-system", "--patch", &patch]);

    site.stop();
    site.start();
    hub.cluster.poll(|| match hub.cluster.field("site/berlin", ".spec.certificateDigest") {
        digest if digest == old["certificates"][0]["digest"] => Err(format!("the hub still has {digest}")),
        _ => Ok(()),
    });

    hub.publish(0, &[config_map("after")], &["--no-wait"]);
    hub.wait_for_state("Current");
    assert_eq!(send_as(&hub, &old, SITE_ALPN, &[("GET", "/session/berlin", "")]), [401]);

    let log = std::fs::read_to_string(hub.file("coracle.log")).expect("read the log");
    let renewal = log.lines().find(|line| line.ends_with("a site has renewed its certificate"));
    assert!(renewal.is_some_and(|line| line.contains(r#"site_connection{site="berlin"}"#)), "{log}");
}

#[test]
fn site_with_keys_applies_only_signed_versions_and_signed_rollbacks() {
    let hub = Hub::start();
    let [key, public] = hub.create_key("trusted");
    let [other_key, _] = hub.create_key("other");
    let signed = ["--signing-key-file", &key];
    let site = hub.add_site("berlin", &["--channel-key-file", &public]);
    let has = |name: &str| site.kubectl(&["get", "configmaps", "-o", "name"]).contains(name);

    assert!(hub.publish(1, &[config_map("unsigned")], &[]).1.contains("is unsigned"));
    assert!(
        hub.publish(1, &[config_map("foreign")], &["--signing-key-file", &other_key])
            .1
            .contains("not signed for this channel")
    );
    assert!(!has("unsigned") && !has("foreign"));

    let (first, _) = hub.publish(0, &[config_map("first")], &signed);
    hub.publish(0, &[config_map("second")], &signed);

    // A hub without the key offers the first version again.
    hub.coracle(0, &["channel", "promote", &format!("shop@{first}"), "replay"]);
    assert!(hub.coracle(1, &["site", "follow", "shop:replay", "berlin"]).1.contains("has a later version than"));
    hub.cluster.kubectl(&[
        "patch",
        "site/berlin",
        "--type=merge",
        r#"--patch={"spec": {"channels": ["shop:replay"]}}"#,
    ]);
    let (table, _) = hub.coracle(1, &["channel", "status", "shop:replay", "--wait"]);
    assert!(table.contains("this site has one from") && has("second") && !has("first"), "{table}");

    hub.coracle(0, &["site", "follow", CHANNEL, "berlin"]);
    assert!(hub.coracle(1, &["channel", "rollback", CHANNEL]).1.contains("--signing-key-file"));
    hub.coracle(0, &[&["channel", "rollback", CHANNEL], &signed[..]].concat());
    assert!(has("first") && !has("second"));
}

#[test]
fn site_survives_the_loss_of_its_hub_and_a_restored_one_does_not_move_it_backwards() {
    let mut hub = Hub::start();
    let mut site = hub.add_site("berlin", &[]);
    let snapshot = hub.file("hub.snapshot");
    hub.publish(0, &shop("1"), &[]);
    hub.coracle(0, &["snapshot", "save", text(&snapshot)]);
    hub.publish(0, &shop("2"), &[]);

    // The site starts a Pod from its own registry.
    hub.cluster.kill();
    site.stop();
    site.start();
    site.kubectl(&["delete", "pods", "--all"]);
    assert_serves(&site, "2");

    expect_exit(
        0,
        coracle().args(["snapshot", "restore", text(&snapshot), "--force", "--data-dir", text(hub.cluster.data())]),
    );
    hub.cluster.start();
    assert!(hub.wait_for_state("Failed").contains("later version of the tag"));
    assert_serves(&site, "2");

    hub.publish(0, &shop("3"), &[]);
    assert_serves(&site, "3");
}
