//! Checks the crate layering against `cargo metadata`.
//!
//! A crate may depend only on the workspace crates listed for it, and some libraries are restricted to specific crates.
//! Record every new dependency edge both here and in `ARCHITECTURE.md`.

use std::{
    collections::{BTreeMap, BTreeSet},
    process::Command,
};

use serde_json::Value;

/// Each workspace crate, with the workspace crates that it may depend on.
const EDGES: &[(&str, &[&str])] = &[
    ("apimachinery", &[]),
    ("component-base", &[]),
    ("api-client", &["apimachinery"]),
    ("fs-utils", &[]),
    ("net-utils", &[]),
    ("mount-utils", &["fs-utils"]),
    ("bootstrap-token", &["component-base"]),
    ("encryption", &["component-base", "fs-utils"]),
    ("cel", &["apimachinery"]),
    ("apis", &["cel", "apimachinery"]),
    ("storage", &["apimachinery", "fs-utils"]),
    ("raft", &["storage", "component-base", "apimachinery"]),
    ("auth", &["apimachinery", "component-base", "bootstrap-token", "fs-utils"]),
    ("auth-plugins", &["component-base", "fs-utils", "auth", "cel", "apimachinery", "net-utils"]),
    ("admission", &["cluster-network", "auth", "apis", "apimachinery", "component-base"]),
    ("cri", &["component-base", "apimachinery", "fs-utils", "net-utils"]),
    ("cri-streaming", &["net-utils", "cri", "component-base"]),
    ("runtime-ipc", &["net-utils"]),
    ("cni", &["fs-utils", "apimachinery", "cluster-network", "netlink", "nftables"]),
    (
        "apiserver",
        &[
            "fs-utils",
            "service-traffic",
            "cluster-network",
            "storage",
            "auth",
            "auth-plugins",
            "admission",
            "apis",
            "cel",
            "apimachinery",
            "component-base",
            "net-utils",
        ],
    ),
    ("keyvalue", &["storage", "runtime-ipc", "component-base"]),
    ("etcd", &["storage", "apimachinery", "component-base", "net-utils"]),
    ("registry", &["raft", "storage", "auth", "component-base", "fs-utils"]),
    ("spin-app", &[]),
    ("disk-quota", &["fs-utils"]),
    ("wasm-capabilities", &["spin-app", "runtime-ipc", "fs-utils", "component-base", "disk-quota"]),
    ("image-reference", &[]),
    (
        "images",
        &["image-reference", "net-utils", "spin-app", "component-base", "apimachinery", "fs-utils", "mount-utils"],
    ),
    (
        "runtime-wasm",
        &[
            "wasm-shell",
            "disk-quota",
            "spin-app",
            "wasm-capabilities",
            "cri",
            "images",
            "cni",
            "component-base",
            "apimachinery",
            "cri-streaming",
            "runtime-ipc",
            "fs-utils",
            "mount-utils",
        ],
    ),
    ("wasm-shell", &["fs-utils", "disk-quota"]),
    ("runtime-oci", &["cri", "cni", "component-base", "apimachinery", "cri-streaming", "fs-utils", "mount-utils"]),
    (
        "runtime",
        &[
            "service-traffic",
            "cri",
            "images",
            "cluster-network",
            "runtime-wasm",
            "disk-quota",
            "runtime-oci",
            "cni",
            "component-base",
            "apimachinery",
            "cri-streaming",
            "runtime-ipc",
            "fs-utils",
            "mount-utils",
            "net-utils",
        ],
    ),
    ("event-recorder", &["component-base"]),
    ("component-helpers", &["apimachinery"]),
    (
        "controller-manager",
        &[
            "service-traffic",
            "cluster-network",
            "api-client",
            "component-helpers",
            "event-recorder",
            "apimachinery",
            "component-base",
            "bootstrap-token",
        ],
    ),
    ("scheduler", &["api-client", "component-helpers", "event-recorder", "cel", "apimachinery", "component-base"]),
    (
        "kubelet",
        &[
            "service-traffic",
            "cluster-network",
            "ingress-config",
            "image-reference",
            "api-client",
            "cri",
            "runtime-ipc",
            "component-helpers",
            "event-recorder",
            "apis",
            "apimachinery",
            "component-base",
            "cri-streaming",
            "fs-utils",
            "mount-utils",
            "net-utils",
        ],
    ),
    (
        "kube-proxy",
        &[
            "service-traffic",
            "api-client",
            "cni",
            "apimachinery",
            "cluster-network",
            "component-base",
            "runtime-ipc",
            "net-utils",
            "nftables",
        ],
    ),
    ("cluster-network", &[]),
    ("service-traffic", &["component-base"]),
    ("lan-discovery", &[]),
    ("netlink", &[]),
    ("nftables", &["netlink"]),
    ("node-network", &["api-client", "cluster-network", "component-base", "netlink", "nftables"]),
    (
        "node-tunnel",
        &["api-client", "cluster-network", "cni", "component-base", "net-utils", "netlink", "nftables", "runtime-ipc"],
    ),
    ("network-policy", &["api-client", "apimachinery", "cluster-network", "component-base", "nftables"]),
    ("ingress-config", &[]),
    ("ingress-controller", &["api-client", "apimachinery", "component-base", "event-recorder", "ingress-config"]),
    (
        "ingress-proxy",
        &["service-traffic", "api-client", "cluster-network", "component-base", "ingress-config", "net-utils"],
    ),
    ("dashboard", &["bootstrap-token", "component-base", "net-utils"]),
    ("dns", &["api-client", "component-base", "net-utils"]),
    (
        "server",
        &[
            "lan-discovery",
            "api-client",
            "cluster-network",
            "raft",
            "encryption",
            "etcd",
            "event-recorder",
            "keyvalue",
            "runtime-ipc",
            "registry",
            "storage",
            "auth",
            "auth-plugins",
            "admission",
            "apiserver",
            "apis",
            "controller-manager",
            "ingress-controller",
            "scheduler",
            "apimachinery",
            "component-base",
            "bootstrap-token",
            "fs-utils",
            "net-utils",
        ],
    ),
    (
        "agent",
        &[
            "lan-discovery",
            "service-traffic",
            "api-client",
            "kubelet",
            "kube-proxy",
            "dns",
            "encryption",
            "cluster-network",
            "event-recorder",
            "node-network",
            "node-tunnel",
            "network-policy",
            "ingress-config",
            "ingress-proxy",
            "cni",
            "apimachinery",
            "component-base",
            "bootstrap-token",
            "runtime-ipc",
            "fs-utils",
            "net-utils",
        ],
    ),
    (
        "cli",
        &[
            "net-utils",
            "mount-utils",
            "auth-plugins",
            "dashboard",
            "nftables",
            "node-network",
            "server",
            "agent",
            "cluster-network",
            "runtime",
            "images",
            "cri",
            "kubelet",
            "apimachinery",
            "component-base",
            "bootstrap-token",
            "fs-utils",
            "api-client",
            "spin-app",
        ],
    ),
    ("coracle", &["cli"]),
    ("bench", &["etcd", "raft", "cri", "component-base", "net-utils", "nemesis"]),
    ("power-cuts", &["raft", "storage"]),
    ("nemesis", &["etcd", "mount-utils"]),
    ("fuzzer", &[]),
    ("test-support", &[]),
    ("base2histogram", &[]),
    ("workspace-hack", &[]),
];

/// Third-party libraries, with the only crates that may depend on them.
const BELONGS_TO: &[(&str, &[&str])] = &[
    ("openraft", &["raft"]),
    ("rocksdb", &["storage", "raft"]),
    ("wasmtime", &["runtime-wasm", "wasm-capabilities", "images"]),
    ("wasmtime-wasi", &["runtime-wasm", "wasm-capabilities"]),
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

/// Returns the normal dependencies of a package. Dev and build dependencies are unrestricted.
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
