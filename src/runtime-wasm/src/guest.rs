//! What an instance has of the world: made from its container's environment, dropped with its store.

use std::{
    io,
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    sync::Arc,
};

use cri::log::{CriLog, Stream};
use fs_utils::confined_dir::{ConfinedDir, Symlinks, proc_fd_path};
use mount_utils::subpath::open_subpath;
use wasmtime::{Engine, Store, component::ResourceTable};
use wasmtime_wasi::{FsPerms, WasiCtx, WasiCtxBuilder, WasiCtxView, WasiView, p1::WasiP1Ctx, sockets::SocketAddrUse};
use wasmtime_wasi_http::{
    WasiHttpCtx, WasiHttpCtxView, WasiHttpView,
    p2::body::{HostOutgoingBody, StreamContext},
};

use crate::{
    address_policy::AddressPolicy,
    console::Console,
    limits::{GuestLimiter, MemoryBudget},
    logs::LogStream,
    meter::Meter,
    mounts::Preopen,
    names::Resolver,
    network::Network,
    outbound::{Outbound, OutboundHooks},
    sockets::{NameLookupView, SocketViews, UdpPeers},
};

/// What all instances of one container share.
#[derive(Debug)]
pub(crate) struct Environment {
    pub args: Vec<String>,
    pub env: Vec<(String, String)>,
    pub working_dir: String,
    pub preopens: Vec<Preopen>,
    pub address_policy: AddressPolicy,
    pub udp_peers: Arc<UdpPeers>,
    pub network: Network,
    pub resolver: Arc<Resolver>,
    pub outbound: Arc<Outbound>,
    pub log: Arc<CriLog>,
    pub console: Arc<Console>,
    pub budget: Arc<MemoryBudget>,
    pub meter: Arc<Meter>,
}

/// A component's side of the world.
pub(crate) struct Guest {
    ctx: WasiCtx,
    pub table: ResourceTable,
    pub socket_views: SocketViews,
    http: WasiHttpCtx,
    hooks: OutboundHooks,
    limiter: GuestLimiter,
    environment: Arc<Environment>,
}

/// A core module's.
pub(crate) struct P1Guest {
    pub wasi: WasiP1Ctx,
    limiter: GuestLimiter,
}

impl Environment {
    /// A store for one instance of a component.
    pub fn component_store(self: &Arc<Self>, engine: &Engine) -> wasmtime::Result<Store<Guest>> {
        let guest = Guest {
            ctx: self.wasi()?.build(),
            table: ResourceTable::new(),
            socket_views: SocketViews::default(),
            http: WasiHttpCtx::new(),
            hooks: OutboundHooks(self.outbound.clone()),
            limiter: GuestLimiter::new(self.budget.clone()),
            environment: self.clone(),
        };
        let mut store = Store::new(engine, guest);
        store.limiter(|guest| &mut guest.limiter);
        give_way(&mut store);
        Ok(store)
    }

    /// A store for one instance of a core module.
    pub fn module_store(self: &Arc<Self>, engine: &Engine) -> wasmtime::Result<Store<P1Guest>> {
        let mut builder = self.wasi()?;
        // wasip1 has no working directory; its libc looks relative paths up in a preopen of that name.
        if let Some(folder) = self.working_folder() {
            builder.preopened_dir(proc_fd_path(&folder), ".", FsPerms::ReadWrite)?;
        }
        let guest = P1Guest { wasi: builder.build_p1(), limiter: GuestLimiter::new(self.budget.clone()) };
        let mut store = Store::new(engine, guest);
        store.limiter(|guest| &mut guest.limiter);
        give_way(&mut store);
        Ok(store)
    }

