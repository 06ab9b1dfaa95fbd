//! The guards of `coracle deploy`, on a channel.

use std::fs;

use serde_json::json;
use tempfile::TempDir;

use super::{CHANNEL, Hub, object, shop, text};
use crate::{
    cluster::{Cluster, guest},
    developer_loop::{cli, expect_exit},
    ports::free_port,
};

/// Returns a project of the app `shop`, which has no node port and uses SQLite.
fn project() -> TempDir {
    let dir = tempfile::tempdir().expect("create directory");
    let settings = format!("name = 'shop'\nhosts = ['shop.test']\nbuild.output = {:?}", guest("probe-spin.wasm"));
    fs::write(dir.path().join("coracle.toml"), settings).expect("write project file");
    dir
}

/// Publishes a project, and returns stderr.
#[track_caller]
fn deploy(hub: &Hub, code: i32, project: &TempDir, flags: &[&str]) -> String {
    hub.coracle(code, &[&["deploy", text(project.path()), "--channel", CHANNEL], flags].concat()).1
}

fn template(site: &Cluster) -> String {
    site.field("deployment/shop", ".spec.template")
}

#[test]
fn version_that_leaves_data_behind_needs_consent() {
    let hub = Hub::start();
    let site = hub.add_site("berlin", &[]);
    let project = project();
    deploy(&hub, 0, &project, &["--volume=data:/data"]);
    let first = template(&site);

    let stderr = deploy(&hub, 1, &project, &[]);
    assert!(stderr.contains("berlin: the version needs --yes, because shop removes the mount data:/data"), "{stderr}");
    let stderr = deploy(&hub, 1, &project, &["--name=store"]);
    assert!(stderr.contains("shop is renamed or removed, and leaves /data in the volume data"), "{stderr}");
    assert_eq!(template(&site), first);
    assert_eq!(site.kubectl(&["get", "deployments", "-o", "name"]).trim(), "deployment.apps/shop");

    hub.coracle(0, &["channel", "promote", CHANNEL, "stable", "--yes"]);
    assert_eq!(site.kubectl(&["get", "deployments", "-o", "name"]).trim(), "deployment.apps/store");
}

#[test]
fn version_that_exposes_an_app_needs_consent() {
    let hub = Hub::start();
    let site = hub.add_site("berlin", &[]);
    let project = project();
    assert!(deploy(&hub, 1, &project, &["--secret=KEY=abc"]).contains("--allow-secrets"));
    deploy(&hub, 0, &project, &["--secret=KEY=abc", "--allow-secrets"]);

    let stderr = deploy(&hub, 1, &project, &[]);
    assert!(stderr.contains("needs --yes, because shop removes the secret KEY"), "{stderr}");

    let file = project.path().join("coracle.toml");
    let without_host = fs::read_to_string(&file).expect("read project file").replace("hosts = ['shop.test']", "");
    fs::write(file, without_host).expect("write project file");
    let stderr = deploy(&hub, 1, &project, &["--secret=KEY=abc", "--allow-secrets"]);
    assert!(stderr.contains("needs --yes, because shop removes the host name shop.test"), "{stderr}");
    assert_eq!(site.kubectl(&["get", "service/shop", "-o", "jsonpath={.spec.type}"]), "ClusterIP");
}

#[test]
fn workload_is_pruned_unasked_only_without_data() {
    let hub = Hub::start();
    let site = hub.add_site("berlin", &[]);
    let renamed = |name: &str| {
        let mut objects = shop("1");
        objects[0]["metadata"]["name"] = name.into();
        objects
    };
    hub.publish(0, &renamed("first"), &[]);
    hub.publish(0, &renamed("second"), &[]);

    expect_exit(0, &mut cli(&site, &["sql", "second", "CREATE TABLE orders (item)"]));
    let (_, stderr) = hub.publish(1, &renamed("third"), &[]);
    assert!(stderr.contains("leaves SQLite in the replicated databases second/*"), "{stderr}");
}

#[test]
fn version_takes_neither_the_host_nor_the_app_of_another_project() {
    let hub = Hub::start();
    let site = hub.add_site("berlin", &["--ingress-http-port", &free_port().to_string(), "--ingress-https-port", "0"]);
    let own = project();
    site.kubectl(&["create", "ingress", "blog", "--rule=shop.test/*=blog:80"]);
    site.wait_for("jsonpath={.status.loadBalancer.ingress[0]}", "ingress/blog");
    let stderr = deploy(&hub, 1, &own, &[]);
    assert!(stderr.contains("host shop.test is served by blog"), "{stderr}");

    site.kubectl(&["delete", "ingress/blog"]);
    deploy(&hub, 0, &own, &[]);
    let other = project();
    for name in ["--name=shop", "--name=store"] {
        let stderr = deploy(&hub, 1, &other, &[name]);
        assert!(stderr.contains("error: the app shop belongs to another project"), "{stderr}");
    }

    // The publisher compares only with the tag that it moves.
    hub.coracle(0, &["deploy", text(other.path()), "--channel=canary"]);
    let (_, stderr) = hub.coracle(1, &["channel", "promote", "shop:canary", "stable"]);
    assert!(stderr.contains("berlin: the version needs --yes, because the app shop belongs to another"), "{stderr}");
}

#[test]
fn secret_of_the_site_outlasts_a_new_and_a_failed_version() {
    let hub = Hub::start();
    let site = hub.add_site("berlin", &[]);
    let project = project();
    deploy(&hub, 0, &project, &["--env=TILL=default"]);
    let secrets = project.path().join("berlin.env");
    fs::write(&secrets, "TILL=berlin").expect("write secrets");
    expect_exit(0, &mut cli(&site, &["secret", "set", "--app=shop", "--env-file", text(&secrets)]));

    deploy(&hub, 0, &project, &["--env=TILL=default", "--env=VERSION=second"]);
    let second = template(&site);
    assert!(second.contains("second") && !second.contains("TILL"), "{second}");

    let invalid = json!({"selector": {"matchLabels": {"a": "b"}}, "template": {}});
    hub.publish(1, &[object("apps/v1", "Deployment", "invalid", &invalid)], &["--yes"]);
    assert_eq!(template(&site), second);
}

#[test]
fn rollback_past_a_migration_needs_consent_and_a_failure_names_its_migrations() {
    let hub = Hub::start();
    let site = hub.add_site("berlin", &[]);
    let project = project();
    let migrations = tempfile::tempdir().expect("create directory");
    let migrate = |code, name: &str, flags: &[&str]| {
        fs::write(migrations.path().join(format!("{name}.sql")), format!("CREATE TABLE t{name} (x);")).expect("write");
        deploy(&hub, code, &project, &[&["--migrations", text(migrations.path())], flags].concat())
    };
    migrate(0, "1_a", &[]);
    migrate(0, "2_b", &[]);

    let (_, stderr) = hub.coracle(1, &["channel", "rollback", CHANNEL]);
    assert!(stderr.contains("needs --yes, because shop lacks the applied migrations 2_b"), "{stderr}");

    // The first revision still has its ConfigMap.
    let (_, stderr) = expect_exit(1, &mut cli(&site, &["rollback", "shop"]));
    assert!(stderr.contains("this rollback lacks the applied migrations 2_b") && stderr.contains("--yes"), "{stderr}");
    expect_exit(0, &mut cli(&site, &["rollback", "shop", "--yes", "--timeout=60"]));

    let stderr = migrate(1, "3_c", &["--health=/missing"]);
    assert!(stderr.contains("keeps the changes of 3_c") && stderr.contains("coracle migrations restore"), "{stderr}");
}
