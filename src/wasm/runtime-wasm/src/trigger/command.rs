//! Runs a WASI command to completion: as a container's entrypoint, as a task, for exec and for Wagi.

use std::{
    pin::pin,
    sync::{Arc, OnceLock},
};

use futures::FutureExt;
use images::entry_point::INITIALIZE;
use telemetry::{Scope, SpanKind};
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::CancellationToken;
use wasm_shell::Stdio;
use wasmtime_wasi::I32Exit;

use super::{Task, Trigger, TriggerContext};
use crate::{
    container::{
        Container,
        environment::Environment,
        exit::{self, ExitStatus},
        guest::Guests,
    },
    error::RuntimeError,
    fairness::Permit,
    instance::{ConfigureWasi, InstanceOptions, InstanceState, ModuleState},
    loader::{CommandPre, LinkedProgram},
    memory::{GrowError, Limiter, Policy},
    stdio::connect_session,
};

/// Runs the entrypoint once, when the container starts. Its unit of failure is the container, as for a process.
pub(crate) struct CommandTrigger {
    /// An index into the container's programs.
    program: usize,
    pre: Arc<CommandPre>,
    environment: Arc<Environment>,
}

impl Trigger for CommandTrigger {
    fn configure(context: &TriggerContext<'_>) -> Result<Option<Self>, RuntimeError> {
        let export = context.named_export()?;
        let program = match context.guests {
            Guests::Program(_) => (context.guests.is_command() || export.is_some()).then_some(0),
            Guests::Spin { app, .. } => spin_command(app),
        };
        let Some(program) = program else { return Ok(None) };

        let guest = &context.guests.all()[program];
        Ok(Some(Self { program, pre: guest.program.command(export)?, environment: guest.environment.clone() }))
    }

    fn start(self: Arc<Self>, container: &Container) -> Result<Task, RuntimeError> {
        let program = &container.programs[self.program];
        let command = container.command(program, self.pre.clone(), self.environment.clone())?;
        Ok(Task { executor: container.resources().executors.commands.clone(), run: command.run(None).boxed() })
    }
}

/// Returns the index of the component that has a Spin application's command trigger.
pub(super) fn spin_command(app: &spin_app::App) -> Option<usize> {
    app.components.iter().position(|component| Some(component.id.as_str()) == app.command())
}

/// A command that has its slot. It does not hold its program, whose reference count divides the code among containers.
pub(crate) struct Command {
    pre: Arc<CommandPre>,
    environment: Arc<Environment>,
    initial_memory_bytes: u64,
    is_traced: bool,
    kill: CancellationToken,
    kill_code: Arc<OnceLock<i32>>,
    _slot: (OwnedSemaphorePermit, Permit),
}

impl Command {
    /// Runs until the guest exits or the container is killed. Unless `configure_wasi` replaces its stdio, a trap is
    /// reported in the container's log.
    pub async fn run(self, configure_wasi: Option<ConfigureWasi>) -> ExitStatus {
        let container = &self.environment.container;
        let is_logged = configure_wasi.is_none();
        let guest = async {
            let account = container.memory.open_account(Policy::Command);
            let limit = container.instance_limit;
            let limiter =
                Limiter::admit(account, self.initial_memory_bytes, limit).await.map_err(GrowError::into_trap)?;
            let options = InstanceOptions { configure_wasi, ..InstanceOptions::new(limiter) };

            let (span, scope) =
                self.is_traced.then(|| container.start_span(None, SpanKind::Internal, "run")).flatten().unzip();
            let code = Scope::run(scope, run(&self.pre, &self.environment, options)).await;
            drop(span);
            container.flush_telemetry().await;
            code
        };

        match self.kill.run_until_cancelled(guest).await {
            Some(Ok(code)) => ExitStatus::new(code, ""),
            Some(Err(error)) => {
                if is_logged {
                    container.report(format_args!("the guest was terminated: {error:?}"));
                }
                ExitStatus::from_error(&error)
            }
            None => self.stopped(),
        }
    }

