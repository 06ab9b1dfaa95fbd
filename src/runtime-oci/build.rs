//! Lets libseccomp become a part of the program, which then runs where it is not installed: the linker is shown a folder
//! with nothing but the archive before it looks into the system's own. Where there is no archive it takes the shared one.

use std::{env, fs, os::unix::fs::symlink, path::PathBuf, process::Command};

const ARCHIVE: &str = "libseccomp.a";

fn main() {
    println!("cargo::rerun-if-env-changed=CC");
    // Cross-compilers know their own.
    let compiler = env::var("CC").unwrap_or_else(|_| "cc".to_owned());
    let said = Command::new(compiler).arg(format!("-print-file-name={ARCHIVE}")).output();
    let path = said.ok().and_then(|said| String::from_utf8(said.stdout).ok()).map(|path| PathBuf::from(path.trim()));
    // One that it does not know it repeats.
    let Some(archive) = path.filter(|path| path.is_absolute() && path.exists()) else { return };
    let folder = PathBuf::from(env::var_os("OUT_DIR").expect("cargo says it"));
    let link = folder.join(ARCHIVE);
    // It may be there from another build.
    let _ = fs::remove_file(&link);
    if symlink(archive, link).is_ok() {
        println!("cargo::rustc-link-search=native={}", folder.display());
    }
}
