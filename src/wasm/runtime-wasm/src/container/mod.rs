//! The life cycle of a container, from creation to exit.

pub(crate) mod capability_host;
pub(crate) mod environment;
pub(crate) mod exec;
pub(crate) mod exit;
pub(crate) mod guest;
mod schema_gate;
pub(crate) mod spec;
mod spin_config;
mod tracer;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, io,
    sync::{Arc, OnceLock, atomic::Ordering},
    time::Duration,
};

use cri::{health::Health, start_events::StartEvent};
use cri_streaming::Streams;
use futures::FutureExt;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use wasm_capabilities::SchemaFiles;

use self::{
    environment::{ContainerResources, Environment},
    exec::ExecState,
    exit::{Exit, ExitStatus},
    guest::Guests,
    spec::{ContainerSpec, Limits},
};
use crate::{
    cpu::throttling::Throttling,
    error::RuntimeError,
    filesystem::{TerminationLog, devices},
    linking::interfaces::{is_provided, unsupported_imports},
    loader::LinkedProgram,
    runtime::RuntimeState,
    stdio::AttachError,
    trigger::{Task, Triggers, command::CommandTrigger, task::TaskTrigger},
};

/// The resource usage of a container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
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
    pub(crate) programs: Box<[Arc<LinkedProgram>]>,
    pub(crate) schema_files: Box<[SchemaFiles]>,
    pub(crate) triggers: Triggers,
    pub(crate) exec: ExecState,
    termination_log: Option<TerminationLog>,
    pub(crate) kill: CancellationToken,
    /// The exit code of a killed command. It is set before `kill` is cancelled.
    pub(crate) kill_code: Arc<OnceLock<i32>>,
    started: Mutex<bool>,
    exit: watch::Sender<Option<Exit>>,
}

impl Container {
    pub(crate) fn new(runtime: Arc<RuntimeState>, mut spec: ContainerSpec) -> Result<Self, RuntimeError> {
        devices::resolve(&mut spec)?;
        let termination_log =
            TerminationLog::take(&mut spec.mounts, &spec.termination_message_path, spec.durable_root.is_some());
        let kill = CancellationToken::new();
        let guests = Guests::load(runtime, &spec)?;
        let triggers = Triggers::configure(&spec, &guests, &kill)?;
        if let Some(message) = pod_annotations::unknown_keys(&spec.pod.annotations) {
            guests.environment().container.warn_at_start("UnknownAnnotation", message);
        }

        Ok(Self {
            id: spec.id.clone(),
            environment: guests.environment().clone(),
            programs: guests.all().iter().map(|guest| guest.program.clone()).collect(),
            schema_files: schema_gate::files(&spec, &guests),
            triggers,
            exec: ExecState::new(&spec, guests.is_command()),
            termination_log,
            kill,
            kill_code: Arc::default(),
            started: Mutex::new(false),
            exit: watch::Sender::new(None),
        })
    }

    /// Starts the triggers, which runs the command or opens the HTTP listener. Returns the Events to record on the Pod.
    ///
    /// # Errors
    /// Fails if the container was started before, the port is in use or the node has no free slot.
    pub fn start(&self) -> Result<Vec<StartEvent>, RuntimeError> {
        self.start_with(|task| self.after_schema_files(task))
    }

    /// Continues a container of an earlier runtime. Unlike [`Self::start`], this does not interrupt its readiness.
    ///
    /// # Errors
    /// Fails as [`Self::start`] does.
    pub fn resume(&self) -> Result<(), RuntimeError> {
        self.start_with(|task| task).map(drop)
    }

    fn start_with(&self, wrap: impl FnOnce(Task) -> Task) -> Result<Vec<StartEvent>, RuntimeError> {
        let mut started = self.started.lock();
        if *started {
            return Err(RuntimeError::AlreadyStarted);
        }

        let Task { executor, run } = wrap(self.triggers.start(self)?);
        executor.spawn(self.publish_exit(run));
        *started = true;
        let warnings = std::mem::take(&mut *self.resources().start_warnings.lock());
        Ok(self.triggers.start_events().chain(self.unsupported_imports_event()).chain(warnings).collect())
    }

