//! Hosts that are renamed, renumbered, cloned, hardened or powered off for a long time.

mod addresses;
mod clocks;
mod clones;
mod damaged_files;
mod expiry;
mod faults;
mod hardening;
mod names;
mod power_cut;
mod proxies;
mod text_files;

use std::process::Output;

use crate::{network::lab::Lab, process};

/// Like [`process::stdout_or_stderr`], with stdout trimmed.
fn stdout_or_stderr(output: &Output) -> Result<String, String> {
    process::stdout_or_stderr(output).map(|stdout| stdout.trim().to_owned())
}

/// Retries kubectl, also while the server restarts, until it prints `expected`.
fn wait_for_output(lab: &Lab, arguments: &[&str], expected: &str) {
    lab.poll(|| match stdout_or_stderr(&lab.try_kubectl_with(arguments, "")) {
        Ok(output) if output == expected => Ok(()),
        result => Err(format!("kubectl {arguments:?}: expected {expected:?}, got {result:?}")),
    });
}
