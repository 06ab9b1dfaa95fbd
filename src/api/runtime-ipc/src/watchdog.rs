//! Detects a process that has stopped responding without exiting. The agent watches the runtime, and the runtime its workers.

use std::{fs, pin::pin, time::Duration};

use tokio::time::{sleep, timeout};

const PING_INTERVAL: Duration = Duration::from_secs(4);
/// The wait for a response is counted in steps, so that a pause of this process is not held against the other.
const STEP: Duration = Duration::from_millis(500);
/// The limit on steps at which the process has nothing to do, as in a deadlock.
const IDLE_STEPS_MAX: u32 = 8;
/// The limit on all steps. A process that waits for a CPU or a disk is only slow, and replacing it would add to the load.
const STEPS_MAX: u32 = 120;

/// Resolves when the process that responds to `ping` hangs.
pub async fn hung<F: Future>(ping: impl Fn() -> F, is_busy: impl Fn() -> bool) {
    loop {
        sleep(PING_INTERVAL).await;

        // An error is no hang: the process has exited, or could not create its socket.
        let mut response = pin!(ping());
        let mut steps = 0;
        let mut idle_steps = 0;
        while timeout(STEP, &mut response).await.is_err() {
            steps += 1;
            idle_steps += u32::from(!is_busy());
            if idle_steps >= IDLE_STEPS_MAX || steps >= STEPS_MAX {
                return;
            }
        }
    }
}

/// Returns whether any thread of `pid` is runnable or in uninterruptible sleep.
pub fn is_busy(pid: i32) -> bool {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let mut stats = threads.filter_map(|thread| fs::read_to_string(thread.path().join("stat")).ok());
    stats.any(|stat| stat.rsplit_once(") ").is_some_and(|(_name, fields)| fields.starts_with(['R', 'D'])))
}
