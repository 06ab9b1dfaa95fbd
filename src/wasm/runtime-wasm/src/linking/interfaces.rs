//! Classifies a program by the names of its imports and exports.

use images::entry_point::default_function;
use wasm_capabilities::handlers::TYPE_INTERFACES;

use crate::{error::LoadError, network, trigger};

/// The WASI interfaces that wasmtime implements, as the package, its compatible versions and its interfaces.
const WASI: &[(&str, &[&str], &str)] = &[
    ("cli", &["0.2", "0.3"], "environment exit stdin stdout stderr terminal-input terminal-output"),
    ("cli", &["0.2", "0.3"], "terminal-stdin terminal-stdout terminal-stderr"),
    ("cli", &["0.3"], "types"),
    ("clocks", &["0.2"], "monotonic-clock wall-clock"),
    ("clocks", &["0.3"], "monotonic-clock system-clock types"),
    ("filesystem", &["0.2", "0.3"], "preopens types"),
    ("http", &["0.2"], "outgoing-handler types"),
    ("http", &["0.3"], "client types"),
    ("io", &["0.2"], "error poll streams"),
    ("random", &["0.2", "0.3"], "insecure insecure-seed random"),
    ("sockets", &["0.2"], "instance-network ip-name-lookup network tcp tcp-create-socket udp udp-create-socket"),
    ("sockets", &["0.3"], "ip-name-lookup types"),
];

/// The import modules of WASI preview 1 and of its predecessor.
pub(crate) const WASI_MODULES: [&str; 2] = ["wasi_snapshot_preview1", "wasi_unstable"];

/// Their functions. WasmEdge adds others, such as `sock_open`, under the same module name.
const WASI_FUNCTIONS: &str = "args_get args_sizes_get clock_res_get clock_time_get environ_get environ_sizes_get fd_advise \
    fd_allocate fd_close fd_datasync fd_fdstat_get fd_fdstat_set_flags fd_fdstat_set_rights fd_filestat_get fd_filestat_set_size \
    fd_filestat_set_times fd_pread fd_prestat_dir_name fd_prestat_get fd_pwrite fd_read fd_readdir fd_renumber fd_seek fd_sync fd_tell \
    fd_write path_create_directory path_filestat_get path_filestat_set_times path_link path_open path_readlink path_remove_directory \
    path_rename path_symlink path_unlink_file poll_oneoff proc_exit proc_raise random_get sched_yield sock_accept sock_recv sock_send \
    sock_shutdown";

const REBUILD_FOR_0_3: &str =
    "a toolchain for WASI 0.3.0, such as spin-sdk 7 or wasip3 0.10 for Rust, or with one for WASI 0.2";
const REBUILD_FOR_0_2: &str = "a toolchain for WASI 0.2 or later, such as Spin SDK 3 or later";

/// The export through which the host runs a program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Export {
    /// The default function of a core module.
    Start,
    /// `wasi:cli/run@0.2`.
    RunP2,
    /// `wasi:cli/run@0.3`.
    RunP3,
    /// `wasi:http/incoming-handler@0.2`.
    HttpP2,
    /// `wasi:http/handler@0.3`.
    HttpP3,
    /// Spin 1's HTTP handler.
    HttpSpin1,
    /// The handler of another trigger.
    Handler,
}

/// Selects the entry point. Toolchains export a stub `wasi:cli/run@0.2` beside the real one, so the order matters.
pub(crate) fn select_export(exports: &[String]) -> Result<Export, LoadError> {
    let has = |interface: &str, track: &str| exports.iter().any(|name| is_version_of(name, interface, track));
    let reject = |prefix: &str, toolchain| match exports
        .iter()
        .find(|name| wasm_binary::release_candidates::stable_name(name).starts_with(prefix))
    {
        Some(export) => Err(LoadError::Obsolete { export: export.clone(), toolchain }),
        None => Ok(()),
    };

    if has("wasi:http/handler", "0.3") {
        return Ok(Export::HttpP3);
    }
    if has("wasi:http/incoming-handler", "0.2") {
        return Ok(Export::HttpP2);
    }
    if has_export(exports, wasm_binary::INBOUND_HTTP) {
        return Ok(Export::HttpSpin1);
    }
    if trigger::handler_exports().any(|interface| has_export(exports, interface)) {
        return Ok(Export::Handler);
    }
    if has("wasi:cli/run", "0.3") {
        return Ok(Export::RunP3);
    }

    reject("wasi:http/handler@0.3.0-", REBUILD_FOR_0_3)?;
    reject("wasi:cli/run@0.3.0-", REBUILD_FOR_0_3)?;
    reject("wasi:http/incoming-handler@0.2.0-", REBUILD_FOR_0_2)?;
    reject("wasi:cli/run@0.2.0-", REBUILD_FOR_0_2)?;

    if has("wasi:cli/run", "0.2") {
        Ok(Export::RunP2)
    } else if default_function(exports).is_some() {
        Ok(Export::Start)
    } else {
        Err(LoadError::NoEntrypoint(exports.to_vec()))
    }
}

