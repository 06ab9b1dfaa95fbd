//! Links libseccomp statically, so that the binary runs on hosts without it. The linker searches a directory that holds
//! only the static archive before the system directories. If there is no archive, the shared library is used.

use std::{env, fs, os::unix::fs::symlink, path::PathBuf, process::Command};

const ARCHIVE: &str = "libseccomp.a";

fn main() {
    println!("cargo::rerun-if-env-changed=CC");
    // When cross-compiling, only the target's linker finds the archive of the right architecture.
    let compiler = env::var("RUSTC_LINKER").or_else(|_| env::var("CC")).unwrap_or_else(|_| "cc".to_owned());
    let output = Command::new(compiler).arg(format!("-print-file-name={ARCHIVE}")).output();
    let path =
        output.ok().and_then(|output| String::from_utf8(output.stdout).ok()).map(|path| PathBuf::from(path.trim()));

    // The compiler echoes the bare name if it cannot find the file.
    let Some(archive) = path.filter(|path| path.is_absolute() && path.exists()) else { return };
    let dir = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets OUT_DIR"));
    let link = dir.join(ARCHIVE);
    // An earlier build may have left the link.
    let _ = fs::remove_file(&link);
    if symlink(archive, link).is_ok() {
        println!("cargo::rustc-link-search=native={}", dir.display());
    }
}
