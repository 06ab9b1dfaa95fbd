//! The life cycle of a container, from creation to exit.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, io,
    net::{SocketAddr, TcpStream},
    sync::{Arc, OnceLock},
    time::Duration,
};

use cri::start_events::StartEvent;
use cri_streaming::Streams;
use futures::FutureExt;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio_util::sync::CancellationToken;

use crate::{
    command,
    environment::{ContainerResources, Environment},
    error::RuntimeError,
    exec::ExecState,
    exit::{self, Exit, ExitStatus},
    filesystem::TerminationLog,
    http::{HttpServer, HttpStats, LatencyBucket},
    instance::{ConfigureWasi, InstanceOptions},
    interfaces::{is_provided, unsupported_imports},
    listener::Listeners,
    loader::{LinkedProgram, ProgramKind},
    memory::{GrowError, Limiter, Policy},
    runtime::RuntimeState,
    spec::{ContainerSpec, Entrypoint, Limits},
    stdio::AttachError,
    throttling::Throttling,
};

/// The resource usage of a container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Stats {
    /// Cumulative CPU time in nanoseconds.
    pub cpu_ns: u64,
    /// The memory that counts against the limit, in bytes.
    pub memory_bytes: u64,
    /// The highest value of `memory_bytes` so far.
    pub peak_memory_bytes: u64,
    /// The container's share of the resident machine code of its programs, in bytes.
    pub code_bytes: u64,
    /// `None` without a CPU limit.
    pub throttling: Option<Throttling>,
}

/// A Wasm container. Dropping it kills it.
pub struct Container {
    id: String,
    pub(crate) environment: Arc<Environment>,
    /// The entrypoint's programs. Holding them keeps them in the loader's cache.
    programs: Vec<Arc<LinkedProgram>>,
    /// `None` for a command.
    http: Option<(SocketAddr, Arc<HttpServer>)>,
    pub(crate) exec: ExecState,
    termination_log: Option<TerminationLog>,
    kill: CancellationToken,
    /// The exit code of a killed command. It is set before `kill` is cancelled.
    kill_code: Arc<OnceLock<i32>>,
    started: Mutex<bool>,
    exit: watch::Sender<Option<Exit>>,
}

impl Container {
    pub(crate) fn new(runtime: Arc<RuntimeState>, mut spec: ContainerSpec) -> Result<Self, RuntimeError> {
        let termination_log = TerminationLog::take(&mut spec.mounts, &spec.termination_message_path);
        let spec = &spec;
        let kill = CancellationToken::new();
        let (environment, programs, server) = match &spec.entrypoint {
            Entrypoint::Program(program) => {
                let program = runtime.loader.load(program)?;
                let environment = Arc::new(Environment::new(runtime, spec, Some(&program))?);
                let server = match &program.kind {
                    ProgramKind::Command(_) => None,
                    ProgramKind::Http(pre) => {
                        Some(HttpServer::for_component(&environment, pre.clone(), &program, spec.http, &kill))
                    }
                };
                (environment, vec![program], server)
            }
            Entrypoint::Spin(image) => {
                let environment = Arc::new(Environment::new(runtime, spec, None)?);
                let (server, programs) = HttpServer::for_spin(&environment, image, spec, &kill)?;
                (environment, programs, Some(server))
            }
        };

        Ok(Self {
            id: spec.id.clone(),
            environment,
            programs,
            exec: ExecState::new(spec, server.is_none()),
            http: server.map(|server| (SocketAddr::new(spec.pod.ip, spec.http.port), server)),
            termination_log,
            kill,
            kill_code: Arc::default(),
            started: Mutex::new(false),
            exit: watch::Sender::new(None),
        })
    }

    /// Runs the command or opens the HTTP listener. Returns the Events to record on the Pod.
    ///
    /// # Errors
    /// Fails if the container was started before, the port is in use or the node has no free slot.
    pub fn start(&self) -> Result<Vec<StartEvent>, RuntimeError> {
        let mut started = self.started.lock();
        if *started {
            return Err(RuntimeError::AlreadyStarted);
        }

        match &self.http {
            Some((address, server)) => self.start_server(address.port(), server.clone())?,
            None => self.start_command()?,
        }
        *started = true;
        Ok(self.start_events())
    }

    fn start_server(&self, port: u16, server: Arc<HttpServer>) -> Result<(), RuntimeError> {
        let executor = &self.resources().runtime.http_executor;
        let _executor = executor.enter();
        let listeners = Listeners::open(&self.resources().network, port, &server).map_err(RuntimeError::Listen)?;

        executor.spawn(self.publish_exit(server.serve(listeners)));
        Ok(())
    }

