//! Compares the functions that wasmtime-wasi declares with those that are known to respect the quota.
//!
//! When an update adds a function, shadow it if it can allocate disk space, take a path or reach a device. Then list it here.

use std::{collections::BTreeSet, fs, path::Path, process::Command};

use serde_json::Value;

use super::{p2, p3};

const SHADOWED: &str = "append-via-stream create-directory-at link-at metadata-hash-at open-at read-via-stream \
    readlink-at remove-directory-at rename-at set-size set-times-at stat-at symlink-at unlink-file-at write-via-stream";
const UNSHADOWED: &str = "advise get-directories get-flags get-type is-same-object metadata-hash read-directory \
    set-times stat sync sync-data";
const SHADOWED_P2: &str = "read write";
const UNSHADOWED_P2: &str = "filesystem-error-code read-directory-entry";

const SHADOWED_P1: &str = "fd_close fd_fdstat_set_flags fd_filestat_set_size fd_pwrite fd_read fd_renumber fd_write \
    path_create_directory path_filestat_get path_filestat_set_times path_link path_open path_readlink \
    path_remove_directory path_rename path_symlink path_unlink_file";
const UNSHADOWED_P1: &str = "fd_advise fd_allocate fd_datasync fd_fdstat_get fd_fdstat_set_rights fd_filestat_get \
    fd_filestat_set_times fd_pread fd_prestat_dir_name fd_prestat_get fd_readdir fd_seek fd_sync fd_tell";

/// Reads files of the locked wasmtime-wasi package. A component linker cannot list its definitions.
fn read_sources<const N: usize>(paths: [&str; N]) -> [String; N] {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--format-version", "1", "--offline", "--filter-platform", "host-tuple"])
        .output()
        .expect("run cargo");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let metadata: Value = serde_json::from_slice(&output.stdout).expect("cargo's JSON");
    let packages = metadata["packages"].as_array().expect("packages");
    let package = packages.iter().find(|package| package["name"] == "wasmtime-wasi").expect("a dependency");
    let manifest = Path::new(package["manifest_path"].as_str().expect("a path"));
    paths.map(|path| fs::read_to_string(manifest.with_file_name(path)).expect(path))
}

fn names<'a>(lists: &[&'a str]) -> BTreeSet<&'a str> {
    lists.iter().flat_map(|list| list.split(' ')).collect()
}

fn wit_functions(wit: &str) -> BTreeSet<&str> {
    let declarations = wit.lines().filter(|line| line.contains(" func(") && !line.trim_start().starts_with("//"));
    declarations.filter_map(|line| Some(line.split_once(':')?.0.trim())).collect()
}

#[test]
fn every_function_of_wasi_filesystem_is_reviewed() {
    let [wit_p2, wit_p3] = read_sources(["src/p2/wit/deps/filesystem.wit", "src/p3/wit/deps/filesystem.wit"]);

    // A definition under another version would not replace wasmtime's.
    for (wit, interface) in [(&wit_p2, p2::INTERFACE), (&wit_p3, p3::INTERFACE)] {
        assert!(wit.contains(&format!("package {};", interface.replace("/types", ""))), "{interface} is outdated");
    }
    assert_eq!(wit_functions(&wit_p2), names(&[SHADOWED, UNSHADOWED, SHADOWED_P2, UNSHADOWED_P2]));
    assert_eq!(wit_functions(&wit_p3), names(&[SHADOWED, UNSHADOWED]));
}

#[test]
fn every_file_function_of_preview_1_is_reviewed() {
    for witx in read_sources(["witx/p0/wasi_unstable.witx", "witx/p1/wasi_snapshot_preview1.witx"]) {
        let exports = witx.split("(export \"").skip(1).filter_map(|rest| Some(rest.split_once('"')?.0));
        let functions: BTreeSet<_> =
            exports.filter(|name| name.starts_with("fd_") || name.starts_with("path_")).collect();

        assert_eq!(functions, names(&[SHADOWED_P1, UNSHADOWED_P1]));
    }
}
