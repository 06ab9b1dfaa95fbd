//! Cargo resolves `[build-dependencies]` only for a package that has a build script.

fn main() {
    // Without such a line Cargo reruns the script, and rebuilds every dependent, when any modification time changes.
    println!("cargo::rerun-if-env-changed=TARGET");
}
