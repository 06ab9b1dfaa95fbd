//! The `oom_score_adj` of the long-running roles, which makes the kernel kill containers before them.

use std::fs;

const PATH: &str = "/proc/self/oom_score_adj";

/// The score of servers and agents, which is that of the upstream kubelet.
pub const NODE: i32 = -999;
/// The runtime's workers inherit this, and hold the memory of the Wasm guests. They must lose to the agent and to Guaranteed
/// containers (-997), and to other processes only once they use half of the host's memory more than those do.
pub const RUNTIME: i32 = -500;

/// Sets this process's score, unless a service manager or container runtime has chosen one.
pub fn adjust(score: i32) {
    let inherited = fs::read_to_string(PATH).ok().and_then(|text| text.trim().parse().ok());
    // An agent passes its own score on to the runtime.
    if matches!(inherited, Some(0 | NODE))
        && let Err(error) = fs::write(PATH, score.to_string())
    {
        tracing::debug!(%error, "failed to lower oom_score_adj, which needs CAP_SYS_RESOURCE");
    }
}
