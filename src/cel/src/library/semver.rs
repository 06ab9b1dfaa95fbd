//! The Kubernetes semver library. The comparison functions share their names with those for quantities, and live in
//! that module.

use semver::Version;

use super::{EvalResult, fail, no_overload};
use crate::{
    functions::Declaration,
    value::{Opaque, Value},
};

pub(super) const FUNCTIONS: &[Declaration] = &[
    ("semver", new_semver, &["(string) kubernetes.Semver", "(string, bool) kubernetes.Semver"]),
    ("isSemver", is_semver, &["(string) bool", "(string, bool) bool"]),
    ("major", |args| component(args, |version| version.major), &["kubernetes.Semver.() int"]),
    ("minor", |args| component(args, |version| version.minor), &["kubernetes.Semver.() int"]),
    ("patch", |args| component(args, |version| version.patch), &["kubernetes.Semver.() int"]),
];

fn parse(args: &[Value]) -> Option<Result<Version, String>> {
    let (text, normalize) = match args {
        [Value::String(text)] => (text, false),
        [Value::String(text), Value::Bool(normalize)] => (text, *normalize),
        _ => return None,
    };
    let text = if normalize { normalized(text) } else { Ok(text.to_string()) };
    Some(text.and_then(|text| text.parse::<Version>().map_err(|error| error.to_string())))
}

/// Strips a `v` prefix and leading zeros, and fills in missing minor and patch numbers.
fn normalized(text: &str) -> Result<String, String> {
    let mut parts: Vec<String> = text.strip_prefix('v').unwrap_or(text).splitn(3, '.').map(str::to_owned).collect();
    for component in &mut parts {
        if component.len() > 1 {
            let rest = component.trim_start_matches('0');
            let zero = if rest.starts_with(|c: char| c.is_ascii_digit()) { "" } else { "0" };
            *component = format!("{zero}{rest}");
        }
    }

    if parts.len() < 3 && parts.last().is_some_and(|component| component.contains(['+', '-'])) {
        return Err("short version cannot contain PreRelease/Build meta data".into());
    }
    parts.resize(3, "0".into());
    Ok(parts.join("."))
}

fn new_semver(args: &[Value]) -> EvalResult {
    match parse(args) {
        Some(Ok(version)) => Ok(Opaque::Semver(version).into()),
        Some(Err(message)) => fail(message),
        None => no_overload(),
    }
}

fn is_semver(args: &[Value]) -> EvalResult {
    parse(args).map_or_else(no_overload, |parsed| Ok(Value::Bool(parsed.is_ok())))
}

fn component(args: &[Value], getter: fn(&Version) -> u64) -> EvalResult {
    let [Value::Opaque(opaque)] = args else { return no_overload() };
    match &**opaque {
        Opaque::Semver(version) => Ok(Value::Int(i64::try_from(getter(version)).unwrap_or(i64::MAX))),
        _ => no_overload(),
    }
}
