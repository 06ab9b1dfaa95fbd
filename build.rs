//! Records the commit of a release binary, and passes linker options that shrink it where the toolchain supports them.

use std::{env, path::Path, process::Command};

const COMMIT: &str = "CORACLE_BUILD_COMMIT";

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let is = |name: &str, value: &str| env::var(name).is_ok_and(|actual| actual == value);

    if is("PROFILE", "release") {
        record_commit();
    }

    // rustc links with LLD on this target unless another linker is configured.
    let target = "x86_64-unknown-linux-gnu";
    let has_default_linker = env::var_os("RUSTC_LINKER").is_none() && is("CARGO_ENCODED_RUSTFLAGS", "");
    if !(is("PROFILE", "release") && is("HOST", target) && is("TARGET", target) && has_default_linker) {
        return;
    }

    println!("cargo::rustc-link-arg-bins=-Wl,--icf=all");
    // Moves cold functions out of the pages that the others keep resident.
    println!("cargo::rustc-link-arg-bins=-Wl,-z,keep-text-section-prefix");
    // The loader reads every relocation, so packing them also saves 6 MB of resident memory.
    if glibc_version().is_some_and(|version| version >= (2, 36)) {
        println!("cargo::rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
    }
}

/// Stands in for the Makefile, as in `cargo install`. In a dev build, each commit would recompile the end-to-end tests.
fn record_commit() {
    println!("cargo::rerun-if-env-changed={COMMIT}");
    if env::var_os(COMMIT).is_some() || !Path::new(".git").exists() {
        return;
    }

    println!("cargo::rerun-if-changed=.git/logs/HEAD");
    if let Ok(output) =
        Command::new("git").args(["describe", "--always", "--abbrev=12", "--dirty", "--exclude=*"]).output()
    {
        println!("cargo::rustc-env={COMMIT}={}", String::from_utf8_lossy(&output.stdout).trim());
    }
}

fn glibc_version() -> Option<(u32, u32)> {
    let output = Command::new("getconf").arg("GNU_LIBC_VERSION").output().ok()?;
    let mut numbers = str::from_utf8(&output.stdout).ok()?.trim().strip_prefix("glibc ")?.split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}
