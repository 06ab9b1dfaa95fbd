//! Checks the dependencies between crates, as `cargo metadata` reports them, against the rules in `ARCHITECTURE.md`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use serde_json::Value;

/// Each directory of `src`, with the other groups that its crates may depend on. Those are always earlier in the list.
const GROUPS: &[(&str, &[&str])] = &[
    ("util", &[]),
    ("api", &["util"]),
    ("image", &["util"]),
    ("store", &["util", "api"]),
    ("network", &["util", "api"]),
    ("control-plane", &["util", "api", "image", "store"]),
    ("wasm", &["util", "api", "image", "network"]),
    ("node", &["util", "api", "image", "network", "wasm"]),
    ("apps", &["util", "api", "image", "wasm"]),
    ("fleet", &["util", "api", "image", "store", "control-plane", "apps"]),
    ("cmd", &["util", "api", "image", "store", "network", "control-plane", "wasm", "node", "apps", "fleet"]),
];

/// Crates, with the crates that they must not reach, even through others, although their groups would allow it.
const FORBIDDEN: &[(&[&str], &[&str])] = &[
    // API types are pure functions.
    (&["apimachinery", "cel", "apis"], &["component-base", "fs-utils", "net-utils", "api-client", "cri"]),
    // Components access objects only through the API.
    (&["controller-manager", "scheduler"], &["storage", "apiserver", "admission", "auth"]),
    (&["agent", "dashboard"], &["storage", "apiserver", "server"]),
    // The API server sees the store only through the `Store` trait.
    (&["apiserver", "etcd", "keyvalue", "sqlite-store", "registry"], &["raft"]),
    // The kubelet needs only CRI from a runtime.
    (&["kubelet", "agent", "server"], &["runtime", "runtime-wasm", "runtime-oci", "images"]),
    // Volumes, plugins and the node's client know no Pod workers.
    (&["kubelet-base", "kubelet-plugins", "kubelet-volumes", "node-client"], &["kubelet"]),
    // The runtime has no credentials for the API.
    (&["runtime"], &["api-client", "kubelet"]),
    // The current interfaces know nothing of old ABIs.
    (&["wasm-capabilities"], &["wasm-compat"]),
    (&["runtime-oci"], &["runtime-wasm", "images"]),
    (&["server"], &["agent", "kubelet"]),
    // The commands that only use a cluster's API must build without the cluster.
    (&["client"], &["daemon", "server", "agent", "runtime", "kubelet"]),
    // A server rolls apps out, but has neither their subcommands nor their builds.
    (&["daemon"], &["client", "project"]),
    // The registry shares only the formats with the nodes' image store.
    (&["registry", "apiserver"], &["images"]),
];

/// Third-party libraries, with the only crates that may depend on them.
const BELONGS_TO: &[(&str, &[&str])] = &[
    ("openraft", &["raft"]),
    ("rocksdb", &["storage", "raft"]),
    ("wasmtime", &["runtime-wasm", "wasm-linker", "wasm-capabilities", "wasm-compat", "wasm-compiler"]),
    ("wasmtime-wasi", &["runtime-wasm", "wasm-linker", "wasm-capabilities", "wasm-compat"]),
    ("wasmtime-wasi-http", &["runtime-wasm", "wasm-compat"]),
    ("libcontainer", &["runtime-oci"]),
    ("yaml_serde", &["yaml"]),
    ("serde-saphyr", &[]),
];

/// Libraries that parse a command line or draw on a terminal. Only `cmd` may depend on them.
const TERMINAL_LIBRARIES: [&str; 3] = ["clap", "console", "indicatif"];
/// The groups that report events instead of printing.
const SILENT_GROUPS: [&str; 2] = ["apps", "fleet"];

/// The crates of the workspace, by name.
struct Workspace(BTreeMap<String, Crate>);

struct Crate {
    /// `None` for the benchmarks and the test tools, which may depend on anything.
    group: Option<String>,
    /// Normal dependencies. Dev and build dependencies are unrestricted.
    dependencies: BTreeSet<String>,
    /// The root file of its library, or else of its binary.
    root: PathBuf,
}

impl Workspace {
    fn load() -> Self {
        let output = Command::new(env!("CARGO"))
            .args(["metadata", "--format-version", "1", "--no-deps", "--offline"])
            .current_dir(crate::cluster::root())
            .output()
            .expect("cargo runs");
        let metadata: Value = serde_json::from_slice(&output.stdout).expect("cargo's JSON");
        let text = |value: &Value| value.as_str().expect("a string").to_owned();
        let root = text(&metadata["workspace_root"]);

        let mut crates = BTreeMap::new();
        for package in metadata["packages"].as_array().expect("packages") {
            let manifest = text(&package["manifest_path"]);
            let group = group_of(Path::new(&manifest).strip_prefix(&root).expect("a path in the workspace"));
            let all = package["dependencies"].as_array().expect("dependencies");
            let normal = all.iter().filter(|dependency| dependency["kind"].is_null());
            let dependencies = normal.map(|dependency| text(&dependency["name"])).collect();
            let root = text(&package["targets"][0]["src_path"]).into();
            crates.insert(text(&package["name"]), Crate { group, dependencies, root });
        }
        Self(crates)
    }

