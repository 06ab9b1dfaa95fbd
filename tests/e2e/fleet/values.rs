//! Secrets that the hub keeps for its sites, and the variables with a site's name and labels.

use std::fs;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::json;

use super::{
    CHANNEL, Hub, object, shop, shop_with_secrets,
    stolen::{SITE_ALPN, Thief, identity},
    text, wait_for_variable,
};
use crate::{
    cluster::guest,
    developer_loop::{cli, expect_exit},
};

#[test]
fn most_specific_secret_reaches_a_site_also_after_it_was_offline() {
    let hub = Hub::start();
    let mut site = hub.add_site("berlin", &[]);
    assert!(hub.set_secrets(1, "berlni", "TOKEN=typo").contains("berlni"));
    hub.set_secrets(0, "region=south", "TOKEN=south");
    assert!(hub.publish(1, &shop_with_secrets("1", &["TOKEN"]), &[]).1.contains("not set: TOKEN"));

    // The site retries the version with its new secret.
    hub.set_secrets(0, "region=north", "TOKEN=north");
    for (name, value) in [("TOKEN", "north"), ("CORACLE_SITE", "berlin"), ("CORACLE_SITE_LABEL_REGION", "north")] {
        wait_for_variable(&site, name, value);
    }

    site.stop();
    hub.wait_for_state("Offline");
    assert!(hub.set_secrets(0, "berlin", "TOKEN=only-for-berlin").contains("1 offline"));
    site.start();
    wait_for_variable(&site, "TOKEN", "only-for-berlin");

    let (list, _) = hub.coracle(0, &["secret", "list", "--app=shop", "--all-sites"]);
    assert!(list.lines().count() == 4 && !list.contains("only-for"), "{list}");
    let files = fs::read_dir(hub.file("server/store/db")).expect("list the store").flatten();
    let stored = Vec::from_iter(files.flat_map(|file| fs::read(file.path()).unwrap_or_default()));
    let has = |text: &str| String::from_utf8_lossy(&stored).contains(text);
    assert!(has("coracle-fleet") && !has("only-for-berlin") && !has(&STANDARD.encode("only-for-berlin")));

    hub.coracle(0, &["secret", "delete", "TOKEN", "--app=shop", "--sites=berlin"]);
    wait_for_variable(&site, "TOKEN", "north");
    hub.cluster.kubectl(&["label", "site/berlin", "region=south", "--overwrite"]);
    wait_for_variable(&site, "TOKEN", "south");
    wait_for_variable(&site, "CORACLE_SITE_LABEL_REGION", "south");
}

#[test]
fn site_keeps_the_previous_secrets_if_the_new_ones_break_the_app() {
    let hub = Hub::start();
    let site = hub.add_site("berlin", &[]);
    hub.set_secrets(0, "berlin", "TOKEN=good");
    hub.publish(0, &shop_with_secrets("1", &["TOKEN"]), &[]);

    let (_, stderr) = hub.coracle(1, &["secret", "delete", "TOKEN", "--app=shop", "--sites=berlin"]);
    assert!(stderr.contains("berlin: ") && stderr.contains("TOKEN"), "{stderr}");
    site.kubectl(&["delete", "pods", "--all"]);
    wait_for_variable(&site, "TOKEN", "good");

    hub.set_secrets(0, "berlin", "TOKEN=fixed");
    wait_for_variable(&site, "TOKEN", "fixed");
}

#[test]
fn command_reports_the_sites_that_do_not_use_its_secret() {
    let hub = Hub::start();
    let site = hub.add_site("berlin", &[]);
    assert!(hub.set_secrets(0, "berlin", "TOKEN=first").contains("no version of these sites has the app shop"));
    hub.publish(0, &shop_with_secrets("1", &["TOKEN"]), &[]);
    assert!(hub.set_secrets(1, "berlin,region=north", "TOKEN=mixed").contains("either names or a selector"));

    hub.coracle(0, &["site", "hold", "berlin"]);
    assert_eq!(hub.set_secrets(0, "berlin", "TOKEN=second").trim(), "Sites: 1 held");
    hub.coracle(0, &["site", "resume", "berlin"]);
    wait_for_variable(&site, "TOKEN", "second");
}

