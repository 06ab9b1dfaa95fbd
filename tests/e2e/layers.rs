//! The layers of the design, held against what cargo says.
//!
//! A crate may use what is listed for it, and nothing else of ours; some libraries belong to one crate alone. A new edge
//! is a decision: it is written here, and in `ARCHITECTURE.md`, or it is not made.

use std::{
    collections::{BTreeMap, BTreeSet},
    process::Command,
};

use serde_json::Value;

/// Each of our crates, with those of ours that it may use.
const EDGES: &[(&str, &[&str])] = &[
    ("apimachinery", &[]),
    ("component-base", &[]),
    ("cel", &["apimachinery"]),
    ("apis", &["cel", "apimachinery"]),
    ("storage", &["component-base", "apimachinery"]),
    ("raft", &["storage", "component-base", "apimachinery"]),
    ("auth", &["apimachinery", "component-base"]),
    ("admission", &["auth", "apis", "apimachinery", "component-base"]),
    ("cri", &["component-base", "apimachinery"]),
    ("cni", &["component-base", "apimachinery"]),
    ("apiserver", &["storage", "auth", "admission", "apis", "cel", "apimachinery", "component-base"]),
    ("etcd", &["storage", "apimachinery", "component-base"]),
    ("images", &["cri", "component-base", "apimachinery"]),
    ("runtime-wasm", &["cri", "images", "cni", "component-base", "apimachinery"]),
    ("runtime-oci", &["cri", "cni", "component-base", "apimachinery"]),
    ("runtime", &["cri", "images", "runtime-wasm", "runtime-oci", "cni", "component-base", "apimachinery"]),
    ("controller-manager", &["scheduler", "apimachinery", "component-base"]),
    ("scheduler", &["cel", "apimachinery", "component-base"]),
    ("kubelet", &["cri", "scheduler", "apis", "apimachinery", "component-base"]),
    ("kube-proxy", &["cri", "cni", "apimachinery", "component-base"]),
    ("dns", &["apimachinery", "component-base"]),
    (
        "server",
        &[
            "raft",
            "etcd",
            "storage",
            "auth",
            "admission",
            "apiserver",
            "apis",
            "controller-manager",
            "scheduler",
            "apimachinery",
            "component-base",
        ],
    ),
    ("agent", &["kubelet", "kube-proxy", "dns", "cri", "cni", "apimachinery", "component-base"]),
    ("cli", &["server", "agent", "runtime", "images", "cri", "kubelet", "apimachinery", "component-base"]),
    ("coracle", &["cli"]),
    ("bench", &["etcd", "raft", "cri", "component-base"]),
    ("power-cuts", &["raft", "storage"]),
    ("nemesis", &["etcd"]),
    ("base2histogram", &[]),
    ("workspace-hack", &[]),
];

/// Libraries that only these crates may name.
const BELONGS_TO: &[(&str, &[&str])] = &[
    ("openraft", &["raft"]),
    ("rocksdb", &["storage", "raft"]),
    ("wasmtime", &["runtime-wasm", "images"]),
    ("wasmtime-wasi", &["runtime-wasm"]),
    ("wasmtime-wasi-http", &["runtime-wasm"]),
    ("libcontainer", &["runtime-oci"]),
];

fn packages() -> Vec<Value> {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--format-version", "1", "--no-deps", "--offline"])
        .current_dir(crate::cluster::root())
        .output()
        .expect("cargo runs");
    let metadata: Value = serde_json::from_slice(&output.stdout).expect("cargo's JSON");
    metadata["packages"].as_array().expect("packages").clone()
}

/// The normal dependencies of a package; those of tests may be anything.
fn dependencies(package: &Value) -> BTreeSet<&str> {
    let all = package["dependencies"].as_array().expect("dependencies");
    all.iter()
        .filter(|dependency| dependency["kind"].is_null())
        .filter_map(|dependency| dependency["name"].as_str())
        .filter(|name| *name != "workspace-hack")
        .collect()
}

#[test]
fn crates_use_only_what_their_layer_allows() {
    let allowed: BTreeMap<&str, &[&str]> = EDGES.iter().copied().collect();
    let packages = packages();
    let names: BTreeSet<&str> = packages.iter().filter_map(|package| package["name"].as_str()).collect();
    assert_eq!(names, allowed.keys().copied().collect(), "every crate is in the table and every row is a crate");
    for package in &packages {
        let name = package["name"].as_str().expect("a name");
        for dependency in dependencies(package).intersection(&names) {
            assert!(allowed[name].contains(dependency), "{name} may not use {dependency}");
        }
    }
}

/// Licences under which a dependency may be: permissive ones.
const LICENCES: &[&str] = &[
    "Apache-2.0",
    "Apache-2.0 WITH LLVM-exception",
    "MIT",
    "BSD-2-Clause",
    "BSD-3-Clause",
    "ISC",
    "Unicode-3.0",
    "Zlib",
];

/// Dependencies under other words, and why they may be used all the same.
const LICENCES_OF: &[(&str, &str)] = &[
    // Binds only those who change its own files; libcontainer's, and used as it is published.
    ("pathrs", "MPL-2.0 OR LGPL-3.0-or-later"),
    // MIT's text in a file, without its name; libcontainer's.
    ("rust-criu", ""),
];

/// Whether an SPDX expression can be met: all sides of every AND, one side of every OR; here OR stands in brackets where
/// both occur.
fn may_be_used(expression: &str) -> bool {
    let expression = expression.replace(['(', ')'], " ").replace('/', " OR ");
    expression.split(" AND ").all(|any| any.split(" OR ").any(|licence| LICENCES.contains(&licence.trim())))
}

#[test]
fn dependencies_have_licences_that_go_with_ours() {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--format-version", "1", "--offline", "--filter-platform", "x86_64-unknown-linux-gnu"])
        .current_dir(crate::cluster::root())
        .output()
        .expect("cargo runs");
    let metadata: Value = serde_json::from_slice(&output.stdout).expect("cargo's JSON");
    let refused: Vec<String> = metadata["packages"]
        .as_array()
        .expect("packages")
        .iter()
        .filter(|package| {
            let [name, licence] = ["name", "license"].map(|field| package[field].as_str().unwrap_or_default());
            !may_be_used(licence) && !LICENCES_OF.contains(&(name, licence))
        })
        .map(|package| format!("{} ({})", package["name"], package["license"]))
        .collect();
    assert!(refused.is_empty(), "not allowed: {refused:?}");
}

#[test]
fn libraries_stay_behind_the_crate_that_owns_them() {
    for package in &packages() {
        let name = package["name"].as_str().expect("a name");
        for (library, owners) in BELONGS_TO {
            let uses = dependencies(package).contains(library);
            assert!(!uses || owners.contains(&name), "{name} names {library}, which belongs to {owners:?}");
        }
    }
}
