//! Runs a WASI command to completion: as a container's entrypoint, for exec and for Wagi.

use std::{pin::pin, sync::Arc};

use futures::FutureExt;
use telemetry::{Scope, SpanKind};
use tokio::sync::OwnedSemaphorePermit;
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
};

/// Runs the entrypoint once, when the container starts. Its unit of failure is the container, as for a process.
pub(crate) struct CommandTrigger {
    /// An index into the container's programs.
    program: usize,
    environment: Arc<Environment>,
}

impl Trigger for CommandTrigger {
    fn configure(context: &TriggerContext<'_>) -> Result<Option<Self>, RuntimeError> {
        let (program, guest) = match context.guests {
            Guests::Program(guest) if context.guests.is_command() => (0, guest),
            Guests::Program(_) => return Ok(None),
            Guests::Spin { app, components, .. } => {
                let index = app.components.iter().position(|component| Some(component.id.as_str()) == app.command());
                let Some(index) = index else { return Ok(None) };
                (index, &components[index])
            }
        };
        guest.program.command()?;
        Ok(Some(Self { program, environment: guest.environment.clone() }))
    }

    fn start(self: Arc<Self>, container: &Container) -> Result<Task, RuntimeError> {
        let run = container.command(&container.programs[self.program], self.environment.clone(), None)?;
        Ok(Task { executor: container.resources().executors.commands.clone(), run: run.boxed() })
    }
}

impl Container {
    /// Returns a future that runs `program` until it exits or the container is killed. Unless `configure_wasi`
    /// replaces its stdio, a trap is reported in the container's log.
    pub(crate) fn command(
        &self,
        program: &LinkedProgram,
        environment: Arc<Environment>,
        configure_wasi: Option<ConfigureWasi>,
    ) -> Result<impl Future<Output = ExitStatus> + Send + use<>, RuntimeError> {
        // The future must not hold `program`, whose reference count divides its code among containers.
        let pre = program.command()?;
        let initial_memory_bytes = program.initial_memory_bytes;
        let slot = self.acquire_command_slot(program.slots)?;
        let kill = self.kill.clone();
        let kill_code = self.kill_code.clone();
        let is_logged = configure_wasi.is_none();
        // Other commands may be servers, whose requests must not all join one trace.
        let is_traced = program.imports.iter().any(|import| import.starts_with("wasi:otel/"));

        Ok(async move {
            let _slot = slot;
            let guest = async {
                let account = environment.container.memory.open_account(Policy::Command);
                let limit = environment.container.instance_limit;
                let limiter =
                    Limiter::admit(account, initial_memory_bytes, limit).await.map_err(GrowError::into_trap)?;
                let options = InstanceOptions { configure_wasi, ..InstanceOptions::new(limiter) };

                let container = &environment.container;
                let (span, scope) =
                    is_traced.then(|| container.start_span(None, SpanKind::Internal, "run")).flatten().unzip();
                let code = Scope::run(scope, run(&pre, &environment, options)).await;
                drop(span);
                container.flush_telemetry().await;
                code
            };

            match kill.run_until_cancelled(guest).await {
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
        CommandPre::P1(pre) => {
            let mut store = ModuleState::new_store(environment, options)?;
            let instance = pre.instantiate_async(&mut store).await?;
            let start = instance.get_typed_func::<(), ()>(&mut store, "_start")?;
            start.call_async(&mut store, ()).await.map(Ok)
        }
        CommandPre::P2(pre, _) => {
            let mut store = InstanceState::new_store(environment, options)?;
            let command = pre.instantiate_async(&mut store).await?;
            command.wasi_cli_run().call_run(&mut store).await
        }
        CommandPre::P3(pre, _) => {
            let mut store = InstanceState::new_store(environment, options)?;
            let command = pre.instantiate_async(&mut store).await?;
            store.run_concurrent(async |accessor| command.wasi_cli_run().call_run(accessor).await).await?
        }
    }
}
