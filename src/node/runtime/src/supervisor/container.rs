//! The runtime's handle to a container in a worker. The worker has the container's config, and the handle shares its record.

use std::{
    collections::{BTreeMap, HashMap},
    fmt, io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream},
    os::fd::OwnedFd,
    sync::Arc,
    time::Duration,
};

use component_base::blocking;
use cri::{health::Health, start_events::StartEvent, v1};
use futures::future::join_all;
use net_utils::inherited;
use parking_lot::Mutex;
use runtime_ipc::{
    protocol::{Probe, ProbeOutcome, ProbeResponse},
    service_env::ServiceEnv,
};
use tokio::time::timeout;
use tonic::Status;

use super::{
    ContainerParts, Crash, Network,
    connection::{Worker, status_of, truncated, unexpected_reply},
    files::Files,
};
use crate::{
    pods::{CompactContainer, CompactSandbox},
    records::ExitRecord,
    worker::protocol::{Call, Exit, Failure, Operation, Query, Reply, Report, Token},
};

/// The limits on what a worker reports about one container.
const MESSAGE_BYTES_MAX: usize = 1024;
const REASON_BYTES_MAX: usize = 128;
const START_EVENTS_MAX: usize = 16;
const PROBE_BYTES_MAX: usize = 16 << 10;

const REPORTS_PER_CALL: usize = 256;
/// A worker that hangs must not delay the statistics of the others for long.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a worker may take to report an exit after the grace period.
const STOP_MARGIN: Duration = Duration::from_secs(5);
/// A worker with this many queued commands gets no connections, which limits the descriptors that it holds up if it stalls. This is
/// the kernel's default limit on a listen backlog.
const QUEUED_COMMANDS_MAX: usize = 4096;

/// A Wasm container. Dropping it kills it.
pub struct WasmContainer {
    pub(super) worker: Arc<Worker>,
    pub(super) token: Token,
    pub(super) sandbox: Arc<CompactSandbox>,
    pub record: Arc<CompactContainer>,
    /// Keeps its version known, so that the kubelet does not send it again.
    service_env: ServiceEnv,
    state: Mutex<State>,
    /// `None` once the container is released. Holders may block.
    pub(super) files: Mutex<Option<Files>>,
}

#[derive(Default)]
struct State {
    http_port: Option<u16>,
    is_resumable: bool,
    is_stopping: bool,
    /// Whether the port leads to the shared listeners.
    is_redirected: bool,
    /// The previous runtime's listeners, until the start.
    inherited: Vec<(SocketAddr, OwnedFd)>,
    health: Option<Box<Health>>,
    exit: Option<Box<ExitRecord>>,
}

impl WasmContainer {
    pub(super) fn new(worker: Arc<Worker>, token: Token, parts: &ContainerParts) -> Arc<Self> {
        let container = Arc::new(Self {
            worker,
            token,
            sandbox: parts.sandbox.clone(),
            record: parts.record.clone(),
            service_env: parts.service_env.clone(),
            state: Mutex::default(),
            files: Mutex::new(Some(Files::default())),
        });
        container.worker.add(token, Arc::downgrade(&container), &container.sandbox.metadata.namespace);
        container
    }

    pub(super) async fn create(self: &Arc<Self>, parts: ContainerParts) -> Result<(), Status> {
        let new = Arc::new(if self.may_block(&parts) {
            let container = self.clone();
            blocking::run(move || container.provide_files(parts)).await?
        } else {
            self.provide_files(parts)?
        });

        let create = |service_env| Call::Create { container: new.clone(), service_env };
        let reply = match self.worker.try_call(create(None), Vec::new()).await? {
            Err(Failure::UnknownServiceEnv) => {
                self.worker.call(create(Some(self.service_env.encode())), Vec::new()).await
            }
            outcome => outcome.map_err(status_of),
        };
        let Reply::Created { is_resumable, http_port, listen_addresses } = reply? else {
            return Err(unexpected_reply());
        };
        self.create_unmanaged_log(&new.config.annotations, new.log_path.as_deref())?;

        let ips = self.listen_ips();
        let addresses = listen_addresses.into_iter().filter(|address| ips.contains(&address.ip()));
        let inherited =
            addresses.filter_map(|it| Some((it, inherited::take(&self.worker.listener_name(it))?))).collect();
        *self.state.lock() = State { http_port, is_resumable, inherited, ..State::default() };
        Ok(())
    }

