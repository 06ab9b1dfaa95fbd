//! Performs the runtime's calls in a worker.

use std::{
    collections::BTreeMap,
    io,
    os::fd::{AsFd, OwnedFd},
    panic::AssertUnwindSafe,
    sync::{Arc, atomic::Ordering},
};

use component_base::blocking;
use cri::health::Health;
use cri_streaming::Streams;
use futures::FutureExt;
use images::Entry;
use net_utils::inherited;
use parking_lot::Mutex;
use runtime_ipc::{
    deferred_files::{DeferredFiles, DeferredVolumes},
    protocol::{Probe, ProbeOutcome, ProbeResponse},
    service_env,
    transport::{FrameReader, Limits, Socket},
};
use runtime_wasm::{Container, ExecError, NetworkNamespace, RuntimeError, WasmRuntime};
use tokio::{net::UnixStream, runtime::Handle, task::AbortHandle};
use tonic::Status;

use super::{
    client::{Client, ContainerClient, Volumes},
    protocol::{
        Call, Command, Details, Event, Failure, Load, NewContainer, Operation, Query, Reply, Report, Stdio, Token,
    },
};
use crate::{
    opaque::Opaque,
    pods::exhausted_open_files,
    spec::{SandboxContext, limits, wasm_spec},
};

/// The containers of a worker.
pub struct Server {
    wasm: Opaque<WasmRuntime>,
    client: Arc<Client>,
    network: Opaque<NetworkNamespace>,
    service_envs: service_env::Versions,
    containers: Mutex<BTreeMap<Token, Arc<Hosted>>>,
    running_calls: Mutex<BTreeMap<u64, AbortHandle>>,
    reported_load: Mutex<Load>,
}

struct Hosted {
    container: Opaque<Arc<Container>>,
    client: Arc<ContainerClient>,
}

impl Server {
    pub fn new(wasm: WasmRuntime, client: Arc<Client>, network: NetworkNamespace) -> Self {
        Self {
            wasm: Opaque::new(wasm),
            client,
            network: Opaque::new(network),
            service_envs: service_env::Versions::default(),
            containers: Mutex::default(),
            running_calls: Mutex::default(),
            reported_load: Mutex::default(),
        }
    }

    /// Runs each call in a task until the socket fails. The executor has one thread, so calls start in order.
    pub async fn serve(self: &Arc<Self>, control: &Socket) -> io::Result<()> {
        let mut commands = FrameReader::new(control, Limits::NONE);
        loop {
            match commands.read().await?.into_json()? {
                (Command::Call { id, call }, fds) => {
                    let task = tokio::spawn(self.clone().respond(id, call, fds));
                    self.running_calls.lock().extend(id.map(|id| (id, task.abort_handle())));
                }
                (Command::Cancel(id), _) => {
                    if let Some(task) = self.running_calls.lock().remove(&id) {
                        task.abort();
                    }
                }
            }
        }
    }

    async fn respond(self: Arc<Self>, id: Option<u64>, call: Call, fds: Vec<OwnedFd>) {
        let outcome = AssertUnwindSafe(self.perform(call, fds)).catch_unwind().await;
        let result = outcome.unwrap_or_else(|_panic| Err(Status::internal("the call panicked").into()));

        if let Some(id) = id {
            self.running_calls.lock().remove(&id);
            self.client.send(&Event::Reply(id, result));
        }
    }

    async fn perform(self: &Arc<Self>, call: Call, mut fds: Vec<OwnedFd>) -> Result<Reply, Failure> {
        match call {
            Call::Ping => {
                self.wasm.ping().boxed().await;
                self.report_load();
            }
            Call::Accept => {
                if let (NetworkNamespace::Shared(namespace), Some(listener)) = (&*self.network, fds.pop()) {
                    self.wasm.accept(namespace, listener.into()).map_err(runtime_failure)?;
                }
            }
            Call::HandOver => self.hand_over(),
            Call::Report(tokens, query) => {
                let containers = self.containers.lock();
                let reports = tokens.iter().map(|token| Some(report(&containers.get(token)?.container, query)));
                return Ok(Reply::Reports(reports.collect()));
            }
            Call::Create { container, service_env } => {
                return self.create(Arc::unwrap_or_clone(container), service_env).await;
            }
            Call::Container(token, operation) => return self.operate(token, operation, fds).await,
        }
        Ok(Reply::Done)
    }

    async fn create(self: &Arc<Self>, new: NewContainer, service_env: Option<String>) -> Result<Reply, Failure> {
        let token = new.token;
        let client = Arc::new(ContainerClient::new(self.client.clone(), token, &new.id));
        let server = self.clone();
        let hosted = if self.is_quick_to_create(&new) {
            server.create_blocking(new, service_env, client)?
        } else {
            blocking::run(move || server.create_blocking(new, service_env, client)).await?
        };

        let reply = Reply::Created {
            is_resumable: hosted.container.is_resumable(),
            http_port: hosted.container.http_address().map(|address| address.port()),
            listen_addresses: hosted.container.listen_addresses(),
        };
        self.containers.lock().insert(token, Arc::new(hosted));
        Ok(reply)
    }

