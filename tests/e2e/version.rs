//! The version that the binary, the API server and the release scripts report.

use std::process::Command;

use serde_json::Value;

use crate::{
    cluster::{Cluster, coracle, root},
    developer_loop::expect_exit,
};

const CARGO_VERSION: &str = env!("CARGO_PKG_VERSION");

#[test]
fn binary_server_and_kubelet_report_one_version_of_kubernetes_1_36() {
    let cluster = Cluster::up();
    let expected = format!("v1.36.0+coracle.1.{CARGO_VERSION}");

    let reported: Value = serde_json::from_str(&cluster.kubectl(&["version", "-o", "json"])).expect("JSON");
    assert_eq!(reported["serverVersion"]["gitVersion"], expected);
    assert_eq!(cluster.field("node/node", ".status.nodeInfo.kubeletVersion"), expected);
    assert_eq!(expect_exit(0, coracle().arg("--version")).0, format!("coracle {expected}\n"));
}

#[test]
fn version_names_the_commit_of_the_build() {
    // `make` sets it for the build and for the tests.
    let commit = std::env::var("CORACLE_BUILD_COMMIT").ok().filter(|commit| !commit.is_empty());

    let line =
        format!("coracle v1.36.0+coracle.1.{CARGO_VERSION} (commit {})\n", commit.as_deref().unwrap_or("unknown"));
    assert_eq!(expect_exit(0, coracle().arg("version")).0, line);
    let json: Value = serde_json::from_str(&expect_exit(0, coracle().args(["version", "-o", "json"])).0).expect("JSON");
    assert_eq!(json["commit"].as_str(), commit.as_deref());
}

#[test]
fn release_tag_must_match_the_cargo_version() {
    let check = |code, tag: &str| expect_exit(code, Command::new(root().join("packaging/version.sh")).arg(tag));

    assert_eq!(check(0, &format!("v{CARGO_VERSION}")).0.trim(), CARGO_VERSION);
    assert!(check(1, &format!("v{CARGO_VERSION}1")).1.contains("does not match"));
}
