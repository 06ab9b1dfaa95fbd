//! Saves traffic on a metered link.
//!
//! The link belongs to the host, so one switch covers every watch and every [`pool`](crate::pool) of the process. Watches are long
//! and without bookmarks, even those of single objects are compressed, and pools ping rarely.

use std::sync::atomic::{AtomicBool, Ordering};

use kube::runtime::watcher::Config;

/// The pool's pings detect a dead connection, so this only bounds how long a watch outlives its authorization.
const WATCH_TIMEOUT_SECONDS: u32 = 6 * 3600;

static IS_ENABLED: AtomicBool = AtomicBool::new(false);

/// Marks the process's link as metered. Call it before the first connection.
pub fn enable() {
    IS_ENABLED.store(true, Ordering::Relaxed);
}

/// Whether [`enable`] has been called.
pub fn is_enabled() -> bool {
    IS_ENABLED.load(Ordering::Relaxed)
}

/// Makes an idle watch silent if the link is metered. Without bookmarks, it may have to list again when it resumes.
pub(crate) fn watch_config(config: Config) -> Config {
    if is_enabled() { config.disable_bookmarks().timeout(WATCH_TIMEOUT_SECONDS) } else { config }
}
