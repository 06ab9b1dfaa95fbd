//! The state that all Wasm containers of a process share.

pub(crate) mod capacity;
mod engine;
pub(crate) mod pool_size;

use std::{
    fmt,
    net::TcpListener,
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::Instant,
};

use component_base::{SharedClock, SharedEntropy, tasks::supervised};
use disk_quota::NodeDisks;
use images::Program;
use parking_lot::Mutex;
use runtime_ipc::{mesh, node_memory, restricted::SharedConnector};
use tokio::sync::Semaphore;
use wasm_capabilities::GuestData;
use wasmtime::Engine;

use self::{capacity::EngineUsage, pool_size::PoolSize};
use crate::{
    container::{Container, spec::ContainerSpec},
    cpu::executors::NodeExecutors,
    error::RuntimeError,
    fairness::{DescriptorPool, FairPool, PodAccounts, Resource, Scheduler},
    http::{SiteCache, listener::SharedNamespace, live::Topics},
    linking::NewLinker,
    loader::Loader,
    memory::NodeMemory,
    network::local_calls::LocalCalls,
};

/// The configuration of a [`WasmRuntime`].
#[derive(Debug, Clone)]
pub struct Config {
    /// Timestamps log lines and exits.
    pub clock: SharedClock,
    /// Generates DNS query IDs.
    pub entropy: SharedEntropy,
    /// The instance pool. Programs must have been compiled for the size of its slots.
    pub pool: PoolSize,
    /// The runtime's directory, of which only [`runtime_ipc::published`] and the MQTT sessions are accessed.
    pub runtime_dir: PathBuf,
    /// The source of connections to the agent.
    pub agent: SharedConnector,
    /// Limits the guests' writes.
    pub disks: Arc<NodeDisks>,
    /// Measures the node's memory, which all guests of all processes share.
    pub node_memory: Arc<node_memory::Source>,
    /// Called when the engine starts.
    pub new_linker: NewLinker,
    /// Called by a guest thread before it sleeps. Only that thread can release its cache in the allocator.
    pub on_thread_park: fn(),
}

/// Runs WebAssembly containers. The engine and its threads start with the first one, which takes about 20 ms.
pub struct WasmRuntime {
    config: Config,
    state: OnceLock<Arc<RuntimeState>>,
    /// Locked while the engine starts.
    starting: Mutex<()>,
}

/// The part of a [`WasmRuntime`] that its containers use.
pub(crate) struct RuntimeState {
    pub config: Config,
    pub mesh: Arc<mesh::Client>,
    pub guest_data: Arc<GuestData>,
    pub topics: Topics,
    pub engine: Engine,
    pub loader: Loader,
    pub sites: SiteCache,
    pub pods: PodAccounts,
    /// Spans all executors.
    pub scheduler: Arc<Scheduler>,
    pub descriptors: Arc<DescriptorPool>,
    pub node_memory: Arc<NodeMemory>,
    pub local_calls: Arc<LocalCalls>,
    /// One permit per slot of the engine's pool.
    pub slots: Arc<FairPool>,
    /// A command needs one of these too. There are fewer, which leaves slots to requests.
    pub command_slots: Arc<Semaphore>,
    pub pool: PoolSize,
    pub executors: NodeExecutors,
}

impl WasmRuntime {
    /// Creates a runtime without containers.
    pub fn new(config: Config) -> Self {
        Self { config, state: OnceLock::new(), starting: Mutex::default() }
    }

    /// Fails if the host refuses the address space or the threads.
    fn started(&self) -> Result<Arc<RuntimeState>, RuntimeError> {
        let _starting = self.starting.lock();
        if let Some(state) = self.state.get() {
            return Ok(state.clone());
        }

        let config = self.config.clone();
        let node_memory =
            NodeMemory::new(config.node_memory.clone()).map_err(|error| RuntimeError::Engine(error.into()))?;
        let (engine, pool) = engine::new(config.pool).map_err(RuntimeError::Engine)?;
        let loader = Loader::new(&engine, config.new_linker).map_err(RuntimeError::Engine)?;
        let executors = NodeExecutors::start(config.on_thread_park).map_err(RuntimeError::Thread)?;

        let scheduler = Scheduler::new(executors.shared.http.metrics().num_workers());
        let ticked = scheduler.clone();
        scheduler.ticker.start(&engine, move || ticked.tick(Instant::now())).map_err(RuntimeError::Thread)?;

        let state = Arc::new(RuntimeState {
            mesh: Arc::new(mesh::Client::new(config.agent.clone(), &config.runtime_dir)),
            guest_data: Arc::new(GuestData::new(config.agent.clone())),
            topics: Topics::default(),
            local_calls: LocalCalls::new(config.entropy.clone()),
            config,
            engine,
            loader,
            sites: SiteCache::default(),
            pods: PodAccounts::default(),
            scheduler,
            descriptors: DescriptorPool::new(),
            node_memory,
            slots: FairPool::new(Resource::Slots, pool.slots),
            command_slots: Arc::new(Semaphore::new(pool.command_slots() as usize)),
            pool,
            executors,
        });
        let unloader = state.clone();
        let unloading = async move { unloader.loader.unload_idle().await };
        state.executors.shared.commands.spawn(supervised("wasm-unloader", unloading));
        state.executors.shared.commands.spawn(supervised("wasm-shortages", state.node_memory.clone().listen()));

        Ok(self.state.get_or_init(|| state).clone())
    }

    /// Creates a container: links its programs, prepares its file system and opens its log.
    ///
    /// # Errors
    /// Fails if one of these steps fails, the engine does not start, or a capability's configuration is invalid.
    pub fn create(&self, spec: ContainerSpec) -> Result<Container, RuntimeError> {
        Container::new(self.started()?, spec)
    }

    /// Passes the connections of a non-blocking `listener` to the containers of `namespace` whose ports are
    /// [redirected](crate::Supervisor::redirects_port) to it.
    ///
    /// # Errors
    /// Fails if the engine does not start, or the listener cannot be polled.
    pub fn accept(&self, namespace: &Arc<SharedNamespace>, listener: TcpListener) -> Result<(), RuntimeError> {
        let state = self.started()?;
        let _executor = state.executors.shared.http.enter();
        namespace.accept(listener).map_err(RuntimeError::Listen)
    }

    /// Returns whether another container has `program` linked, so that creating one with it is quick.
    pub fn is_linked(&self, program: &Program) -> bool {
        self.state.get().is_some_and(|state| state.loader.is_cached(program))
    }

    /// Resolves once a trivial task has run on the HTTP executor, or at once if the engine has not started.
    pub fn ping(&self) -> impl Future<Output = ()> + Send + 'static + use<> {
        let task = self.state.get().map(|state| state.executors.shared.http.spawn(async {}));
        async move {
            if let Some(task) = task {
                // The task fails only if the runtime has been dropped.
                let _ = task.await;
            }
        }
    }

    /// Returns `None` until the engine has started.
    pub fn usage(&self) -> Option<EngineUsage> {
        self.state.get().map(|state| EngineUsage::of(state))
    }
}

impl Drop for WasmRuntime {
    fn drop(&mut self) {
        if let Some(state) = self.state.get() {
            state.executors.shut_down();
        }
    }
}

impl fmt::Debug for WasmRuntime {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("WasmRuntime").field("usage", &self.usage()).finish_non_exhaustive()
    }
}
