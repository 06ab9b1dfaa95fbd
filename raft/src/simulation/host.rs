//! A simulated host: a server process with its own runtime, clock and disk.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use storage::StoreError;
use tokio::{
    runtime::{Builder, Runtime},
    time::{advance, sleep},
};

use super::{
    disk::SlowDisk,
    invariants::InvariantState,
    net::{Dialer, Net},
};
use crate::{GuardOptions, Options, RaftStore, Server, disk::Disk, store::Limits};

/// The length of one simulation step in milliseconds.
pub(super) const STEP: u64 = 2;

pub(super) struct Host {
    pub(super) index: usize,
    /// The member ID of the server on this host, if any.
    pub(super) id: Option<u64>,
    pub(super) disk: Arc<SlowDisk>,
    pub(super) invariants: InvariantState,
    /// The number of process starts.
    pub(super) incarnation: u64,
    dir: PathBuf,
    running: Option<RunningProcess>,
    /// While the process is paused, the elapsed time in milliseconds.
    paused: Option<u64>,
}

struct RunningProcess {
    runtime: Runtime,
    process: Arc<Mutex<Process>>,
}

#[derive(Default)]
struct Process {
    store: Option<RaftStore>,
    /// The error with which the process exited.
    ended: Option<String>,
}

impl Host {
    pub(super) fn new(index: usize, dir: &Path, seed: u64) -> Self {
        let dir = dir.join(format!("host-{index}"));
        let disk = Arc::new(SlowDisk::new(&dir, seed));
        Self {
            index,
            id: None,
            disk,
            invariants: InvariantState::default(),
            incarnation: 0,
            dir,
            running: None,
            paused: None,
        }
    }

    /// Returns the metadata of server `id` on this host.
    pub(super) fn server(&self, id: u64) -> Server {
        let address = format!("host-{}:{id}", self.index);
        Server {
            name: format!("server-{id}"),
            peer_address: address.clone(),
            api_address: address,
            ..Server::default()
        }
    }

    /// Starts the host's server, unless it has none or it is running.
    pub(super) fn start(&mut self, net: &Net, bootstrap: bool, limits: Limits) {
        let Some(id) = self.id.filter(|_| self.running.is_none()) else { return };
        self.incarnation += 1;
        self.invariants.restarted();

        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build();
        let runtime = runtime.expect("a runtime without I/O needs nothing of the system");
        let mut incoming = net.listen(self.index, id);
        let process = Arc::new(Mutex::new(Process::default()));
        let connect = Arc::new(Dialer { net: net.clone(), host: self.index, id });
        let options = Options {
            id,
            cluster: "simulated".to_owned(),
            server: self.server(id),
            connect,
            bootstrap,
            promotes_learners: true,
            guard: GuardOptions::default(),
        };

        let slot = process.clone();
        let dir = self.dir.clone();
        let disk = Disk::Simulated(self.disk.clone());
        runtime.spawn(async move {
            let store = match RaftStore::open_with_disk(&dir, options, limits, disk).await {
                Ok(store) => store,
                Err(error) => {
                    slot.lock().ended = Some(format!("failed to start: {error}"));
                    return;
                }
            };
            slot.lock().store = Some(store.clone());

            let serving = async {
                while let Some((stream, from)) = incoming.recv().await {
                    let store = store.clone();
                    tokio::spawn(async move {
                        if let Err(error) = store.serve_peer(stream, from).await {
                            tracing::debug!(from, %error, "peer connection ended");
                        }
                    });
                }
            };
            let failed = tokio::select! {
                () = serving => return,
                failed = store.failed() => failed,
            };
            slot.lock().ended = Some(failed.to_string());
        });

        self.running = Some(RunningProcess { runtime, process });
    }

    /// Returns the store once it is open.
    pub(super) fn store(&self) -> Option<RaftStore> {
        self.running.as_ref()?.process.lock().store.clone()
    }

    /// Whether the server is open and not paused.
    pub(super) fn is_serving(&self) -> bool {
        self.paused.is_none() && self.store().is_some()
    }

    pub(super) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Returns the error with which the process exited, if it did.
    pub(super) fn ended(&self) -> Option<String> {
        self.running.as_ref()?.process.lock().ended.clone()
    }

    /// Spawns `work` in the process. Returns `false` if the store is not open.
    pub(super) fn spawn<F: Future<Output = ()> + Send + 'static>(&self, work: impl FnOnce(RaftStore) -> F) -> bool {
        let (Some(running), Some(store)) = (&self.running, self.store()) else { return false };
        drop(running.runtime.spawn(work(store)));
        true
    }

    /// Advances the host by one step.
    pub(super) fn step(&mut self) {
        match (&mut self.paused, &self.running) {
            (Some(paused), _) => *paused += STEP,
            (None, Some(running)) => running.runtime.block_on(async { sleep(Duration::from_millis(STEP)).await }),
            (None, None) => {}
        }
    }

    /// Pauses the process, like `SIGSTOP`.
    pub(super) fn pause(&mut self) {
        self.paused.get_or_insert(0);
    }

    /// Resumes the process. Its clock jumps forward by the length of the pause.
    pub(super) fn resume(&mut self) {
        if let (Some(paused), Some(running)) = (self.paused.take(), &self.running) {
            running.runtime.block_on(async { advance(Duration::from_millis(paused)).await });
        }
    }

    /// Starts a graceful shutdown, and returns a flag that is set on completion.
    pub(super) fn close(&self) -> Arc<Mutex<bool>> {
        let done = Arc::new(Mutex::new(false));
        let flag = done.clone();
        let spawned = self.spawn(|store| async move {
            store.close().await;
            *flag.lock() = true;
        });
        *done.lock() |= !spawned;
        done
    }

    /// Kills the process. With `power_cut`, unsynced data is lost too.
    pub(super) fn end(&mut self, net: &Net, power_cut: bool) {
        net.end(self.index, power_cut);
        self.paused = None;
        self.running = None;
        if power_cut {
            self.disk.cut();
        }
    }

    /// Kills the process and erases its disk.
    pub(super) fn wipe(&mut self, net: &Net) {
        self.end(net, true);
        // The directory may not exist yet.
        let _ = std::fs::remove_dir_all(&self.dir);
        self.id = None;
        self.invariants = InvariantState::default();
    }
}

/// Receives the result of a request.
pub(super) type Slot<T> = Arc<Mutex<Option<Result<T, StoreError>>>>;
