//! Detects a runtime that has stopped responding without exiting.

use std::{fs, path::Path, pin::pin, time::Duration};

use runtime_ipc::{
    protocol::Ping,
    rpc::{self, Peer},
};
use tokio::time::{sleep, timeout};

const PING_INTERVAL: Duration = Duration::from_secs(4);
/// The wait for a response is counted in steps, so that a pause of this process is not held against the runtime.
const STEP: Duration = Duration::from_millis(500);
/// The limit on steps at which the runtime has nothing to do, as in a deadlock.
const IDLE_STEPS_MAX: u32 = 8;
/// The limit on all steps. A runtime that waits for a CPU or a disk is only slow, and replacing it would add to the load.
const STEPS_MAX: u32 = 120;

/// Resolves when the runtime `pid`, which serves `cri_socket`, hangs.
pub async fn hung(pid: i32, cri_socket: &Path) {
    let socket = rpc::runtime_socket(cri_socket);
    loop {
        sleep(PING_INTERVAL).await;

        // An error is no hang: the runtime has exited, or could not create the socket.
        let mut response = pin!(rpc::call(Peer::Runtime, &socket, &Ping {}));
        let mut steps = 0;
        let mut idle_steps = 0;
        while timeout(STEP, &mut response).await.is_err() {
            steps += 1;
            idle_steps += u32::from(!is_busy(pid));
            if idle_steps >= IDLE_STEPS_MAX || steps >= STEPS_MAX {
                return;
            }
        }
    }
}

/// Whether any thread is runnable or in uninterruptible sleep.
fn is_busy(pid: i32) -> bool {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let mut stats = threads.filter_map(|thread| fs::read_to_string(thread.path().join("stat")).ok());
    stats.any(|stat| stat.rsplit_once(") ").is_some_and(|(_name, fields)| fields.starts_with(['R', 'D'])))
}