#[test]
fn resume_restores_the_secret_of_the_hub_that_was_deleted_on_site() {
    let hub = Hub::start();
    let site = hub.add_site("berlin", &[]);
    hub.set_secrets(0, "berlin", "TOKEN=of-the-hub");
    hub.coracle(0, &["deploy", text(&guest("probe-http.wasm")), "--name=shop", "--channel=stable"]);

    expect_exit(0, &mut cli(&site, &["secret", "delete", "TOKEN", "--app=shop"]));
    wait_for_variable(&site, "TOKEN", "");
    hub.coracle(0, &["site", "resume", "berlin"]);
    wait_for_variable(&site, "TOKEN", "of-the-hub");
}

#[test]
fn site_with_keys_takes_only_the_secrets_that_the_version_declares() {
    let hub = Hub::start();
    let [key, public] = hub.create_key("trusted");
    let site = hub.add_site("berlin", &["--channel-key-file", &public]);
    hub.publish(0, &shop_with_secrets("1", &[]), &["--signing-key-file", &key]);

    assert!(hub.set_secrets(0, "berlin", "TOKEN=declared\nLD_PRELOAD=undeclared").contains("LD_PRELOAD"));
    hub.publish(0, &shop_with_secrets("2", &["TOKEN"]), &["--signing-key-file", &key]);
    wait_for_variable(&site, "TOKEN", "declared");
    wait_for_variable(&site, "LD_PRELOAD", "");
}

#[test]
fn stolen_site_reads_no_secret_of_another_site_or_app() {
    let hub = Hub::start();
    let mut site = hub.add_site("berlin", &[]);
    let spec = json!({"certificateDigest": format!("sha256:{}", "0".repeat(64)), "channels": [CHANNEL]});
    hub.cluster.apply(&object("fleet.coracle.dev/v1", "Site", "paris", &spec));
    hub.publish(0, &shop_with_secrets("1", &[]), &[]);
    let stolen = identity(&site);
    site.stop();
    hub.wait_for_state("Offline");

    hub.set_secrets(0, "berlin", "OWN=1");
    hub.set_secrets(0, "paris", "OF_PARIS=1");
    hub.set_secrets(0, "region=south", "OF_THE_SOUTH=1");
    hub.coracle(0, &["secret", "set", "--app=bank", "--env-file", text(&hub.file("secrets.env")), "--all-sites"]);

    let mut thief = Thief::connect(&hub, &stolen, SITE_ALPN);
    assert_eq!(thief.open_session("paris"), 401);
    assert_eq!(thief.open_session("berlin"), 200);
    let assignment = thief.read(Some("\n"));
    assert!(assignment.contains("OWN") && !assignment.contains("OF_"), "{assignment}");

    // Labels select secrets, so a report must not set them.
    let report =
        json!({"version": "stolen", "labels": {"region": "south"}, "metadata": {"labels": {"region": "south"}}});
    assert_eq!(thief.send("PUT", "/report", &[], &report.to_string()) / 100, 2);
    hub.wait_for_site("berlin", "{.status.version}=stolen");
    assert_eq!(hub.cluster.field("site/berlin", ".metadata.labels.region"), "north");
    assert_eq!(thief.send("GET", "/api/v1/namespaces/coracle-fleet/secrets", &[], ""), 403);
}

#[test]
fn version_with_a_secret_needs_consent() {
    let hub = Hub::start();
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "key"}, "stringData": {"a": "b"}});
    let objects = [shop("1"), vec![secret]].concat();
    assert!(hub.publish(1, &objects, &[]).1.contains("--allow-secrets"));
    hub.publish(0, &objects, &["--allow-secrets"]);
}
