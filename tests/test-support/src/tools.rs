//! Locates the programs that `scripts/setup.sh test` puts in `.tools/bin`, and the Wasm guests.

use std::{env, ffi::OsString, path::PathBuf};

/// Skips the rest of the test unless the [`tool`](crate::tool) is installed.
///
/// # Panics
/// Panics instead of skipping when `CI=true` or `REQUIRE_SETUP=true`.
#[macro_export]
macro_rules! require_tool {
    ($name:literal) => {
        $crate::skip_unless!($crate::has_tool($name), "requires {}; see `scripts/setup.sh test`", $name)
    };
}

/// Returns the root of the checkout. It is found at run time, so that a cached test binary works in any clone.
pub fn checkout() -> PathBuf {
    let dir = env::var_os("CARGO_MANIFEST_DIR").map_or_else(env::current_dir, |dir| Ok(dir.into()));
    let dir = dir.expect("get current directory");
    dir.ancestors().find(|dir| dir.join("Cargo.lock").exists()).unwrap_or(&dir).to_owned()
}

/// Returns the path of a guest, and builds the guests if it is missing.
///
/// # Panics
/// Panics if the build fails.
pub fn guest_file(name: &str) -> PathBuf {
    let file = checkout().join(format!("wasm-examples/target/guests/{name}.wasm"));
    let script = checkout().join("scripts/guests.sh");

    let lock = std::fs::File::open(&script).expect("open guests.sh");
    lock.lock().expect("lock guests.sh");
    let build = (!file.exists()).then(|| std::process::Command::new(&script).status());
    lock.unlock().expect("unlock guests.sh");

    assert!(file.exists(), "{} is missing after guests.sh: {build:?}", file.display());
    file
}

/// Returns the path of a program, or of the directory `cni`, which has the reference CNI plugins.
///
/// # Panics
/// Panics if it is not installed.
#[track_caller]
pub fn tool(name: &str) -> PathBuf {
    assert!(has_tool(name), "{name} is missing: `scripts/setup.sh test` installs it");
    tools_dir().join(name)
}

/// Returns whether [`tool`] would find the program.
pub fn has_tool(name: &str) -> bool {
    tools_dir().join(name).exists()
}

/// Returns a `PATH` that starts with the tools, for child processes that run them by name.
pub fn path_with_tools() -> OsString {
    let mut path = tools_dir().into_os_string();
    path.push(":");
    path.push(env::var_os("PATH").unwrap_or_default());
    path
}

fn tools_dir() -> PathBuf {
    checkout().join(".tools/bin")
}
