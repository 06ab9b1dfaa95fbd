//! The calls to one worker, and its events.

use std::{
    collections::{BTreeMap, HashSet},
    convert::Infallible,
    io,
    net::{IpAddr, SocketAddr},
    os::fd::OwnedFd,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use confinement::{Attachment, Layers, MountView};
use cri::reason::Reason;
use net_utils::inherited;
use parking_lot::Mutex;
use runtime_ipc::{
    restricted::{self, Scope},
    transport::{FrameReader, Outbox, PendingCalls, Sender, frame},
    watchdog,
};
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use super::{
    Context, Crash, Key, Network, SharedListeners, WasmContainer, files, image_mounts::ImageMounts, process::Process,
    requests::Limits,
};
use crate::worker::protocol::{Call, Command, EVENT_LIMITS, Event, Failure, Load, Ready, Reply, Token};

/// The message of an error travels in an HTTP/2 header.
const ERROR_BYTES_MAX: usize = 8 << 10;
/// A namespace stays accessible for this long after its last container, which may still be releasing its locks, or be restarted.
const REVOCATION_DELAY: Duration = Duration::from_secs(5);
const AGENT_TIMEOUT: Duration = Duration::from_secs(10);

type Outcome = Result<Reply, Failure>;

/// The runtime's state of one worker.
pub(super) struct Worker {
    pub context: Arc<Context>,
    pub key: Key,
    pub network: Network,
    pub limits: Limits,
    pub image_mounts: ImageMounts,
    commands: Sender,
    /// Closed once the worker has exited.
    calls: PendingCalls<Outcome>,
    members: Mutex<Members>,
    lost_last_container: Notify,
    lost_namespace: Notify,
    started: OnceLock<Started>,
    crash: OnceLock<Crash>,
    /// Cancelled once `started` or `crash` is set.
    has_outcome: CancellationToken,
    load: Mutex<Load>,
    /// Whether it has the shared listener of IPv4 and IPv6.
    has_listener: [AtomicBool; 2],
    /// `Some` during a handover.
    returned_listeners: Mutex<Option<Vec<(SocketAddr, OwnedFd)>>>,
}

#[derive(Default)]
struct Members {
    containers: BTreeMap<Token, Weak<WasmContainer>>,
    /// The namespaces that the worker may access.
    namespaces: BTreeMap<String, Tenant>,
}

#[derive(Default)]
struct Tenant {
    containers: usize,
    has_connections: bool,
}

/// A worker that has confined itself.
pub(super) struct Started {
    pub pid: u32,
    pub layers: Layers,
    /// `None` if it sees the host's mounts.
    pub view: Option<MountView>,
    _common_files: Vec<Attachment>,
}

impl Worker {
    pub fn new(context: Arc<Context>, key: Key, network: Network, commands: Sender) -> Self {
        Self {
            context,
            key,
            network,
            limits: Limits::new(),
            image_mounts: ImageMounts::default(),
            commands,
            calls: PendingCalls::default(),
            members: Mutex::default(),
            lost_last_container: Notify::new(),
            lost_namespace: Notify::new(),
            started: OnceLock::new(),
            crash: OnceLock::new(),
            has_outcome: CancellationToken::new(),
            load: Mutex::default(),
            has_listener: Default::default(),
            returned_listeners: Mutex::default(),
        }
    }

    /// Returns the reason why the communication has ended.
    pub async fn communicate(self: &Arc<Self>, process: &Process, outbox: Outbox) -> io::Error {
        let result = tokio::select! {
            // The last events of a worker precede its exit.
            biased;
            result = self.receive_events(process) => result,
            result = self.serve_requests(&process.requests) => result,
            result = outbox.write_to(&process.control) => result,
        };
        result.err().unwrap_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }

    async fn receive_events(&self, process: &Process) -> io::Result<()> {
        let mut events = FrameReader::new(&process.control, EVENT_LIMITS);
        let layers = events.read().await?.into_json::<Ready>()?.0.map_err(io::Error::other)?;
        let view =
            layers.mount_namespace.then(|| MountView::open(process.pid)).transpose().map_err(io::Error::other)?;
        let common_files =
            view.as_ref().map(|view| files::attach_common(view, self.context.root())).unwrap_or_default();

        tracing::info!(worker = %self.key.scope, pid = process.pid, %layers, "started a Wasm worker");
        self.started.get_or_init(|| Started { pid: process.pid, layers, view, _common_files: common_files });
        self.has_outcome.cancel();

        loop {
            let (event, fds) = events.read().await?.into_json()?;
            self.handle(event, fds);
        }
    }

    /// Events about other containers are ignored, because a removal and an event can cross.
    fn handle(&self, event: Event, mut fds: Vec<OwnedFd>) {
        match event {
            Event::Reply(id, outcome) => self.calls.complete(id, outcome),
            Event::Exited(token, exit) => {
                if let Some(container) = self.container(token).filter(|container| container.set_exit(exit)) {
                    self.report_change(&container);
                }
            }
            Event::Health { container, health, is_resumable } => {
                if let Some(container) = self.container(container).filter(|it| it.set_health(health, is_resumable)) {
                    self.report_change(&container);
                }
            }
            Event::PortClosed(token) => {
                if let Some(container) = self.container(token) {
                    container.close_port();
                }
            }
            Event::Load(load) => {
                *self.load.lock() = load;
                if let Some(observer) = self.context.observer().filter(|_| self.key.is_shared()) {
                    observer.load_changed();
                }
            }
            Event::Listener(address) => {
                // Each container has two IP families at most, and so have the shared listeners.
                let listeners_max = 2 * (self.container_count() + 1);
                if let Some(listeners) = self.returned_listeners.lock().as_mut().filter(|it| it.len() < listeners_max) {
                    listeners.extend(fds.pop().map(|socket| (address, socket)));
                }
            }
        }
    }

    fn report_change(&self, container: &Arc<WasmContainer>) {
        if let Some(observer) = self.context.observer() {
            observer.container_changed(container);
        }
    }

    /// Dropping the future cancels the call.
    pub async fn call(&self, call: Call, fds: Vec<OwnedFd>) -> Result<Reply, Status> {
        self.try_call(call, fds).await?.map_err(status_of)
    }

    /// Like [`Self::call`], but fails only if the worker does.
    pub async fn try_call(&self, call: Call, fds: Vec<OwnedFd>) -> Result<Outcome, Status> {
        let send = |id| match self.send(&Command::Call { id: Some(id), call }, fds) {
            // The call fails once the process has exited.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            sent => sent,
        };
        let cancel = |id| {
            // This fails if the worker has exited.
            let _ = self.send(&Command::Cancel(id), Vec::new());
        };

        let outcome = self.calls.call(send, cancel).await.map_err(|error| Status::internal(error.to_string()))?;
        outcome.ok_or_else(|| self.exit_status())
    }

    /// Sends a call whose result is of no interest.
    pub fn notify(&self, call: Call, fds: Vec<OwnedFd>) -> io::Result<()> {
        self.send(&Command::Call { id: None, call }, fds)
    }

    fn send(&self, command: &Command, fds: Vec<OwnedFd>) -> io::Result<()> {
        self.commands.send(frame::encode_json(command)?, fds)
    }

    /// Returns the number of commands that wait for capacity in the worker's socket.
    pub fn queued_commands(&self) -> usize {
        self.commands.queued()
    }

    /// Resolves if the worker hangs. One that waits for the runtime's disk is only slow.
    pub async fn hung(&self, pid: u32) {
        let is_busy = || self.limits.is_waiting_for_disk() || watchdog::is_busy(pid.cast_signed());
        watchdog::hung(|| self.call(Call::Ping, Vec::new()), is_busy).await;
    }

    /// Fails all calls, now that the process has exited. Returns its containers.
    pub fn close(&self, crash: Crash) -> Vec<Arc<WasmContainer>> {
        self.crash.get_or_init(|| crash);
        self.has_outcome.cancel();
        self.calls.close();
        self.containers()
    }

    pub fn crash(&self) -> Option<&Crash> {
        self.crash.get()
    }

    /// A kubelet retries `Unavailable` without a report, so a persistent failure has another code.
    fn exit_status(&self) -> Status {
        let message = format!("the Wasm worker {}", self.crash().map_or("exited", |crash| &crash.cause));
        if self.crash().is_some_and(|crash| crash.is_persistent) {
            Status::internal(format!("{message}; see the runtime's log, and run `coracle doctor` on the node"))
        } else {
            Status::unavailable(message)
        }
    }

    pub fn started(&self) -> Option<&Started> {
        self.started.get()
    }

    pub async fn wait_until_started(&self) -> Result<&Started, Status> {
        self.has_outcome.cancelled().await;
        self.started().ok_or_else(|| self.exit_status())
    }

    pub fn load(&self) -> Load {
        *self.load.lock()
    }

    pub fn add(&self, token: Token, container: Weak<WasmContainer>, namespace: &str) {
        let mut members = self.members.lock();
        members.containers.insert(token, container);
        members.namespaces.entry(namespace.to_owned()).or_default().containers += 1;
    }

    /// Returns `false` if the container was removed before.
    pub fn remove(&self, token: Token, namespace: &str) -> bool {
        let mut members = self.members.lock();
        if members.containers.remove(&token).is_none() {
            return false;
        }

        if let Some(tenant) = members.namespaces.get_mut(namespace) {
            tenant.containers -= 1;
            if tenant.containers == 0 {
                self.lost_namespace.notify_one();
            }
        }
        if members.containers.is_empty() {
            self.lost_last_container.notify_one();
        }
        true
    }

    pub fn container(&self, token: Token) -> Option<Arc<WasmContainer>> {
        self.members.lock().containers.get(&token)?.upgrade()
    }

    fn containers(&self) -> Vec<Arc<WasmContainer>> {
        self.members.lock().containers.values().filter_map(Weak::upgrade).collect()
    }

    pub fn container_count(&self) -> usize {
        self.members.lock().containers.len()
    }

    /// Resolves `linger` after the last time that the worker has lost its last container. It may have a new one by then.
    pub async fn idle_for(&self, linger: Duration) {
        self.lost_last_container.notified().await;
        while timeout(linger, self.lost_last_container.notified()).await.is_ok() {}
    }

    /// Opens a connection to the agent that is restricted to `namespace`.
    pub async fn connect_agent(&self, namespace: String) -> io::Result<OwnedFd> {
        self.allow_connection(&namespace)?;
        let opened = timeout(AGENT_TIMEOUT, restricted::open(self.context.root(), self.scope(namespace.clone()))).await;

        // A revocation in the meantime has missed this connection.
        self.allow_connection(&namespace)?;
        opened?.map_err(io::Error::other)
    }

    fn allow_connection(&self, namespace: &str) -> io::Result<()> {
        let mut members = self.members.lock();
        let denied = || io::Error::other(format!("the worker runs no Pod of namespace {namespace:?}"));
        members.namespaces.get_mut(namespace).ok_or_else(denied)?.has_connections = true;
        Ok(())
    }

    /// Closes the worker's connections to the agent for the namespaces of which it has no container any more.
    pub async fn revoke_unused_namespaces(&self) -> Infallible {
        loop {
            self.lost_namespace.notified().await;
            let unused = self.unused_namespaces();
            sleep(REVOCATION_DELAY).await;

            for namespace in unused {
                if !self.remove_if_unused(&namespace) {
                    continue;
                }
                let revoked = timeout(AGENT_TIMEOUT, restricted::revoke(self.context.root(), self.scope(namespace)));
                if !matches!(revoked.await, Ok(Ok(()))) {
                    tracing::debug!("failed to revoke a worker's connections; they close when the agent exits");
                }
            }
        }
    }

    fn unused_namespaces(&self) -> Vec<String> {
        let members = self.members.lock();
        members.namespaces.iter().filter(|(_, tenant)| tenant.containers == 0).map(|(name, _)| name.clone()).collect()
    }

    /// Returns whether the namespace has connections to revoke.
    fn remove_if_unused(&self, namespace: &str) -> bool {
        let namespaces = &mut self.members.lock().namespaces;
        namespaces.get(namespace).is_some_and(|tenant| tenant.containers == 0)
            && namespaces.remove(namespace).is_some_and(|tenant| tenant.has_connections)
    }

    fn scope(&self, namespace: String) -> Scope {
        let pid = self.started().map_or(0, |started| started.pid);
        Scope { worker: format!("{}#{pid}", self.key.scope), namespace }
    }

    /// Returns the listeners to which this worker's ports are redirected, if it is the one that has them.
    pub fn shared_listeners(&self) -> Option<&Arc<SharedListeners>> {
        match &self.network {
            Network::Shared(listeners) if self.key.is_shared() => Some(listeners),
            _ => None,
        }
    }

    /// Sends the shared listeners that the worker lacks, unless they are paused.
    pub fn offer_listeners(&self) {
        let Some(listeners) = self.shared_listeners() else { return };
        for (has_listener, is_ipv6) in self.has_listener.iter().zip([false, true]) {
            if !has_listener.load(Ordering::Relaxed)
                && let Some(socket) = listeners.socket(is_ipv6)
                && !has_listener.swap(true, Ordering::Relaxed)
            {
                // The next worker gets it if this one has exited.
                let _ = self.notify(Call::Accept, vec![socket]);
            }
        }
    }

    /// See [`super::Workers::hand_over`].
    pub async fn hand_over(&self) {
        *self.returned_listeners.lock() = Some(Vec::new());
        if let Err(status) = self.call(Call::HandOver, Vec::new()).await {
            tracing::warn!(error = status.message(), "failed to take the listeners of a Wasm worker");
        }

        let ips: HashSet<IpAddr> = self.containers().iter().flat_map(|container| container.listen_ips()).collect();
        let listeners = self.returned_listeners.lock().take().unwrap_or_default();
        for (address, socket) in listeners.into_iter().filter(|(address, _)| ips.contains(&address.ip())) {
            inherited::receive(self.listener_name(address), socket);
        }
    }

    /// Returns the name under which a container's own socket is inherited. Releases without workers use it too.
    pub fn listener_name(&self, address: SocketAddr) -> String {
        format!("http/{}/{address}", self.key.network_inode)
    }
}

pub(super) fn status_of(failure: Failure) -> Status {
    match failure {
        Failure::Status { code, message } => match Code::from(code) {
            Code::Ok => unexpected_reply(),
            code => Status::new(code, truncated(message, ERROR_BYTES_MAX)),
        },
        Failure::VolumesRequired(message) => {
            Reason::VolumesRequired.attach(Status::invalid_argument(truncated(message, ERROR_BYTES_MAX)))
        }
        Failure::UnknownServiceEnv => unexpected_reply(),
    }
}

pub(super) fn unexpected_reply() -> Status {
    Status::internal("unexpected reply from the Wasm worker")
}

pub(super) fn truncated(mut text: String, bytes_max: usize) -> String {
    text.truncate(text.floor_char_boundary(bytes_max));
    text.shrink_to_fit();
    text
}