    /// Starts the container, or continues one that ran in another worker. Returns the Events to record.
    ///
    /// # Errors
    /// Fails if the container was started before, its port is in use or the worker has no free slot.
    pub async fn start(&self, is_resumed: bool) -> Result<Vec<StartEvent>, Status> {
        let (inherited, fds): (Vec<_>, Vec<_>) = std::mem::take(&mut self.state.lock().inherited).into_iter().unzip();
        let addresses = self.http_addresses();
        let listeners = match self.worker.shared_listeners() {
            Some(listeners) if !addresses.is_empty() && inherited.is_empty() => {
                listeners.open(&addresses).map_err(listen_status)?.then_some(listeners)
            }
            _ => None,
        };

        let start = Operation::Start { is_resumed, is_redirected: listeners.is_some(), inherited };
        let Reply::Started(events) = self.worker.call(Call::Container(self.token, start), fds).await? else {
            return Err(unexpected_reply());
        };

        if let Some(listeners) = listeners {
            self.state.lock().is_redirected = true;
            if let Err(error) = listeners.insert(&addresses) {
                self.release();
                return Err(listen_status(error));
            }
            self.worker.offer_listeners();
        }

        let bounded = |StartEvent { is_warning, reason, message }: StartEvent| StartEvent {
            is_warning,
            reason: truncated(reason, REASON_BYTES_MAX),
            message,
        };
        Ok(events.into_iter().take(START_EVENTS_MAX).map(bounded).collect())
    }

    /// Stops the container, killing it after `grace`, and [releases](Self::finish) it. Returns its exit.
    pub async fn stop(self: &Arc<Self>, grace: Duration) -> ExitRecord {
        self.state.lock().is_stopping = true;
        let stopped = timeout(grace.saturating_add(STOP_MARGIN), self.operate(Operation::Stop(grace))).await;
        if let Ok(Ok(Reply::Stopped(Some(exit)))) = stopped {
            self.set_exit(exit);
        }
        self.finish().await
    }

    /// Removes the container from its worker, which loses its files, so that the kubelet can unmount them. Returns its exit.
    pub async fn finish(self: &Arc<Self>) -> ExitRecord {
        let container = self.clone();
        blocking::run(move || container.release()).await;

        let exit = self.state.lock().exit.clone();
        exit.map_or_else(|| self.unknown_exit(), |exit| *exit)
    }

    fn release(&self) {
        self.close_port();
        if self.worker.remove(self.token, &self.sandbox.metadata.namespace) {
            // This fails if the worker has exited.
            let _ = self.worker.notify(Call::Container(self.token, Operation::Remove), Vec::new());
        }
        *self.files.lock() = None;
    }

    fn unknown_exit(&self) -> ExitRecord {
        let cause = self.crash().map_or("reported no exit", |crash| &crash.cause);
        ExitRecord::unknown(format!("the container's worker {cause}"), self.now())
    }

    /// Returns `false` if the container has exited before.
    pub(super) fn set_exit(&self, Exit { code, is_oom_killed, message }: Exit) -> bool {
        let reason = match code {
            0 => "Completed",
            _ if is_oom_killed => "OOMKilled",
            _ => "Error",
        };
        let message = truncated(message, MESSAGE_BYTES_MAX);

        let mut state = self.state.lock();
        let is_first = state.exit.is_none();
        state
            .exit
            .get_or_insert_with(|| Box::new(ExitRecord { code, reason: reason.to_owned(), message, at: self.now() }));
        is_first
    }

    /// Returns whether the health has changed.
    pub(super) fn set_health(&self, mut health: Health, is_resumable: bool) -> bool {
        health.truncate();

        let mut state = self.state.lock();
        let is_changed = state.health.as_deref() != Some(&health);
        state.health = Some(Box::new(health));
        state.is_resumable = is_resumable;
        is_changed
    }

    /// Returns whether the worker has reported an exit.
    pub fn has_exited(&self) -> bool {
        self.state.lock().exit.is_some()
    }

    /// Returns the end of the container's worker, once it has exited.
    pub fn crash(&self) -> Option<&Crash> {
        self.worker.crash()
    }

    /// Returns the readiness and Events that the triggers and capabilities report, if any of them does.
    pub fn health(&self) -> Option<Box<Health>> {
        self.state.lock().health.clone()
    }

    /// Returns whether another worker can continue the container, which it can if no instance outlives a request.
    pub fn is_resumable(&self) -> bool {
        self.state.lock().is_resumable
    }

    /// Returns whether [`Self::stop`] has been called.
    pub fn is_stopping(&self) -> bool {
        self.state.lock().is_stopping
    }

    /// Returns the Pod's IPs with the port, if the container serves HTTP.
    pub fn http_addresses(&self) -> Vec<SocketAddr> {
        let Some(port) = self.state.lock().http_port else { return Vec::new() };
        self.sandbox.ips().map(|ip| SocketAddr::new(ip, port)).collect()
    }

    /// Returns the IPs on which the container may listen.
    pub(super) fn listen_ips(&self) -> Vec<IpAddr> {
        match self.worker.network {
            Network::Pod(_) => vec![Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()],
            Network::Node | Network::Shared(_) => self.sandbox.ips().collect(),
        }
    }

