//! The stores of instances, and the host state in them.

use std::{collections::BTreeMap, sync::Arc};

use runtime_ipc::service_env::ServiceEnv;
use wasm_capabilities::{CapabilitiesCtxView, CapabilitiesState, CapabilitiesView};
use wasmtime::{Store, UpdateDeadline, component::ResourceTable};
use wasmtime_wasi::{WasiCtx, WasiCtxBuilder, WasiCtxView, WasiView, p1::WasiP1Ctx};
use wasmtime_wasi_http::{WasiHttpCtx, WasiHttpCtxView, WasiHttpView};
use wasmtime_wasi_tls::WasiTlsCtx;

use crate::{
    container::environment::Environment,
    cpu::time_slice,
    filesystem::{FilePermits, Filesystem, devices::DeviceFile, shadows::p1::OpenFiles},
    http::{Chain, HttpHooks},
    memory::{Limiter, host_resources::HostResources},
    network::NetworkState,
};

/// Overrides parts of an instance's WASI context, such as its stdio.
pub(crate) type ConfigureWasi = Box<dyn FnOnce(&mut WasiCtxBuilder) + Send>;

/// The settings that differ between the instances of one component.
pub(crate) struct InstanceOptions {
    pub limiter: Limiter,
    /// Replaces the container's arguments.
    pub args: Option<Vec<String>>,
    pub configure_wasi: Option<ConfigureWasi>,
    /// Lets the instance call the other components of its Spin application.
    pub chain: Option<Chain>,
}

impl InstanceOptions {
    pub fn new(limiter: Limiter) -> Self {
        Self { limiter, args: None, configure_wasi: None, chain: None }
    }

    fn wasi_builder(&mut self, environment: &Environment, is_module: bool) -> wasmtime::Result<WasiCtxBuilder> {
        let mut builder = WasiCtxBuilder::new();
        builder.args(self.args.as_ref().unwrap_or(&environment.args));
        match is_module {
            true => builder.envs(&environment.service_env.merged_refs(&environment.env)),
            false => builder.envs(&environment.env),
        };
        // Go takes its working directory from this variable.
        let working_dir = environment.filesystem.working_dir();
        if working_dir.parent().is_some() && environment.env.iter().all(|(name, _)| name != "PWD") {
            builder.env("PWD", working_dir.to_string_lossy());
        }
        environment.container.console.configure_wasi(&mut builder);
        environment.filesystem.configure_wasi(&mut builder, is_module)?;

        if let Some(configure) = self.configure_wasi.take() {
            configure(&mut builder);
        }
        Ok(builder)
    }
}

/// The host state of a component instance.
pub struct InstanceState {
    pub(crate) wasi: WasiCtx,
    pub(crate) table: ResourceTable,
    pub(crate) network: NetworkState,
    pub(crate) http_hooks: HttpHooks,
    pub(crate) service_env: ServiceEnv,
    pub(crate) files: Arc<Filesystem>,
    /// Whether the container has no remote volume.
    pub(crate) has_only_local_files: bool,
    /// Created on first use.
    pub(crate) tls: Option<WasiTlsCtx>,
    pub(crate) file_permits: FilePermits,
    /// The open devices, by the index of their descriptor in `table`.
    pub(crate) devices: BTreeMap<u32, Arc<DeviceFile>>,
    /// The indexes in `table` of the directories that paths are redirected to, by the index of their preopen.
    pub(crate) redirect_dirs: BTreeMap<usize, u32>,
    http: WasiHttpCtx,
    capabilities: CapabilitiesState,
    host_resources: HostResources,
    pub(crate) limiter: Limiter,
}

impl InstanceState {
    pub(crate) fn new_store(environment: &Environment, mut options: InstanceOptions) -> wasmtime::Result<Store<Self>> {
        let container = &environment.container;
        let file_permits = FilePermits::new(container.descriptors(), environment.filesystem.preopen_count())?;
        let network = NetworkState::new(container.network.clone(), environment.allowed_hosts.clone());
        let mut wasi = options.wasi_builder(environment, false)?;
        network.configure_wasi(&mut wasi);

        let state = Self {
            wasi: wasi.build(),
            table: ResourceTable::new(),
            network,
            http_hooks: HttpHooks::new(environment, options.chain),
            service_env: environment.service_env.clone(),
            files: environment.filesystem.clone(),
            has_only_local_files: Arc::ptr_eq(&container.executors, &container.runtime.executors.shared),
            tls: None,
            http: WasiHttpCtx::new(),
            capabilities: environment.capabilities.instance_state(),
            file_permits,
            devices: BTreeMap::new(),
            redirect_dirs: BTreeMap::new(),
            host_resources: HostResources::new(container.memory.clone()),
            limiter: options.limiter,
        };
        let mut store = Store::new(&container.runtime.engine, state);
        store.limiter_async(|state| &mut state.limiter);
        yield_at_every_tick(&mut store, Self::charge_host_resources);
        Ok(store)
    }

    /// Fails if the handles in the table exceed a limit.
    pub(crate) fn charge_host_resources(&mut self) -> wasmtime::Result<()> {
        self.file_permits.release_closed();
        self.host_resources.on_tick(&mut self.table)
    }
}

impl WasiView for InstanceState {
    fn ctx(&mut self) -> WasiCtxView<'_> {
        WasiCtxView { ctx: &mut self.wasi, table: &mut self.table }
    }
}

impl WasiHttpView for InstanceState {
    fn http(&mut self) -> WasiHttpCtxView<'_> {
        WasiHttpCtxView { hooks: &mut self.http_hooks, table: &mut self.table, ctx: &mut self.http }
    }
}

impl CapabilitiesView for InstanceState {
    fn capabilities(&mut self) -> CapabilitiesCtxView<'_> {
        CapabilitiesCtxView { state: &mut self.capabilities, table: &mut self.table }
    }
}

/// The host state of a core module's instance.
pub struct ModuleState {
    /// The context of wasmtime's functions.
    pub wasi: WasiP1Ctx,
    pub(crate) open_files: OpenFiles,
    pub(crate) file_permits: FilePermits,
    host_resources: HostResources,
    limiter: Limiter,
}

impl ModuleState {
    pub(crate) fn new_store(environment: &Environment, mut options: InstanceOptions) -> wasmtime::Result<Store<Self>> {
        let container = &environment.container;
        let file_permits = FilePermits::new(container.descriptors(), environment.filesystem.preopen_count())?;
        let mut wasi = options.wasi_builder(environment, true)?.build_p1();
        let state = Self {
            open_files: OpenFiles::new(environment.filesystem.clone(), &mut wasi),
            wasi,
            file_permits,
            host_resources: HostResources::new(container.memory.clone()),
            limiter: options.limiter,
        };

        let mut store = Store::new(&container.runtime.engine, state);
        store.limiter_async(|state| &mut state.limiter);
        yield_at_every_tick(&mut store, |state| {
            state.file_permits.release_closed();
            state.host_resources.on_tick(state.wasi.ctx().table)
        });
        Ok(store)
    }
}

fn yield_at_every_tick<T: 'static>(store: &mut Store<T>, on_tick: fn(&mut T) -> wasmtime::Result<()>) {
    store.epoch_deadline_callback(move |mut store| {
        on_tick(store.data_mut())?;
        Ok(if time_slice::preempt() { UpdateDeadline::Yield(1) } else { UpdateDeadline::Continue(1) })
    });
    store.set_epoch_deadline(1);
}
