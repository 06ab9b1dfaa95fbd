//! Checks that `workspace-hack` unifies features, so that `cargo test -p CRATE` recompiles no dependency, and the client's
//! dependencies on other systems.

use std::{collections::BTreeSet, process::Command};

const LINUX: &str = "x86_64-unknown-linux-gnu";

/// The lines of `cargo tree`, each `PACKAGE VERSION [FEATURES]`. An explicit target keeps build dependencies apart.
fn cargo_tree(target: &str, arguments: &[&str]) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--locked", "--target", target, "--prefix", "none", "--format", "{p} [{f}]"])
        .args(arguments)
        .current_dir(crate::cluster::root())
        .output()
        .expect("run cargo");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let lines = String::from_utf8_lossy(&output.stdout);
    lines.lines().filter(|line| !line.is_empty()).map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

#[test]
fn each_crate_resolves_the_same_features_as_the_workspace() {
    let workspace = cargo_tree(LINUX, &["--workspace"]);
    let members = cargo_tree(LINUX, &["--workspace", "--depth", "0"]);

    for member in members.iter().filter_map(|line| line.split(' ').next()) {
        let alone = cargo_tree(LINUX, &["-p", member]);
        let differing: Vec<_> = alone.difference(&workspace).collect();
        assert!(differing.is_empty(), "for {member}, add the workspace's features to workspace-hack: {differing:#?}");
    }
}

#[test]
fn client_for_other_systems_has_no_library_of_a_host() {
    for target in ["x86_64-pc-windows-gnu", "aarch64-apple-darwin"] {
        let tree = cargo_tree(target, &["-p", "client", "--edges", "no-dev"]);
        let libraries = ["wasmtime", "rocksdb", "librocksdb", "nix ", "inotify", "netlink", "workspace-hack"];
        let found = Vec::from_iter(tree.iter().filter(|line| libraries.iter().any(|name| line.starts_with(name))));
        assert!(found.is_empty(), "{target}: {found:#?}");
    }
}