    /// Returns whether there is nothing to load, copy or inspect. A blocking thread would then cost more than the work.
    fn is_quick_to_create(&self, new: &NewContainer) -> bool {
        let Entry::Program(program) = &new.image.entry else { return false };
        let deferred_mounts = new.deferred_files.len() + new.deferred_volumes.as_ref().map_or(0, Vec::len);

        self.wasm.is_linked(program)
            && new.image.files.is_none()
            && new.image.assets.is_none()
            && new.config.devices.is_empty()
            && new.config.mounts.len() == deferred_mounts
    }

    fn create_blocking(
        &self,
        new: NewContainer,
        service_env: Option<String>,
        client: Arc<ContainerClient>,
    ) -> Result<Hosted, Failure> {
        let service_env = self.service_envs.resolve(new.service_env_version, service_env);
        let service_env = service_env.map_err(|_| Failure::UnknownServiceEnv)?;

        let writer = Box::new(Volumes(client.clone()));
        let volumes = new.deferred_volumes.map(|mounts| DeferredVolumes::with_writer(writer, mounts, new.cluster_ca));
        let mut files = new.deferred_files;
        files.shrink_to_fit();

        let context = SandboxContext {
            sandbox: &new.sandbox,
            runtime_handler: &new.runtime_handler,
            pod_ip: new.pod_ip,
            pod_ipv6: new.pod_ipv6,
            network: NetworkNamespace::clone(&self.network),
            dir: new.dir,
            log_path: new.log_path,
            deferred: DeferredFiles { files, volumes },
            service_env,
            supervisor: client.clone(),
        };
        let spec = wasm_spec(&new.id, new.config, new.image, context);
        let spec = spec.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let container = self.wasm.create(spec).map_err(runtime_failure)?;
        Ok(Hosted { container: Opaque::new(Arc::new(container)), client })
    }

    async fn operate(&self, token: Token, operation: Operation, mut fds: Vec<OwnedFd>) -> Result<Reply, Failure> {
        let hosted = self.containers.lock().get(&token).cloned();
        let hosted = hosted.ok_or_else(|| Status::failed_precondition("the container has exited"))?;
        let container = &hosted.container;

        Ok(match operation {
            Operation::Start { is_resumed, is_redirected, inherited } => {
                for (address, socket) in inherited.into_iter().zip(fds) {
                    inherited::receive(address.to_string(), socket);
                }
                hosted.client.is_redirected.store(is_redirected, Ordering::Relaxed);
                let started = if is_resumed { container.resume().map(|()| Vec::new()) } else { container.start() };
                inherited::close_unclaimed();

                let events = started.map_err(runtime_failure)?;
                self.watch_health(token, &hosted);
                self.report_load();
                Reply::Started(events)
            }
            Operation::Stop(grace) => {
                container.stop(grace).boxed().await;
                self.report_load();
                Reply::Stopped(container.exited().borrow().as_ref().map(|exit| (&exit.status).into()))
            }
            Operation::Remove => {
                self.containers.lock().remove(&token);
                self.report_load();
                Reply::Done
            }
            Operation::Update(resources) => {
                container.update(limits(&resources));
                Reply::Done
            }
            Operation::ReopenLog => {
                container.reopen_log().map_err(internal)?;
                Reply::Done
            }
            Operation::Probe(request) => Reply::Probed(probe(container, request).await),
            Operation::Serve => {
                let connection = fds.pop().ok_or_else(out_of_descriptors)?;
                container.serve_connection(connection.into()).map_err(internal)?;
                Reply::Done
            }
            Operation::Exec { args, tty, stdio } => {
                let streams = streams(stdio, fds)?;
                Reply::ExitCode(container.exec(args, tty, streams).boxed().await.map_err(exec_status)?)
            }
            Operation::Attach(stdio) => {
                let streams = streams(stdio, fds)?;
                container.attach(streams).boxed().await.map_err(|error| Status::aborted(error.to_string()))?;
                Reply::Done
            }
        })
    }

    /// Reports the current health, if there is any, and each change. Most containers have none, and get no task.
    fn watch_health(&self, token: Token, hosted: &Arc<Hosted>) {
        if let Some(health) = hosted.container.health() {
            self.client.send(&health_event(token, hosted, &health.borrow()));
        }

        // The container owns the closure, so a strong reference would form a cycle.
        let weak = Arc::downgrade(hosted);
        let client = self.client.clone();
        let executor = Handle::current();
        hosted.container.on_health(move |mut health| {
            // It may have changed since the last report. The channel closes when the container is dropped.
            health.mark_changed();
            executor.spawn(async move {
                while health.changed().await.is_ok()
                    && let Some(hosted) = weak.upgrade()
                {
                    client.send(&health_event(token, &hosted, &health.borrow_and_update()));
                }
            });
        });
    }

