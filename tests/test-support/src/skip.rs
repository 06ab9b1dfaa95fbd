//! Skipping tests whose preconditions are not met.
//!
//! libtest cannot skip a test at run time, so a test that returns early counts as passed. A skip is therefore printed
//! even though libtest captures output. With `CI=true`, every skip fails the test. With `REQUIRE_SETUP=true`, which `.ci/run`
//! sets, only [`require_kernel!`](crate::require_kernel) still skips.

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
/// Panics instead of skipping when `CI=true` or `REQUIRE_SETUP=true`.
#[macro_export]
macro_rules! skip {
    ($($reason:tt)+) => {
        $crate::skip_unless!(false, $($reason)+)
    };
}

/// Skips the rest of the test unless `condition` holds. The remaining arguments format the reason.
///
/// # Panics
/// Panics instead of skipping when `CI=true` or `REQUIRE_SETUP=true`.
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
/// Panics instead of skipping when `CI=true` or `REQUIRE_SETUP=true`.
#[macro_export]
macro_rules! require_root {
    () => {
        if !$crate::check_root() {
            return;
        }
    };
}

/// Like [`skip_unless!`], for a feature of the kernel, which `scripts/setup.sh` cannot install.
///
/// # Panics
/// Panics instead of skipping when `CI=true`.
#[macro_export]
macro_rules! require_kernel {
    ($condition:expr, $($reason:tt)+) => {
        if !$condition {
            return $crate::report_kernel_skip(format_args!($($reason)+));
        }
    };
}

/// Returns `condition`, and reports a skip if it is false. This is [`skip_unless!`] for tests that skip only a part.
///
/// # Panics
/// Panics if `condition` is false, and `CI=true` or `REQUIRE_SETUP=true`.
#[track_caller]
#[must_use]
pub fn check_precondition(condition: bool, reason: impl Display) -> bool {
    if !condition {
        // libtest captures `eprintln!`, but not direct writes to stderr.
        report_skip(&mut io::stderr(), first_enabled(&["CI", "REQUIRE_SETUP"]), &reason);
    }
    condition
}

#[doc(hidden)]
#[track_caller]
pub fn report_kernel_skip(reason: impl Display) {
    report_skip(&mut io::stderr(), first_enabled(&["CI"]), &reason);
}

/// Like [`require_root!`], for tests that skip only a part. Returns whether that part can run.
///
/// # Panics
/// Panics instead of skipping when `CI=true` or `REQUIRE_SETUP=true`.
#[track_caller]
#[must_use]
pub fn check_root() -> bool {
    check_precondition(rustix::process::geteuid().is_root(), "requires root")
        && check_precondition(
            PRIVILEGED_TOOLS.iter().all(|path| Path::new(path).exists()),
            format_args!("requires {}; see `scripts/setup.sh test-unit`", PRIVILEGED_TOOLS.join(", ")),
        )
}

fn first_enabled(variables: &[&'static str]) -> Option<&'static str> {
    variables.iter().copied().find(|name| env::var_os(name).is_some_and(|value| value == "true"))
}

#[track_caller]
fn report_skip(output: &mut impl Write, forbidden_by: Option<&str>, reason: &dyn Display) {
    // libtest names each test's thread after the test. On the main thread, the call site identifies the test instead.
    let test = match thread::current().name() {
        Some(name) if name != "main" => name.to_owned(),
        _ => Location::caller().to_string(),
    };
    if let Some(variable) = forbidden_by {
        panic!("{test} cannot be skipped when {variable}=true: {reason}");
    }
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
            report_skip(&mut output, None, &"requires root");
            output
        };
        let test = thread::Builder::new().name("module::test".to_owned()).spawn(report).expect("a thread");
        assert_eq!(test.join().expect("no panic"), b"SKIPPED module::test: requires root\n");
    }

    #[test]
    fn variables_select_the_skips_that_fail() {
        const PRECONDITION: &str = "SKIP_TEST_PRECONDITION";
        // The environment belongs to the process, so each case runs this test in a child.
        match env::var(PRECONDITION).as_deref() {
            Ok("kernel") => require_kernel!(false, "requires SCTP"),
            Ok(_) => skip_unless!(false, "requires a tool"),
            Err(_) => {}
        }

        for (variable, precondition, fails) in [
            ("CI", "tool", true),
            ("CI", "kernel", true),
            ("REQUIRE_SETUP", "tool", true),
            ("REQUIRE_SETUP", "kernel", false),
            ("UNRELATED", "tool", false),
        ] {
            let mut child = std::process::Command::new(env::current_exe().expect("the test binary"));
            child.args(["--exact", "skip::tests::variables_select_the_skips_that_fail"]);
            child.env_remove("CI").env_remove("REQUIRE_SETUP").env(variable, "true").env(PRECONDITION, precondition);
            let output = child.output().expect("run the test binary");

            assert_eq!(output.status.success(), !fails, "{variable}, {precondition}");
            assert_eq!(output.stderr.starts_with(b"SKIPPED"), !fails, "{variable}, {precondition}");
        }
    }

    #[test]
    #[should_panic(expected = "the test continued")]
    fn met_precondition_continues_test() {
        skip_unless!(true, "never reported");
        panic!("the test continued");
    }
}
