//! kube-proxy's settings for connection tracking.
//!
//! A NATed connection breaks when its conntrack entry expires or does not fit the table. Unlike kube-proxy, this keeps a timeout
//! that an administrator has changed. The settings outlast a teardown, because other connections may have come to depend on them.

use std::{fs, io, num::NonZero, thread};

/// Each sysctl with the kernel's default and kube-proxy's, in seconds.
const TIMEOUTS: [(&str, usize, usize); 2] =
    [("tcp_timeout_close_wait", 60, 3600), ("tcp_timeout_established", 432_000, 86_400)];

const ENTRIES_PER_CPU: usize = 32_768;
const ENTRIES_MIN: usize = 131_072;
const ENTRIES_MAX: usize = 1_048_576;
const ENTRIES_PER_BUCKET: usize = 4;

/// Applies the settings to the calling thread's network namespace. The sysctls exist once a rule has loaded the module.
pub fn configure() {
    for (name, kernel_default, seconds) in TIMEOUTS {
        if let Err(error) = set_if(name, seconds, |current| current == kernel_default) {
            tracing::warn!(%error, "failed to set net.netfilter.nf_conntrack_{name}; idle connections may break");
        }
    }

    let cpus = thread::available_parallelism().map_or(1, NonZero::get);
    let entries = cpus.saturating_mul(ENTRIES_PER_CPU).clamp(ENTRIES_MIN, ENTRIES_MAX);
    for (name, minimum) in [("max", entries), ("buckets", entries / ENTRIES_PER_BUCKET)] {
        // A maximum of 0 is no limit. Both sysctls are read-only outside the host's network namespace.
        if let Err(error) = set_if(name, minimum, |current| (1..minimum).contains(&current)) {
            tracing::debug!(%error, "failed to raise net.netfilter.nf_conntrack_{name}");
        }
    }
}

fn set_if(name: &str, value: usize, needs_change: impl FnOnce(usize) -> bool) -> io::Result<()> {
    let path = format!("/proc/sys/net/netfilter/nf_conntrack_{name}");
    let current = fs::read_to_string(&path)?.trim().parse().map_err(io::Error::other)?;
    if needs_change(current) { fs::write(path, value.to_string()) } else { Ok(()) }
}
