//! The tokio runtimes on which guests run.
//!
//! Guests run on their own low-priority threads, so they delay neither CRI nor connection handoff. Commands have a lower
//! priority than HTTP components, so that the kernel prefers a request to a busy loop.
//!
//! A file operation on an unresponsive file server cannot be cancelled, and keeps its thread. Containers with remote volumes
//! therefore share executors only with those that use the same filesystems.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    os::unix::fs::MetadataExt,
    path::Path,
    sync::{Arc, Weak},
};

use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle, Runtime};

use crate::container::spec::ContainerSpec;

const HTTP_NICE: i32 = 5;
pub(crate) const COMMAND_NICE: i32 = 10;

/// The number of tasks between two polls for I/O.
///
/// A task can be a whole time slice, so this is far below tokio's default. But after each poll, tokio runs the task that it woke
/// last ahead of its queue. At an interval of 1, new requests would take every turn from those that wait.
pub(crate) const EVENT_INTERVAL: u32 = 4;

/// One executor for each priority.
pub(crate) struct Executors {
    pub http: Handle,
    pub commands: Handle,
    runtimes: Mutex<Vec<Runtime>>,
}

impl Executors {
    fn start(on_park: fn()) -> io::Result<Self> {
        let http = executor("guest-http", HTTP_NICE, on_park)?;
        let commands = executor("guest-command", COMMAND_NICE, on_park)?;
        Ok(Self {
            http: http.handle().clone(),
            commands: commands.handle().clone(),
            runtimes: Mutex::new(vec![http, commands]),
        })
    }

    fn shut_down(&self) {
        // A guest may never finish, so do not wait.
        self.runtimes.lock().drain(..).for_each(Runtime::shutdown_background);
    }
}

impl Drop for Executors {
    fn drop(&mut self) {
        self.shut_down();
    }
}

/// All executors of a node.
pub(crate) struct NodeExecutors {
    /// For listeners, and for containers without remote volumes.
    pub shared: Arc<Executors>,
    /// By the device numbers of the remote filesystems. They stop with their last container.
    isolated: Mutex<BTreeMap<BTreeSet<u64>, Weak<Executors>>>,
    on_park: fn(),
}

impl NodeExecutors {
    pub fn start(on_park: fn()) -> io::Result<Self> {
        Ok(Self { shared: Arc::new(Executors::start(on_park)?), isolated: Mutex::default(), on_park })
    }

    /// Returns the executors for a new container. This blocks while one of its volumes is unresponsive.
    pub fn for_container(&self, spec: &ContainerSpec) -> io::Result<Arc<Executors>> {
        let existing = spec.mounts.iter().filter(|mount| !spec.deferred.is_deferred(Path::new(&mount.container)));
        let devices: BTreeSet<u64> = existing.filter_map(|mount| remote_device(&mount.host)).collect();
        if devices.is_empty() {
            return Ok(self.shared.clone());
        }

        let mut isolated = self.isolated.lock();
        if let Some(executors) = isolated.get(&devices).and_then(Weak::upgrade) {
            return Ok(executors);
        }

        let executors = Arc::new(Executors::start(self.on_park)?);
        isolated.retain(|_, executors| executors.strong_count() > 0);
        isolated.insert(devices, Arc::downgrade(&executors));
        Ok(executors)
    }

    /// Drops all tasks, which hold references to their own executors.
    pub fn shut_down(&self) {
        self.shared.shut_down();
        self.isolated.lock().values().filter_map(Weak::upgrade).for_each(|executors| executors.shut_down());
    }
}

fn remote_device(path: &Path) -> Option<u64> {
    if wasm_capabilities::is_remote_filesystem(&rustix::fs::statfs(path).ok()?) {
        Some(path.metadata().ok()?.dev())
    } else {
        None
    }
}

/// Sets the calling thread's niceness to `nice` above that of the main thread, which `nice` or systemd may have changed.
pub(crate) fn lower_thread_priority(nice: i32) {
    use rustix::process::{getpid, getpriority_process, setpriority_process};

    // Linux applies these to single threads, and clamps the value. If they fail, guests merely compete with the runtime.
    let _ = getpriority_process(Some(getpid())).and_then(|main| setpriority_process(None, main + nice));
}

fn executor(name: &str, nice: i32, on_park: fn()) -> io::Result<Runtime> {
    Builder::new_multi_thread()
        .thread_name(name)
        .enable_all()
        .event_interval(EVENT_INTERVAL)
        .global_queue_interval(1)
        .on_thread_start(move || lower_thread_priority(nice))
        .on_thread_park(on_park)
        .build()
}

#[cfg(test)]
mod tests {
    use tokio::sync::Notify;

    use super::*;

    #[tokio::test]
    async fn idle_guest_thread_calls_the_park_hook() {
        static PARKED: Notify = Notify::const_new();
        let _executors = NodeExecutors::start(|| PARKED.notify_one()).expect("threads start");

        let parked = tokio::time::timeout(std::time::Duration::from_secs(60), PARKED.notified()).await;
        assert!(parked.is_ok());
    }
}