    fn start_command(&self) -> Result<(), RuntimeError> {
        let run = self.command(self.programs[0].clone(), self.environment.clone(), None)?;
        self.resources().runtime.command_executor.spawn(self.publish_exit(run));
        Ok(())
    }

    fn start_events(&self) -> Vec<StartEvent> {
        let event = |is_warning, reason: &str, message| StartEvent { is_warning, reason: reason.to_owned(), message };
        let listening = self
            .http
            .as_ref()
            .map(|(address, _)| event(false, "Listening", format!("Serving HTTP on port {}", address.port())));

        let stubbed: BTreeSet<_> =
            self.programs.iter().flat_map(|program| unsupported_imports(&program.imports)).collect();
        let stubbed = (!stubbed.is_empty()).then(|| {
            let names = Vec::from_iter(stubbed).join(", ");
            event(true, "UnsupportedImports", format!("Calls to these imports will trap: {names}"))
        });

        listening.into_iter().chain(stubbed).collect()
    }

    /// Returns a future that runs `program` until it exits or the container is killed. Unless `configure_wasi`
    /// replaces its stdio, a trap is reported in the container's log.
    pub(crate) fn command(
        &self,
        program: Arc<LinkedProgram>,
        environment: Arc<Environment>,
        configure_wasi: Option<ConfigureWasi>,
    ) -> Result<impl Future<Output = ExitStatus> + Send + use<>, RuntimeError> {
        let (pre, slot) = (program.command()?, self.acquire_command_slot()?);
        let (kill, kill_code, is_logged) = (self.kill.clone(), self.kill_code.clone(), configure_wasi.is_none());

        Ok(async move {
            let _slot = slot;
            let run = async {
                let account = environment.container.memory.open_account(Policy::Command);
                let slot_bytes = environment.container.runtime.pool.slot_bytes;
                let limiter = Limiter::admit(account, program.initial_memory_bytes, slot_bytes)
                    .await
                    .map_err(GrowError::into_trap)?;
                command::run(&pre, &environment, InstanceOptions { configure_wasi, ..InstanceOptions::new(limiter) })
                    .await
            };

            match kill.run_until_cancelled(run).await {
                Some(Ok(code)) => ExitStatus::new(code, ""),
                Some(Err(error)) => {
                    if is_logged {
                        environment.container.report(format_args!("the guest was terminated: {error:?}"));
                    }
                    ExitStatus::from_error(&error)
                }
                None => ExitStatus::new(kill_code.get().copied().unwrap_or(exit::KILLED), "the container was stopped"),
            }
        })
    }

    fn acquire_command_slot(&self) -> Result<[OwnedSemaphorePermit; 2], RuntimeError> {
        let runtime = &self.resources().runtime;
        let acquire = |slots: &Arc<Semaphore>| {
            slots.clone().try_acquire_owned().map_err(|_| RuntimeError::NoSlot { slots: runtime.pool.slots })
        };
        Ok([acquire(&runtime.command_slots)?, acquire(&runtime.slots)?])
    }

    /// Wraps the container's main task so that its result becomes the container's exit.
    fn publish_exit<F: Future<Output = ExitStatus>>(&self, main: F) -> impl Future<Output = ()> + use<F> {
        let (exit, environment, kill) = (self.exit.clone(), self.environment.clone(), self.kill.clone());
        let termination_log = self.termination_log.clone();
        // An `async` block would store `main` twice.
        main.map(move |status| {
            kill.cancel();

            let resources = &environment.container;
            resources.log.finish();
            if let Some(termination_log) = termination_log {
                termination_log.publish(&environment.filesystem);
            }
            exit.send_replace(Some(Exit { status, at: resources.runtime.config.clock.now() }));
        })
    }

    /// Stops the container and waits for its exit.
    ///
    /// An HTTP server stops accepting and has `grace` to finish its requests. WASI has no signals, so a command is
    /// terminated at once, like a process without a SIGTERM handler.
    pub async fn stop(&self, grace: Duration) {
        if !*self.started.lock() {
            return;
        }

        self.kill_code.get_or_init(|| if grace.is_zero() { exit::KILLED } else { exit::TERMINATED });
        if let Some((_, server)) = self.http.as_ref().filter(|_| !grace.is_zero()) {
            let drained = async {
                server.drain(grace).await;
                self.wait().await;
            };
            let _ = tokio::time::timeout(grace, drained).await;
        }
        self.kill.cancel();
        self.wait().await;
    }

