//! Checks that `workspace-hack` unifies features, so that `cargo test -p CRATE` recompiles no dependency.

use std::{collections::BTreeSet, process::Command};

/// The lines of `cargo tree`, each `PACKAGE VERSION [FEATURES]`. An explicit target keeps build dependencies apart.
fn cargo_tree(arguments: &[&str]) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args([
            "tree",
            "--offline",
            "--target",
            "x86_64-unknown-linux-gnu",
            "--prefix",
            "none",
            "--format",
            "{p} [{f}]",
        ])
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
    let workspace = cargo_tree(&["--workspace"]);
    let members = cargo_tree(&["--workspace", "--depth", "0"]);

    for member in members.iter().filter_map(|line| line.split(' ').next()) {
        let alone = cargo_tree(&["-p", member]);
        let differing: Vec<_> = alone.difference(&workspace).collect();
        assert!(differing.is_empty(), "for {member}, add the workspace's features to workspace-hack: {differing:#?}");
    }
}