    fn report_load(&self) {
        let load = Load { engine: self.wasm.usage(), exhausted_open_files: exhausted_open_files() };
        if std::mem::replace(&mut *self.reported_load.lock(), load) != load {
            self.client.send(&Event::Load(load));
        }
    }

    fn hand_over(&self) {
        inherited::hand_over();
        for (name, socket) in inherited::take_for_successor() {
            // Without a free descriptor, the next runtime binds the address once this process has closed it.
            if let (Ok(address), Ok(socket)) = (name.parse(), socket.as_fd().try_clone_to_owned()) {
                self.client.send_with(&Event::Listener(address), vec![socket]);
            }
        }
    }
}

fn health_event(token: Token, hosted: &Hosted, health: &Health) -> Event {
    Event::Health { container: token, health: health.clone(), is_resumable: hosted.container.is_resumable() }
}

fn report(container: &Container, query: Query) -> Report {
    let details = || Details {
        latency: container.http_latency(),
        imports: container.imports().into_iter().map(|(name, provided)| (name.to_owned(), provided)).collect(),
        instances: container.instances() as u64,
    };

    Report {
        cpu_ns: container.cpu_ns(),
        stats: query.stats.then(|| container.stats()),
        http: query.http.then(|| container.http_stats()).flatten(),
        details: query.details.then(details),
    }
}

async fn probe(container: &Opaque<Arc<Container>>, request: Probe) -> ProbeResponse {
    let Some(path) = request.path else {
        return if container.is_serving() { ProbeOutcome::Completed } else { ProbeOutcome::Refused }.into();
    };
    let headers = request.headers.into_iter();
    let get = headers.fold(http::Request::get(path), |get, header| get.header(header.name, header.value.as_bytes()));
    // The kubelet's own HTTP client reports an invalid path or header.
    let Ok(get) = get.body(()) else { return ProbeOutcome::Unsupported.into() };

    match container.probe_http(get).boxed().await {
        Ok(response) => {
            let location = response.headers().get(http::header::LOCATION).and_then(|value| value.to_str().ok());
            let status = response.status().as_u16().into();
            let location = location.map(str::to_owned);
            let body = if response.status().is_redirection() { response.into_body() } else { Vec::new() };
            ProbeResponse { status, location, body, ..ProbeOutcome::Completed.into() }
        }
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => ProbeOutcome::Refused.into(),
        Err(_) => ProbeOutcome::Aborted.into(),
    }
}

fn streams(stdio: Stdio, fds: Vec<OwnedFd>) -> Result<Streams, Status> {
    let mut fds = fds.into_iter();
    let mut next = || session_stream(fds.next().ok_or_else(out_of_descriptors)?).map_err(internal);

    Ok(Streams {
        stdin: if stdio.stdin { Some(Box::new(next()?)) } else { None },
        stdout: if stdio.stdout { Some(Box::new(next()?)) } else { None },
        stderr: if stdio.stderr { Some(Box::new(next()?)) } else { None },
        sizes: None,
    })
}

/// Registers one end of the socket pair that carries a stream of an exec or attach session.
pub fn session_stream(socket: OwnedFd) -> io::Result<UnixStream> {
    let socket = std::os::unix::net::UnixStream::from(socket);
    socket.set_nonblocking(true)?;
    UnixStream::from_std(socket)
}

fn out_of_descriptors() -> Status {
    Status::resource_exhausted("the worker is at its limit of open files")
}

fn internal(error: io::Error) -> Status {
    Status::internal(error.to_string())
}

fn exec_status(error: ExecError) -> Status {
    let message = error.to_string();
    match error {
        ExecError::Lookup(_) | ExecError::Thread(_) => Status::internal(message),
        ExecError::TooManySessions => Status::resource_exhausted(message),
    }
}

fn runtime_failure(error: RuntimeError) -> Failure {
    let message = error.to_string();
    let status = match error {
        _ if error.requires_volumes() => return Failure::VolumesRequired(message),
        RuntimeError::Load(_) | RuntimeError::AlreadyStarted | RuntimeError::Listen(_) => {
            Status::failed_precondition(message)
        }
        RuntimeError::Mount(_)
        | RuntimeError::Device(_)
        | RuntimeError::Capability(_)
        | RuntimeError::SpinComponent { .. }
        | RuntimeError::SpinRuntimeConfig(_)
        | RuntimeError::Annotation(_)
        | RuntimeError::Setting { .. }
        | RuntimeError::TriggerList(_)
        | RuntimeError::Trigger { .. }
        | RuntimeError::NoTrigger
        | RuntimeError::NoSpinCommand
        | RuntimeError::SpinSelection(_) => Status::invalid_argument(message),
        RuntimeError::NoSlot { .. } => Status::resource_exhausted(message),
        RuntimeError::Engine(_) | RuntimeError::Thread(_) | RuntimeError::Assets(_) => Status::internal(message),
    };
    status.into()
}