/// Checks that a program with these exports can be started.
///
/// # Errors
/// Fails if none of them is a supported entry point.
pub fn check_exports(exports: &[String]) -> Result<(), LoadError> {
    select_export(exports).map(|_| ())
}

/// Returns the imports that this host links to stubs. A core module's imports are written `module::name`.
pub fn unsupported_imports(imports: &[String]) -> Vec<String> {
    imports.iter().filter(|name| !is_provided(name)).cloned().collect()
}

/// Returns whether the host implements the import `name`.
pub fn is_provided(name: &str) -> bool {
    if let Some((module, function)) = name.split_once("::") {
        return WASI_MODULES.contains(&module) && WASI_FUNCTIONS.split(' ').any(|known| known == function);
    }
    if spin_app::denied_import(name).is_some() {
        return true;
    }

    let (interface, track) = split_version(name);
    let is_wasi =
        interface.strip_prefix("wasi:").and_then(|path| path.split_once('/')).is_some_and(|(package, item)| {
            WASI.iter().any(|(known, tracks, items)| {
                *known == package && tracks.contains(&track) && items.split(' ').any(|known| known == item)
            })
        });
    let others = [network::INTERFACES, wasm_compat::INTERFACES, TYPE_INTERFACES].into_iter().flatten().copied();
    let mut others = others.chain(wasm_capabilities::interfaces());
    is_wasi || others.any(|provided| split_version(provided) == (interface, track))
}

/// Returns whether one of `exports` is a compatible version of `interface`.
pub(crate) fn has_export(exports: &[String], interface: &str) -> bool {
    exports.iter().any(|name| split_version(name) == split_version(interface))
}

fn is_version_of(name: &str, interface: &str, track: &str) -> bool {
    split_version(name) == (interface, track)
}

/// Splits an interface name from the part of its version that compatible versions share: `0.2` for `0.2.6`, `3` for
/// `3.1.0`, and all of a pre-release. wasmtime's linker matches names by the same rule.
fn split_version(name: &str) -> (&str, &str) {
    let Some((interface, version)) = wasm_binary::release_candidates::stable_name(name).split_once('@') else {
        return (name, "");
    };
    // The label of a named import is build metadata.
    let version = version.split_once('+').map_or(version, |(version, _)| version);
    if version.contains('-') || version.starts_with("0.0.") {
        return (interface, version);
    }

    let significant = if version.starts_with("0.") { 2 } else { 1 };
    let end = version.match_indices('.').nth(significant - 1).map_or(version.len(), |(index, _)| index);
    (interface, &version[..end])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn real_entrypoint_wins_over_the_stub_command() {
        for (exports, expected) in [
            ("memory _start", Export::Start),
            ("_initialize", Export::Start),
            ("wasi:cli/run@0.2.0", Export::RunP2),
            ("wasi:cli/run@0.2.6 wasi:cli/run@0.3.0", Export::RunP3),
            ("wasi:cli/run@0.2.6 wasi:http/incoming-handler@0.2.9", Export::HttpP2),
            ("wasi:http/incoming-handler@0.2.0 wasi:http/handler@0.3.0", Export::HttpP3),
            ("wasi:cli/run@0.2.6 test:queue/handler@0.1.3", Export::Handler),
        ] {
            assert_eq!(select_export(&names(exports)).expect("an entry point"), expected, "{exports}");
        }
    }

    #[test]
    fn other_release_candidates_are_rejected_with_rebuild_advice() {
        for export in ["wasi:http/handler@0.3.0-rc-2025-09-16", "wasi:cli/run@0.3.0-rc-2026-01-06"] {
            let error = check_exports(&names(&format!("wasi:cli/run@0.2.6 {export}"))).expect_err("a pre-release");
            let message = error.to_string();
            assert!(message.contains(export) && message.contains("spin-sdk 7"), "{message}");
        }
    }

    #[test]
    fn imports_match_by_compatible_version() {
        let provided = "wasi:io/poll@0.2.0 wasi:io/poll@0.2.0-rc-2023-10-18 wasi:http/client@0.3.1+my-api wasi_snapshot_preview1::fd_write";
        let missing = "wasi_unstable::sock_open wasi:io/poll@0.2.0-rc-2023-12-05 wasi:io/poll@0.20.0 wasi:io/poll wasi:http/client@0.2.0 env::f a@";

        assert_eq!(unsupported_imports(&names(&format!("{provided} {missing}"))), names(missing));
    }
}