    /// Makes the port refuse connections, if it is redirected.
    pub(super) fn close_port(&self) {
        let was_redirected = std::mem::take(&mut self.state.lock().is_redirected);
        if let Some(listeners) = self.worker.shared_listeners().filter(|_| was_redirected) {
            listeners.remove(&self.http_addresses());
        }
    }

    /// Leaves the redirected port to `successor`, which has resumed this container, if that uses the shared listeners too.
    pub fn pass_port_to(&self, successor: &Self) {
        if successor.state.lock().is_redirected {
            self.state.lock().is_redirected = false;
        }
    }

    /// Serves a connection that was accepted elsewhere.
    ///
    /// # Errors
    /// Fails if the container no longer accepts connections, or its worker has stalled.
    pub async fn serve_connection(&self, connection: TcpStream) -> io::Result<()> {
        if self.worker.queued_commands() >= QUEUED_COMMANDS_MAX {
            return Err(io::Error::other("too many commands are waiting for the container's worker"));
        }

        let serve = Call::Container(self.token, Operation::Serve);
        // Only a container that is stopping rejects one, so no other connection needs the round trip.
        if !self.is_stopping() {
            return self.worker.notify(serve, vec![connection.into()]);
        }
        let served = self.worker.call(serve, vec![connection.into()]).await;
        served.map(drop).map_err(|status| io::Error::other(status.message().to_owned()))
    }

    /// Probes the HTTP port. Any other port is [`ProbeOutcome::Unsupported`].
    pub async fn probe(&self, request: Probe) -> ProbeResponse {
        if self.state.lock().http_port.is_none_or(|port| u32::from(port) != request.port) {
            return ProbeOutcome::Unsupported.into();
        }

        match self.operate(Operation::Probe(request)).await {
            Ok(Reply::Probed(mut response)) => {
                response.body.truncate(PROBE_BYTES_MAX);
                response.location = response.location.map(|location| truncated(location, PROBE_BYTES_MAX));
                response
            }
            _ => ProbeOutcome::Refused.into(),
        }
    }

    /// Changes the limits in place.
    ///
    /// # Errors
    /// Fails if the container or its worker has exited.
    pub async fn update(&self, resources: v1::LinuxContainerResources) -> Result<(), Status> {
        self.operate(Operation::Update(Box::new(resources))).await.map(drop)
    }

    /// Reopens the log file after rotation.
    ///
    /// # Errors
    /// Fails if the file cannot be created.
    pub async fn reopen_log(&self) -> Result<(), Status> {
        self.operate(Operation::ReopenLog).await.map(drop)
    }

    async fn operate(&self, operation: Operation) -> Result<Reply, Status> {
        self.worker.call(Call::Container(self.token, operation), Vec::new()).await
    }

    fn now(&self) -> i64 {
        i64::try_from(self.worker.context.config.clock.now().as_nanosecond()).unwrap_or(i64::MAX)
    }
}

impl Drop for WasmContainer {
    fn drop(&mut self) {
        self.release();
    }
}

impl fmt::Debug for WasmContainer {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("WasmContainer").field("id", &self.record.id).finish_non_exhaustive()
    }
}

fn listen_status(error: io::Error) -> Status {
    Status::failed_precondition(format!("failed to redirect the container's port: {error}"))
}

/// Returns the reports of `containers` by ID, with a few calls per worker. Those of a worker that does not respond are missing.
pub async fn report(containers: Vec<Arc<WasmContainer>>, query: Query) -> HashMap<Arc<str>, Report> {
    let mut by_worker: BTreeMap<usize, Vec<Arc<WasmContainer>>> = BTreeMap::new();
    for container in containers {
        by_worker.entry(Arc::as_ptr(&container.worker).addr()).or_default().push(container);
    }

    let mut calls = Vec::new();
    for containers in by_worker.values() {
        for batch in containers.chunks(REPORTS_PER_CALL) {
            calls.push(report_batch(batch, query));
        }
    }
    join_all(calls).await.into_iter().flatten().collect()
}

/// The containers have the same worker.
async fn report_batch(batch: &[Arc<WasmContainer>], query: Query) -> Vec<(Arc<str>, Report)> {
    let Some(first) = batch.first() else { return Vec::new() };
    let call = Call::Report(batch.iter().map(|container| container.token).collect(), query);
    let Ok(Ok(Reply::Reports(reports))) = timeout(REPORT_TIMEOUT, first.worker.call(call, Vec::new())).await else {
        return Vec::new();
    };
    batch.iter().zip(reports).filter_map(|(container, report)| Some((container.record.id.clone(), report?))).collect()
}
