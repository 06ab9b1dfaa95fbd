//! `coracle site unfollow`.

use super::{CHANNEL, Hub, text};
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
