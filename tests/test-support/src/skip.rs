//! Skipping tests whose preconditions are not met.
//!
//! libtest cannot skip a test at run time, so a test that returns early counts as passed. A skip is therefore printed
//! even though libtest captures output, and it fails the test when `CI=true`.

use std::{
    env,
    fmt::Display,
    io::{self, Write},
    panic::Location,
    path::Path,
    thread,
};

const PRIVILEGED_TOOLS: [&str; 4] = ["/bin/busybox", "/bin/ip", "/sbin/iptables-legacy", "/sbin/nft"];

/// Skips the rest of the test. The arguments format the reason.
///
/// # Panics
/// Panics instead of skipping when `CI=true`.
#[macro_export]
macro_rules! skip {
    ($($reason:tt)+) => {
        $crate::skip_unless!(false, $($reason)+)
    };
}

/// Skips the rest of the test unless `condition` holds. The remaining arguments format the reason.
///
/// # Panics
/// Panics instead of skipping when `CI=true`.
#[macro_export]
macro_rules! skip_unless {
    ($condition:expr, $($reason:tt)+) => {
        if !$crate::check_precondition($condition, format_args!($($reason)+)) {
            return;
        }
    };
}

/// Skips the rest of the test unless the effective user is root, and the host has the tools that privileged tests use.
///
/// # Panics
/// Panics instead of skipping when `CI=true`.
#[macro_export]
macro_rules! require_root {
    () => {
        if !$crate::check_root() {
            return;
        }
    };
}

/// Returns `condition`, and reports a skip if it is false. This is [`skip_unless!`] for tests that skip only a part.
///
/// # Panics
/// Panics if `condition` is false and `CI=true`.
#[track_caller]
#[must_use]
pub fn check_precondition(condition: bool, reason: impl Display) -> bool {
    if !condition {
        let in_ci = env::var_os("CI").is_some_and(|value| value == "true");
        // libtest captures `eprintln!`, but not direct writes to stderr.
        report_skip(&mut io::stderr(), in_ci, &reason);
    }
    condition
}

/// Like [`require_root!`], for tests that skip only a part. Returns whether that part can run.
///
/// # Panics
/// Panics instead of skipping when `CI=true`.
#[track_caller]
#[must_use]
pub fn check_root() -> bool {
    check_precondition(rustix::process::geteuid().is_root(), "requires root")
        && check_precondition(
            PRIVILEGED_TOOLS.iter().all(|path| Path::new(path).exists()),
            format_args!("requires {}; see `scripts/setup.sh test-unit`", PRIVILEGED_TOOLS.join(", ")),
        )
}

#[track_caller]
fn report_skip(output: &mut impl Write, in_ci: bool, reason: &dyn Display) {
    // libtest names each test's thread after the test. On the main thread, the call site identifies the test instead.
    let test = match thread::current().name() {
        Some(name) if name != "main" => name.to_owned(),
        _ => Location::caller().to_string(),
    };
    assert!(!in_ci, "{test} cannot be skipped when CI=true: {reason}");
    // A single write keeps the line intact when tests run in parallel.
    let _ = output.write_all(format!("SKIPPED {test}: {reason}\n").as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skip_is_reported_with_test_name_and_reason() {
        let report = || {
            let mut output = Vec::new();
            report_skip(&mut output, false, &"requires root");
            output
        };
        let test = thread::Builder::new().name("module::test".to_owned()).spawn(report).expect("a thread");
        assert_eq!(test.join().expect("no panic"), b"SKIPPED module::test: requires root\n");
    }

    #[test]
    #[should_panic(expected = "cannot be skipped when CI=true: requires root")]
    fn skip_fails_in_ci() {
        report_skip(&mut io::sink(), true, &"requires root");
    }

    #[test]
    #[should_panic(expected = "the test continued")]
    fn met_precondition_continues_test() {
        skip_unless!(true, "never reported");
        panic!("the test continued");
    }
}
