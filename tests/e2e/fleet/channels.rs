//! Publishing, promoting, pruning and holds.

use std::fs;

use serde_json::{Value, json};
use test_support::FakeRegistry;

use super::{CHANNEL, Hub, assert_serves, config_map, object, shop, text};
use crate::{
    cluster::{Cluster, guest},
    developer_loop::{cli, expect_exit},
    images::registries,
    ports::free_node_port,
    registry::Registry,
};

#[test]
fn site_applies_each_version_and_keeps_the_last_healthy_one() {
    let hub = Hub::start();
    let site = hub.add_site("berlin", &[]);
    assert_eq!(hub.cluster.field("site/berlin", ".metadata.labels.region"), "north");

    let (first, stderr) = hub.publish_to("shop:canary", 0, &shop("1"), &[]);
    assert!(stderr.contains("no site follows shop:canary"), "{stderr}");
    let (promoted, stderr) = hub.coracle(0, &["channel", "promote", "shop:canary", "stable"]);
    assert!(promoted.contains(&first) && stderr.contains("shop:stable: 1 current"), "{promoted}{stderr}");
    assert_serves(&site, "1");

    let (second, _) = hub.publish(0, &shop("2"), &[]);
    let (_, stderr) = hub.publish(1, &[shop("bad"), vec![config_map("only-in-bad")]].concat(), &[]);
    assert!(stderr.contains("berlin: shop ") && stderr.contains(r#"secret "missing" not found"#), "{stderr}");
    assert_serves(&site, "2");
    assert!(!site.kubectl(&["get", "configmaps"]).contains("only-in-bad"));

    let (table, _) = hub.coracle(1, &["channel", "status", CHANNEL]);
    assert!(table.contains("1 failed") && table.contains(&second["sha256:".len()..][..12]), "{table}");
    assert!(hub.cluster.kubectl(&["get", "sites"]).contains("shop:stable=Failed"));

    let log = fs::read_to_string(site.data().join("coracle.log")).expect("read the log");
    for (span, message) in [
        (r#"site_connection{site="berlin"}"#, "connected to the hub"),
        (&format!(r#"channel{{channel="shop" version="{second}"}}"#), "applied a version"),
    ] {
        assert!(log.lines().any(|line| line.contains(span) && line.ends_with(message)), "{span} {message}\n{log}");
    }

    // The cause was the site's own.
    site.kubectl(&["create", "secret", "generic", "missing"]);
    hub.coracle(0, &["site", "resume", "-l", "region=north"]);
    hub.coracle(0, &["channel", "status", CHANNEL, "--wait"]);
    assert_serves(&site, "bad");

    hub.coracle(0, &["channel", "rollback", CHANNEL]);
    assert_serves(&site, "2");
}

#[test]
fn pruning_keeps_data_and_a_rejected_object_prunes_nothing() {
    let hub = Hub::start();
    let site = hub.add_site("berlin", &[]);
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}});
    let data = [object("v1", "PersistentVolumeClaim", "data", &claim), object("v1", "Namespace", "team", &json!({}))];
    hub.publish(0, &[&data[..], &[config_map("old"), config_map("kept")]].concat(), &[]);

    let (_, stderr) = hub.publish(1, &[config_map("kept"), object("v1", "Unknown", "x", &json!({}))], &[]);
    assert!(stderr.contains(r#"no matches for kind "Unknown""#), "{stderr}");
    let (_, stderr) = hub.publish(1, &[], &[]);
    assert!(stderr.contains("has no manifests"), "{stderr}");
    let (_, stderr) = hub.publish(1, &[shop("1"), shop("2")].concat(), &[]);
    assert!(stderr.contains("Deployment shop differs between"), "{stderr}");
    site.kubectl(&["get", "configmap/old"]);

    hub.publish(0, &[config_map("kept")], &[]);
    assert!(!site.kubectl(&["get", "configmaps", "-o", "name"]).contains("/old"));
    for kept in ["configmap/kept", "persistentvolumeclaim/data", "namespace/team"] {
        assert_eq!(site.field(kept, ".metadata.deletionTimestamp"), "", "{kept}");
    }
}

#[test]
fn site_is_held_until_the_hub_and_someone_on_site_have_both_resumed_it() {
    let hub = Hub::start();
    let site = hub.add_site("berlin", &[]);
    let version = |name: &str| [config_map(name)];
    let has = |name: &str| site.kubectl(&["get", "configmaps", "-o", "name"]).contains(name);
    hub.publish(0, &version("first"), &[]);

    hub.coracle(0, &["site", "hold", "berlin"]);
    let (_, stderr) = hub.publish(0, &version("second"), &[]);
    assert!(stderr.contains("1 held"), "{stderr}");
    expect_exit(0, &mut cli(&site, &["site", "hold", "--on-site"]));
    hub.wait_for_site("berlin", "{.status.channels[0].message}=held on site");

    hub.coracle(0, &["site", "resume", "berlin"]);
    hub.publish(0, &version("third"), &[]);
    assert!(has("first") && !has("second") && !has("third"));

    expect_exit(0, &mut cli(&site, &["site", "resume", "--on-site"]));
    hub.wait_for_state("Current");
    assert!(has("third") && !has("first"));
}

#[test]
fn site_gets_an_image_of_another_registry_through_the_hub_and_only_for_its_architecture() {
    let hub = Hub::start();
    let site = hub.add_site("berlin", &[]);
    let registry = FakeRegistry::start();
    let architectures = ["amd64", "arm64"];
    let digests = registries::publish_index(&registry, "task", &architectures);
    let flags = architectures.map(|architecture| format!("--architecture={architecture}"));

    let container = json!({"name": "task", "image": format!("{}/task:v1", registry.host())});
    let template = json!({"spec": {"restartPolicy": "Never", "containers": [container]}});
    let job = object("batch/v1", "Job", "task", &json!({"template": template}));
    hub.publish(0, &[job], &flags.each_ref().map(String::as_str));
    assert_eq!(site.field("job/task", ".status.succeeded"), "1");

    let own = site.field("node/node", ".status.nodeInfo.architecture");
    for (architecture, digest) in architectures.into_iter().zip(digests) {
        let has = |cluster: &Cluster| {
            cluster.try_kubectl(&["get", "--raw", &format!("/v2/shop/manifests/{digest}")]).status.success()
        };
        assert_eq!((has(&hub.cluster), has(&site)), (true, architecture == own), "{architecture}");
    }
}

#[test]
fn site_runs_an_image_from_the_repository_of_another_namespace() {
    let hub = Hub::start();
    let mut site = hub.add_site("berlin", &[]);
    let image = "registry.coracle.internal/team/task:v1";
    hub.coracle(0, &["image", "push", text(&guest("counter-cli.wasm")), image]);

    let container = json!({"name": "task", "image": image, "args": ["/tmp"]});
    let template = json!({"spec": {"restartPolicy": "Never", "containers": [container]}});
    hub.publish(0, &[object("batch/v1", "Job", "task", &json!({"template": template}))], &[]);
    assert_eq!(site.field("job/task", ".status.succeeded"), "1");

    // 0.2.0 leaves the version without its grant, and without the field that records it.
    let grant = "clusterrolebinding/coracle:channel:shop:default:team:task";
    let read_records = |site: &Cluster| {
        let output = r"--output=jsonpath={.data.channels\.json}";
        site.kubectl(&["get", "--namespace=kube-system", "configmap/coracle-site", output])
    };
    let mut stored: Value = serde_json::from_str(&read_records(&site)).expect("parse the records");
    assert_eq!(stored["shop"].as_object_mut().expect("a record").remove("has_image_grants"), Some(true.into()));
    let patch = json!({"data": {"channels.json": stored.to_string()}}).to_string();
    site.kubectl(&["patch", "--namespace=kube-system", "configmap/coracle-site", "--patch", &patch]);
    site.kubectl(&["delete", grant]);
    site.stop();
    site.start();
    site.wait_for("create", grant);

    // The migration runs once, so a deletion on site lasts until the next version.
    site.poll(|| Some(read_records(&site)).filter(|records| !records.contains("has_image_grants")).map_or(Ok(()), Err));
    site.kubectl(&["delete", grant]);
    site.stop();
    hub.coracle(0, &["site", "hold", "berlin"]);
    let (held, _) = hub.publish(0, &[config_map("next")], &["--no-wait"]);
    site.start();
    hub.wait_for_site("berlin", &format!("{{.status.channels[0].target}}={held}"));
    assert_eq!(site.kubectl(&["get", grant, "--ignore-not-found"]), "");
}

#[test]
fn release_command_of_a_linux_app_runs_at_the_site_and_its_failure_replaces_nothing() {
    test_support::require_root!();
    let hub = Hub::start();
    let site = hub.add_site("berlin", &[]);
    let registry = Registry::start();
    let deploy = |code, version: &str| {
        let server = "trap exit TERM; mkdir -p /tmp/www; echo $VERSION >/tmp/www/index.html; httpd -f -p 8080 -h /tmp/www & \
                      test $VERSION = crashing && sleep 4 && exit 7; wait";
        let migrate = "--release-command=sh -c 'echo migrating $VERSION; test $VERSION != bad'";
        let flags = [format!("--env=VERSION={version}"), format!("--node-port={}", free_node_port())];
        let app = ["deploy", &registry.image(), "--name=shop", "--namespace=team", "--channel=stable", migrate];
        hub.coracle(code, &[&app[..], &[&flags[0], &flags[1], "--", "sh", "-c", server]].concat()).1
    };
    let serving = || site.kubectl(&["exec", "--namespace=team", "deployment/shop", "--", "cat", "/tmp/www/index.html"]);

    deploy(0, "1");
    assert_eq!(site.kubectl(&["logs", "--namespace=team", "job/shop-release-command"]).trim(), "migrating 1");

    let stderr = deploy(1, "bad");
    assert!(stderr.contains("berlin: the release command of shop exited with code 1"), "{stderr}");
    assert_eq!(serving().trim(), "1");

    let stderr = deploy(1, "crashing");
    assert!(stderr.contains("berlin: shop exited with code 7"), "{stderr}");
    assert!(!site.kubectl(&["get", "--namespace=team", "deployment/shop", "-o=yaml"]).contains("value: crashing"));

    let (_, stderr) = hub.coracle(1, &["channel", "rollback", CHANNEL]);
    assert!(stderr.contains("keep the changes of the release command of shop"), "{stderr}");
}

#[test]
fn app_gets_its_own_stores_unless_the_site_already_runs_it() {
    let hub = Hub::start();
    let site = hub.add_site("berlin", &[]);
    let component = guest("probe-keyvalue.wasm");
    let deploy = |version: &str| {
        hub.coracle(0, &["deploy", text(&component), "--name=shop", "--channel=stable", "--env", version]);
        site.field("deployment/shop", r".spec.template.metadata.annotations.coracle\.dev/key-value")
    };
    assert_eq!(deploy("VERSION=1"), "app:shop");
    assert_eq!(deploy("VERSION=2"), "app:shop");

    // An earlier release has set no annotation.
    let patch = json!({"spec": {"template": {"metadata": {"annotations": {"coracle.dev/key-value": null}}}}});
    site.kubectl(&["patch", "deployment/shop", "--patch", &patch.to_string()]);
    assert_eq!(deploy("VERSION=3"), "");

    site.kubectl(&["delete", "deployment/shop"]);
    assert_eq!(deploy("VERSION=4"), "cluster");
}

#[test]
fn sites_with_one_host_name_get_a_name_each() {
    let hub = Hub::start();
    let flags = ["--hub".to_owned(), hub.cluster.url(), format!("--hub-token-file={}", hub.file("token").display())];
    let _sites = [(); 2].map(|()| Cluster::up_with(&flags.each_ref().map(String::as_str)));

    hub.cluster.poll(|| match hub.cluster.kubectl(&["get", "sites", "-o", "jsonpath={.items[*].status.connected}"]) {
        connected if connected == "true true" => Ok(()),
        connected => Err(connected),
    });
}
