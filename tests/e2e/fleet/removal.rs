//! `coracle site unfollow`.

use super::{CHANNEL, Hub, shop, text};
use crate::{
    cluster::guest,
    developer_loop::{cli, expect_exit},
};

#[test]
fn removed_app_keeps_its_data_unless_that_is_deleted_too() {
    let hub = Hub::start();
    let site = hub.add_site("berlin", &[]);
    let on_site = |arguments: &[&str]| expect_exit(0, &mut cli(&site, arguments)).0;
    let names = |kind: &str| site.kubectl(&["get", kind, "-o", "name"]);
    let component = guest("probe-spin.wasm");
    hub.set_secrets(0, "berlin", "TOKEN=1");
    hub.coracle(
        0,
        &[
            "deploy",
            text(&component),
            "--name=shop",
            "--channel=stable",
            "--volume=data:/data",
            "--annotation=coracle.dev/sqlite=cluster",
        ],
    );
    for app in ["shop", "other"] {
        on_site(&["sql", app, "CREATE TABLE orders AS SELECT 'kept' AS item"]);
        on_site(&["kv", "--store", &format!("{app}/default"), "set", "key", "kept"]);
    }

    hub.coracle(0, &["site", "unfollow", "shop", "berlin"]);
    assert!(names("deployments").contains("shop"));
    hub.coracle(0, &["site", "unfollow", CHANNEL, "berlin", "--prune"]);
    assert_eq!(names("deployments"), "");

    hub.coracle(0, &["site", "follow", CHANNEL, "berlin"]);
    hub.coracle(0, &["channel", "status", CHANNEL, "--wait"]);
    assert!(names("deployments").contains("shop"));
    assert!(on_site(&["sql", "shop", "SELECT item FROM orders"]).contains("kept"));

    let delete = ["site", "unfollow", "shop", "berlin", "--prune", "--delete-data"];
    assert!(hub.coracle(1, &delete).1.contains("pass --yes"));
    hub.coracle(0, &[&delete[..], &["--yes"]].concat());
    let databases = on_site(&["sql", "list"]);
    assert!(databases.contains("other") && !databases.contains("shop"), "{databases}");
    let keys = |app: &str| on_site(&["kv", "--store", &format!("{app}/default"), "list"]);
    assert!(keys("other").contains("key") && !keys("shop").contains("key"));
    assert_eq!(names("secrets"), "");
    site.wait_for("delete", "persistentvolumeclaim/data");
}

#[test]
fn deletion_ends_at_once_and_keeps_the_data_of_an_app_that_another_channel_has() {
    let hub = Hub::start();
    let site = hub.add_site("berlin", &[]);
    let sql = |statement: &str| expect_exit(0, &mut cli(&site, &["sql", "cluster:shop", statement])).0;
    hub.coracle(0, &["site", "follow", "other:stable", "berlin"]);
    for channel in [CHANNEL, "other:stable"] {
        hub.publish_to(channel, 0, &shop("1"), &[]);
    }
    sql("CREATE TABLE orders AS SELECT 'kept' AS item");

    // As from a shell variable that is not set.
    hub.coracle(2, &["site", "unfollow", "shop", "--selector=", "--prune", "--delete-data", "--yes"]);
    let (_, stderr) = hub.coracle(0, &["site", "unfollow", "shop", "berlin", "--prune", "--delete-data", "--yes"]);
    assert!(stderr.contains("Deployment shop was not pruned, so its data stays"), "{stderr}");

    hub.coracle(0, &["site", "unfollow", "other", "berlin", "--prune"]);
    assert!(sql("SELECT item FROM orders").contains("kept"));
}