    fn wasi(&self) -> wasmtime::Result<WasiCtxBuilder> {
        let (policy, udp_peers) = (self.address_policy, self.udp_peers.clone());
        let mut builder = WasiCtxBuilder::new();
        builder
            .args(&self.args)
            .envs(&self.env)
            .stdout(LogStream::new(self.log.clone(), self.console.clone(), Stream::Stdout))
            .stderr(LogStream::new(self.log.clone(), self.console.clone(), Stream::Stderr))
            .allow_tcp(true)
            .allow_udp(true)
            .allow_ip_name_lookup(true)
            .socket_addr_check(move |address, usage| {
                let is_reply = matches!(usage, SocketAddrUse::UdpSend) && udp_peers.contains(address);
                Box::pin(std::future::ready(is_reply || policy.allows(address, usage)))
            });

        if let Some(stdin) = self.console.stdin() {
            builder.stdin(stdin);
        }
        if !self.working_dir.is_empty() {
            builder.initial_cwd(&self.working_dir);
        }

        for preopen in &self.preopens {
            let permissions = if preopen.read_only { FsPerms::ReadOnly } else { FsPerms::ReadWrite };
            let (host, _open) = find(preopen)?;
            builder
                .preopened_dir(&host, &preopen.guest, permissions)
                .map_err(|error| error.context(format!("open {} for {}", preopen.host.display(), preopen.guest)))?;
        }
        Ok(builder)
    }

    /// The host's folder of the working directory, unless that is the root.
    fn working_folder(&self) -> Option<OwnedFd> {
        // The root, which has no parent, is preopened as it is.
        Path::new(&self.working_dir).parent()?;
        let covers = |preopen: &&Preopen| Path::new(&self.working_dir).starts_with(&preopen.guest);
        let preopen = self.preopens.iter().filter(covers).max_by_key(|preopen| preopen.guest.len())?;
        // A read-only mount stays one under its other name: it is left out.
        if preopen.read_only {
            return None;
        }
        let (host, _open) = find(preopen).ok()?;
        let inside = Path::new(&self.working_dir).strip_prefix(&preopen.guest).ok()?;
        ConfinedDir::open(&host, Symlinks::InRoot).and_then(|folder| folder.create_dir_all(inside, 0o755)).ok()
    }
}

/// Where a mounted folder is, and what has to be open as long as that is used: what was a part of a volume when the container
/// was made may be a link to the node's files by now.
fn find(preopen: &Preopen) -> io::Result<(PathBuf, Option<OwnedFd>)> {
    let part = open_subpath(&preopen.host).transpose()?;
    Ok((part.as_ref().map_or_else(|| preopen.host.clone(), proc_fd_path), part))
}

/// Makes the guest of `store` give way at every tick.
fn give_way<T: 'static>(store: &mut Store<T>) {
    store.epoch_deadline_async_yield_and_update(1);
    store.set_epoch_deadline(1);
}

impl Guest {
    pub fn address_policy(&self) -> AddressPolicy {
        self.environment.address_policy
    }

    pub fn udp_peers(&self) -> &UdpPeers {
        &self.environment.udp_peers
    }

    /// Makes every unfinished outgoing body end in an error. Merely dropping one would make a truncated body look complete.
    pub fn abort_outgoing_bodies(&mut self) {
        for body in self.table.iter_mut().filter_map(|entry| entry.downcast_mut::<HostOutgoingBody>()) {
            let (placeholder, _) = HostOutgoingBody::new(StreamContext::Response, None, 1, 1);
            std::mem::replace(body, placeholder).abort();
        }
    }

    pub fn network(&self) -> Network {
        self.environment.network.clone()
    }

    pub fn names(&mut self) -> NameLookupView<'_> {
        NameLookupView { table: &mut self.table, resolver: self.environment.resolver.clone() }
    }
}

impl WasiView for Guest {
    fn ctx(&mut self) -> WasiCtxView<'_> {
        WasiCtxView { ctx: &mut self.ctx, table: &mut self.table }
    }
}

impl WasiHttpView for Guest {
    fn http(&mut self) -> WasiHttpCtxView<'_> {
        WasiHttpCtxView { hooks: &mut self.hooks, table: &mut self.table, ctx: &mut self.http }
    }
}