    /// Returns the dependencies that [`GROUPS`] does not allow, as `FROM -> TO`.
    fn upward_dependencies(&self) -> Vec<String> {
        let groups: BTreeMap<&str, &[&str]> = GROUPS.iter().copied().collect();
        let mut found = Vec::new();
        for (name, package) in &self.0 {
            let Some(group) = package.group.as_deref() else { continue };
            let allowed = groups.get(group).unwrap_or_else(|| panic!("{name} is in the unknown group {group}"));

            for dependency in &package.dependencies {
                let Some(target) = self.0.get(dependency) else { continue };
                if !target.group.as_deref().is_some_and(|target| target == group || allowed.contains(&target)) {
                    found.push(format!("{name} -> {dependency}"));
                }
            }
        }
        found
    }

    fn reaches(&self, from: &str, to: &str) -> bool {
        let mut pending = vec![from];
        let mut visited = BTreeSet::new();
        while let Some(name) = pending.pop() {
            if visited.insert(name) {
                pending.extend(self.0.get(name).iter().flat_map(|package| &package.dependencies).map(String::as_str));
            }
        }
        visited.contains(to)
    }
}

/// Returns the group of the crate with this manifest path, which is relative to the workspace.
fn group_of(manifest: &Path) -> Option<String> {
    let parts: Vec<&str> = manifest.iter().filter_map(|part| part.to_str()).collect();
    match parts[..] {
        ["Cargo.toml"] => Some("cmd".to_owned()),
        ["raft", ..] => Some("store".to_owned()),
        ["src", group, _, "Cargo.toml"] => Some(group.to_owned()),
        ["bench" | "tests", ..] => None,
        _ => panic!("{} is in no group", manifest.display()),
    }
}

/// Returns whether the code below `dir` has `code` outside a comment. Other crates' directories are left out.
fn has_code(dir: &Path, code: &str) -> bool {
    let is_match = |line: &str| !line.trim_start().starts_with("//") && line.contains(code);
    let mut paths = fs::read_dir(dir).expect("a directory").map(|entry| entry.expect("an entry").path());
    paths.any(|path| match fs::read_to_string(&path) {
        Ok(text) => text.lines().any(is_match),
        Err(_) => path.is_dir() && !path.join("Cargo.toml").exists() && has_code(&path, code),
    })
}

#[test]
fn crates_without_unsafe_code_forbid_it() {
    for (name, package) in &Workspace::load().0 {
        let is_forbidden = fs::read_to_string(&package.root).unwrap().contains("#![forbid(unsafe_code)]");
        let has_unsafe = has_code(package.root.parent().unwrap(), "unsafe ");
        assert!(is_forbidden || has_unsafe, "{name} lacks #![forbid(unsafe_code)]");
    }
}

#[test]
fn only_cmd_has_a_command_line() {
    for (name, package) in &Workspace::load().0 {
        let may_have_one = name == "workspace-hack" || package.group.as_deref().is_none_or(|group| group == "cmd");
        for library in TERMINAL_LIBRARIES {
            assert!(may_have_one || !package.dependencies.contains(library), "{name} depends on {library}");
        }
    }
}

/// Clippy rejects the printing macros in all crates.
#[test]
fn builds_rollouts_and_fleets_print_nothing() {
    let workspace = Workspace::load();
    let writes = |package: &Crate| {
        ["stdout()", "stderr()"].iter().any(|stream| has_code(package.root.parent().unwrap(), &format!("{stream}.")))
    };
    assert!(writes(&workspace.0["cli-base"]));

    for (name, package) in &workspace.0 {
        let is_silent = package.group.as_deref().is_some_and(|group| SILENT_GROUPS.contains(&group));
        assert!(!is_silent || !writes(package), "{name} writes to a standard stream");
    }
}

#[test]
fn groups_are_ordered() {
    for (index, (group, allowed)) in GROUPS.iter().enumerate() {
        for lower in *allowed {
            assert!(GROUPS[..index].iter().any(|(name, _)| name == lower), "{lower} is not below {group}");
        }
    }
}

#[test]
fn no_crate_depends_on_a_higher_group() {
    assert_eq!(Workspace::load().upward_dependencies(), [""; 0]);
}

#[test]
fn upward_sideways_and_test_tool_dependencies_are_detected() {
    for (from, to) in [("net-utils", "apimachinery"), ("kubelet", "storage"), ("cli", "test-support")] {
        let mut workspace = Workspace::load();
        workspace.0.get_mut(from).expect("a crate").dependencies.insert(to.to_owned());
        assert_eq!(workspace.upward_dependencies(), [format!("{from} -> {to}")]);
    }
}

#[test]
fn components_stay_behind_their_interfaces() {
    let workspace = Workspace::load();
    assert!(workspace.reaches("coracle", "storage"));

    for (sources, targets) in FORBIDDEN {
        for source in *sources {
            for target in *targets {
                assert!(workspace.0.contains_key(*source), "{source} is not a crate");
                assert!(workspace.0.contains_key(*target), "{target} is not a crate");
                assert!(!workspace.reaches(source, target), "{source} must not depend on {target}");
            }
        }
    }
}

#[test]
fn client_links_none_of_the_large_libraries() {
    let workspace = Workspace::load();
    for library in ["openraft", "rocksdb", "wasmtime", "libcontainer"] {
        assert!(workspace.reaches("coracle", library), "{library} is unused");
        assert!(!workspace.reaches("client", library), "client must not depend on {library}");
    }
}

#[test]
fn libraries_stay_behind_the_crate_that_owns_them() {
    for (name, package) in &Workspace::load().0 {
        for (library, owners) in BELONGS_TO {
            let is_allowed = !package.dependencies.contains(*library) || owners.contains(&name.as_str());
            assert!(is_allowed, "{name} names {library}, which belongs to {owners:?}");
        }
    }
}