    /// Like [`Self::run`], with a client's streams. A write to a closed one kills the guest, as SIGPIPE would.
    pub async fn run_in_session(self, stdio: Stdio) -> ExitStatus {
        let broken_pipe = CancellationToken::new();
        let configure_wasi: ConfigureWasi = {
            let broken_pipe = broken_pipe.clone();
            Box::new(move |wasi| connect_session(wasi, stdio, &broken_pipe))
        };
        let status = broken_pipe.run_until_cancelled(self.run(Some(configure_wasi))).await;
        status.unwrap_or_else(|| ExitStatus::new(exit::BROKEN_PIPE, ""))
    }

    /// Returns the exit status of a command whose container was killed.
    pub fn stopped(&self) -> ExitStatus {
        ExitStatus::new(self.kill_code.get().copied().unwrap_or(exit::KILLED), "the container was stopped")
    }
}

impl Container {
    /// Reserves a slot for `pre`, which is the command of `program`.
    pub(crate) fn command(
        &self,
        program: &LinkedProgram,
        pre: Arc<CommandPre>,
        environment: Arc<Environment>,
    ) -> Result<Command, RuntimeError> {
        Ok(Command {
            pre,
            environment,
            initial_memory_bytes: program.initial_memory_bytes,
            // Other commands may be servers, whose requests must not all join one trace.
            is_traced: program.imports.iter().any(|import| import.starts_with("wasi:otel/")),
            kill: self.kill.clone(),
            kill_code: self.kill_code.clone(),
            _slot: self.acquire_command_slot(program.slots)?,
        })
    }

    fn acquire_command_slot(&self, count: u32) -> Result<(OwnedSemaphorePermit, Permit), RuntimeError> {
        let runtime = &self.resources().runtime;
        let permit = runtime.command_slots.clone().try_acquire_many_owned(count).ok();
        permit.zip(runtime.slots.try_withdraw(count)).ok_or(RuntimeError::NoSlot { slots: runtime.pool.slots })
    }
}

/// Instantiates and runs `command` under the container's CPU quota, and returns its exit code. Dropping the future kills it.
pub(crate) async fn run(
    command: &CommandPre,
    environment: &Environment,
    options: InstanceOptions,
) -> wasmtime::Result<i32> {
    let footprint = options.limiter.footprint();
    let guest = pin!(call(command, environment, options));
    match environment.container.cpu.run(footprint.run(guest)).await {
        Ok(Ok(())) => Ok(0),
        Ok(Err(())) => Ok(1),
        Err(error) => error.downcast().map(|I32Exit(code)| code),
    }
}

async fn call(
    command: &CommandPre,
    environment: &Environment,
    options: InstanceOptions,
) -> wasmtime::Result<Result<(), ()>> {
    match command {
        CommandPre::P1(pre, function) => {
            let mut store = ModuleState::new_store(environment, options)?;
            let instance = pre.instantiate_async(&mut store).await?;
            if function != INITIALIZE
                && let Some(initialize) = instance.get_func(&mut store, INITIALIZE)
            {
                initialize.typed::<(), ()>(&store)?.call_async(&mut store, ()).await?;
            }
            instance.get_typed_func::<(), ()>(&mut store, function)?.call_async(&mut store, ()).await.map(Ok)
        }
        CommandPre::P2(pre) => {
            let mut store = InstanceState::new_store(environment, options)?;
            let command = pre.instantiate_async(&mut store).await?;
            command.wasi_cli_run().call_run(&mut store).await
        }
        CommandPre::P3(pre) => {
            let mut store = InstanceState::new_store(environment, options)?;
            let command = pre.instantiate_async(&mut store).await?;
            store.run_concurrent(async |accessor| command.wasi_cli_run().call_run(accessor).await).await?
        }
    }
}
