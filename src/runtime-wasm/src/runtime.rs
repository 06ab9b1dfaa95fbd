//! The state that all Wasm containers of a node share.
//!
//! Guests run on their own low-priority threads, so they delay neither CRI nor connection handoff. Commands have a lower
//! priority than HTTP components, so a busy loop gets only the CPU time that requests leave.

use std::{
    fmt, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use component_base::{SharedClock, SharedEntropy};
use tokio::{
    runtime::{Builder, Handle, Runtime},
    sync::Semaphore,
};
use wasmtime::Engine;

use crate::{container::Container, engine, epoch::Ticker, error::RuntimeError, loader::Loader, spec::ContainerSpec};

const HTTP_NICE: i32 = 5;
pub(crate) const COMMAND_NICE: i32 = 10;

/// The configuration of a [`WasmRuntime`].
#[derive(Debug, Clone)]
pub struct Config {
    /// Timestamps log lines and exits.
    pub clock: SharedClock,
    /// Generates DNS query IDs.
    pub entropy: SharedEntropy,
    /// The maximum number of live instances. By default it follows from `vm.max_map_count`.
    pub guests_max: Option<u32>,
    /// The directory of the agent's Unix sockets.
    pub socket_dir: PathBuf,
}

/// Runs WebAssembly containers.
pub struct WasmRuntime {
    state: Arc<RuntimeState>,
    executors: Vec<Runtime>,
}

/// The part of a [`WasmRuntime`] that its containers use.
pub(crate) struct RuntimeState {
    pub config: Config,
    pub mesh_socket: Arc<Path>,
    pub engine: Engine,
    pub loader: Loader,
    pub ticker: Arc<Ticker>,
    /// One permit per slot of the engine's pool.
    pub slots: Arc<Semaphore>,
    pub slot_count: u32,
    pub http_executor: Handle,
    pub command_executor: Handle,
}

impl WasmRuntime {
    /// Starts the engine and its threads.
    ///
    /// # Errors
    /// Fails if the host refuses the address space or the threads.
    pub fn new(config: Config) -> Result<Self, RuntimeError> {
        let slots = config.guests_max.unwrap_or_else(engine::default_slots);
        let (engine, slot_count) = engine::new(slots).map_err(RuntimeError::Engine)?;
        let loader = Loader::new(&engine).map_err(RuntimeError::Engine)?;
        let ticker = Ticker::start(&engine).map_err(RuntimeError::Thread)?;
        let http = executor("guest-http", HTTP_NICE).map_err(RuntimeError::Thread)?;
        let commands = executor("guest-command", COMMAND_NICE).map_err(RuntimeError::Thread)?;

        let state = Arc::new(RuntimeState {
            mesh_socket: config.socket_dir.join(runtime_ipc::mesh::SOCKET).into(),
            config,
            engine,
            loader,
            ticker,
            slots: Arc::new(Semaphore::new(slot_count as usize)),
            slot_count,
            http_executor: http.handle().clone(),
            command_executor: commands.handle().clone(),
        });
        Ok(Self { state, executors: vec![http, commands] })
    }

    /// Creates a container: links its programs, prepares its file system and opens its log.
    ///
    /// # Errors
    /// Fails if one of these steps fails, or if a capability's configuration is invalid.
    pub fn create(&self, spec: ContainerSpec) -> Result<Container, RuntimeError> {
        Container::new(self.state.clone(), spec)
    }

    /// Returns the maximum number of live instances.
    pub fn guests_max(&self) -> u32 {
        self.state.slot_count
    }
}

impl Drop for WasmRuntime {
    fn drop(&mut self) {
        // A guest may never finish, so do not wait.
        self.executors.drain(..).for_each(Runtime::shutdown_background);
    }
}

impl fmt::Debug for WasmRuntime {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("WasmRuntime").field("slots", &self.state.slot_count).finish_non_exhaustive()
    }
}

pub(crate) fn lower_thread_priority(nice: i32) {
    // Linux applies this to the calling thread. If it fails, guests merely compete with the runtime.
    let _ = rustix::process::setpriority_process(None, nice);
}

fn executor(name: &str, nice: i32) -> io::Result<Runtime> {
    Builder::new_multi_thread()
        .thread_name(name)
        .enable_all()
        // A task is a whole time slice, so poll for I/O after each one.
        .event_interval(1)
        .global_queue_interval(1)
        .on_thread_start(move || lower_thread_priority(nice))
        .build()
}
