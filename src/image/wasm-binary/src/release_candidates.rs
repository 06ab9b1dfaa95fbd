//! The names of the release candidates of WASI that Spin's SDKs were published with.
//!
//! In semver, `0.2.0-rc-2023-10-18` is compatible with nothing, while `0.2.0+rc-2023-10-18` is 0.2.0 with build metadata. After
//! that rename, wasmtime links each interface to the current one, with the same resource types, and the name still tells which
//! functions to adapt.

/// The earliest supported release candidate of WASI 0.2.
pub const OCTOBER_2023: &str = "rc-2023-10-18";
/// Its successor.
pub const NOVEMBER_2023: &str = "rc-2023-11-10";
/// Each supported release candidate, with the version that it preceded.
const SUPPORTED: [(&str, &str); 3] = [("@0.2.0", OCTOBER_2023), ("@0.2.0", NOVEMBER_2023), ("@0.3.0", "rc-2026-03-15")];

/// Splits the name of an interface, before or after the rename, from its release candidate.
pub fn split(name: &str) -> Option<(&str, &'static str)> {
    SUPPORTED.into_iter().find_map(|(version, candidate)| {
        let stable = name.strip_suffix(candidate)?.strip_suffix(['-', '+'])?;
        (stable.starts_with("wasi:") && stable.ends_with(version)).then_some((stable, candidate))
    })
}

/// Returns the stable interface that serves `name`, which is `name` itself unless that is of a supported release candidate.
pub fn stable_name(name: &str) -> &str {
    split(name).map_or(name, |(stable, _)| stable)
}

pub(crate) fn linkable_name(name: &str) -> Option<String> {
    split(name).map(|(stable, candidate)| format!("{stable}+{candidate}"))
}