    pub(crate) async fn wait(&self) {
        // The sender is a field of `self`, so the channel is never closed.
        let _ = self.exited().wait_for(Option::is_some).await;
    }

    /// Returns a channel that holds the exit once there is one.
    pub fn exited(&self) -> watch::Receiver<Option<Exit>> {
        self.exit.subscribe()
    }

    /// Returns the current resource usage.
    pub fn stats(&self) -> Stats {
        let ContainerResources { cpu, memory, .. } = self.resources();
        Stats {
            cpu_ns: cpu.used_ns(),
            memory_bytes: memory.used(),
            peak_memory_bytes: memory.peak(),
            code_bytes: self.programs.iter().map(LinkedProgram::code_share).sum(),
            throttling: cpu.throttling(),
        }
    }

    /// Returns the cumulative CPU time in nanoseconds, which is cheaper than [`Self::stats`].
    pub fn cpu_ns(&self) -> u64 {
        self.resources().cpu.used_ns()
    }

    /// Returns request statistics if the container serves HTTP.
    pub fn http_stats(&self) -> Option<HttpStats> {
        self.http.as_ref().map(|(_, server)| server.stats())
    }

    /// Returns the histogram of the time until a response's head. It is empty before the first response.
    pub fn http_latency(&self) -> Vec<LatencyBucket> {
        self.http.as_ref().map(|(_, server)| server.latency()).unwrap_or_default()
    }

    /// Returns the number of live instances, including idle ones that await reuse.
    pub fn instances(&self) -> usize {
        self.resources().memory.instances()
    }

    /// Returns the imports of all of the container's programs, and whether the host provides each.
    pub fn imports(&self) -> BTreeMap<&str, bool> {
        let names = self.programs.iter().flat_map(|program| &program.imports);
        names.map(|name| (name.as_str(), is_provided(name))).collect()
    }

    /// Changes the limits in place.
    pub fn update(&self, limits: Limits) {
        self.resources().cpu.set_quota(limits.cpu);
        self.resources().memory.set_limit(limits.memory_bytes);
    }

    /// Connects a client to the guest's stdio until the container exits.
    ///
    /// # Errors
    /// Fails if the client reads too slowly.
    pub async fn attach(&self, streams: Streams) -> Result<(), AttachError> {
        self.resources().console.attach(streams, self.wait()).await
    }

    /// Reopens the log file after rotation.
    ///
    /// # Errors
    /// Fails if the file cannot be created.
    pub fn reopen_log(&self) -> io::Result<()> {
        self.resources().log.reopen()
    }

    /// Returns the Pod IP and port if the container serves HTTP.
    pub fn http_address(&self) -> Option<SocketAddr> {
        self.http.as_ref().map(|(address, _)| *address)
    }

    /// Serves a connection that the service proxy accepted.
    ///
    /// # Errors
    /// Fails if the container is not serving HTTP.
    pub fn serve_connection(&self, stream: TcpStream) -> io::Result<()> {
        let (_, server) = self.accepting_server()?;

        let _executor = self.resources().runtime.http_executor.enter();
        stream.set_nonblocking(true)?;
        server.spawn_connection(tokio::net::TcpStream::from_std(stream)?);
        Ok(())
    }

    /// Sends a probe to the HTTP server without a connection, and returns the head of the response. The request's target may be
    /// only a path. The caller sets the timeout.
    ///
    /// # Errors
    /// Fails with `ConnectionRefused` if the container is not serving HTTP, and with `UnexpectedEof` if the body is aborted.
    pub async fn probe_http(&self, request: http::Request<()>) -> io::Result<http::Response<()>> {
        let (address, server) = self.accepting_server()?;
        server.clone().probe(request, *address).await
    }

    /// Returns whether the container accepts HTTP connections.
    pub fn is_serving(&self) -> bool {
        self.accepting_server().is_ok()
    }

    fn accepting_server(&self) -> io::Result<&(SocketAddr, Arc<HttpServer>)> {
        let server = self.http.as_ref().filter(|(_, server)| *self.started.lock() && server.is_accepting());
        server.ok_or_else(|| io::Error::new(io::ErrorKind::ConnectionRefused, "the container is not serving HTTP"))
    }

    fn resources(&self) -> &ContainerResources {
        &self.environment.container
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        self.kill.cancel();
    }
}

impl fmt::Debug for Container {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Container").field("id", &self.id).finish_non_exhaustive()
    }
}