    fn unsupported_imports_event(&self) -> Option<StartEvent> {
        let stubbed: BTreeSet<_> =
            self.programs.iter().flat_map(|program| unsupported_imports(&program.imports)).collect();
        if stubbed.is_empty() {
            return None;
        }

        let message = format!("Calls to these imports will trap: {}", Vec::from_iter(stubbed).join(", "));
        Some(StartEvent { is_warning: true, reason: "UnsupportedImports".to_owned(), message })
    }

    /// Wraps the container's main task so that its result becomes the container's exit.
    fn publish_exit<F: Future<Output = ExitStatus>>(&self, main: F) -> impl Future<Output = ()> + use<F> {
        let exit = self.exit.clone();
        let environment = self.environment.clone();
        let kill = self.kill.clone();
        let termination_log = self.termination_log.clone();
        // An `async` block would store `main` twice.
        main.map(move |status| {
            kill.cancel();

            let resources = &environment.container;
            resources.cpu.set_shares(0);
            resources.log.finish();
            if let Some(termination_log) = termination_log {
                termination_log.publish(&environment.filesystem);
            }
            let exited = Exit { status, at: resources.runtime.config.clock.now() };
            environment.filesystem.supervisor().exited(&exited);
            exit.send_replace(Some(exited));
        })
    }

    /// Stops the container and waits for its exit.
    ///
    /// An event-driven trigger stops taking events and has `grace` to finish its requests. WASI has no signals, so a command
    /// is terminated at once, like a process without a SIGTERM handler.
    pub async fn stop(&self, grace: Duration) {
        if !self.is_started() {
            return;
        }

        self.kill_code.get_or_init(|| if grace.is_zero() { exit::KILLED } else { exit::TERMINATED });
        if self.triggers.invoker.is_some() && !grace.is_zero() {
            let drained = async {
                self.triggers.drain(grace).await;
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

    /// Returns the readiness and Events that the triggers and capabilities report, if any of them does.
    pub fn health(&self) -> Option<watch::Receiver<Health>> {
        self.resources().watch_health()
    }

    /// Calls `watcher`, on any thread, as soon as [`Self::health`] has a channel. Most containers never get one.
    pub fn on_health(&self, watcher: impl FnOnce(watch::Receiver<Health>) + Send + 'static) {
        self.resources().on_health(watcher);
    }

    /// Returns whether the container has no state between requests: it runs neither a command nor a schema file.
    pub fn is_resumable(&self) -> bool {
        let runs_command =
            self.triggers.get::<CommandTrigger>().is_some() || self.triggers.get::<TaskTrigger>().is_some();
        !runs_command && !self.resources().awaits_schema.load(Ordering::Relaxed)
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
        self.resources().cpu.set_shares(limits.cpu_shares);
        self.resources().memory.set_limits(limits);
    }

    /// Connects a client to the guest's stdio until the container exits.
    ///
    /// # Errors
    /// Fails if the client reads too slowly, or is the second one of a task.
    pub async fn attach(&self, streams: Streams) -> Result<(), AttachError> {
        let Some(task) = self.triggers.get::<TaskTrigger>().filter(|task| task.needs_client) else {
            return self.resources().console.attach(streams, self.wait()).await;
        };

        task.attach(streams)?;
        self.wait().await;
        Ok(())
    }

    /// Reopens the log file after rotation.
    ///
    /// # Errors
    /// Fails if the file cannot be created.
    pub fn reopen_log(&self) -> io::Result<()> {
        self.resources().log.reopen()
    }

    pub(crate) fn is_started(&self) -> bool {
        *self.started.lock()
    }

    pub(crate) fn resources(&self) -> &ContainerResources {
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
