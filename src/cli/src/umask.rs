//! The umask of the subcommands that write to a data directory.

use rustix::{fs::Mode, process::umask};

/// Replaces the inherited umask. With 077, non-root containers could not read their `/etc/resolv.conf` and volumes, and
/// with 000 any user could replace compiled code. Credentials do not rely on it: they are created with mode 0600.
pub fn reset() {
    umask(Mode::WGRP | Mode::WOTH);
}
