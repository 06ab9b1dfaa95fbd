//! A trigger turns an outside event into a call of a guest: an HTTP request, a message, a timer, or the start of the container for a command.
//!
//! To add one, implement [`Trigger`] in a new module and list the type in [`TRIGGER_TYPES`]. A trigger that receives messages
//! passes each to [`Callee::invoke`](crate::trigger::invocation::Callee::invoke), which applies the admission, limits, metrics and failure
//! handling that all triggers share. `tests.rs` has a complete example.
//!
//! A container uses this trait only to start and stop its triggers. Events reach the guest without dynamic dispatch.

pub(crate) mod command;
mod events;
pub(crate) mod invocation;
pub(crate) mod task;
#[cfg(test)]
mod tests;

use std::{any::Any, cell::OnceCell, future::ready, sync::Arc, time::Duration};

use cri::start_events::StartEvent;
use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, join_all},
    stream::FuturesUnordered,
};
use images::entry_point::split_command;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use self::{command::CommandTrigger, events::EventTriggers, invocation::Invoker, task::TaskTrigger};
use crate::{
    container::{Container, exit::ExitStatus, guest::Guests, spec::ContainerSpec},
    error::{LoadError, RuntimeError},
    http::HttpServer,
};

/// A container gets each of these that applies to it, unless it is a task.
const TRIGGER_TYPES: &[TriggerType] = &[
    TriggerType::of::<CommandTrigger>(),
    TriggerType::of::<HttpServer>(),
    TriggerType::of::<EventTriggers>(),
    #[cfg(test)]
    TriggerType::of::<tests::QueueTrigger>(),
];
const TASK_TRIGGER_TYPES: &[TriggerType] = &[TriggerType::of::<TaskTrigger>()];

/// A source of calls to the guests of one container.
pub(crate) trait Trigger: Any + Send + Sync {
    /// Returns the exports that the trigger calls, such as `wasmcloud:messaging/handler@0.2.0`, which makes a component with one
    /// of them runnable. The entry points of `wasi:cli` and `wasi:http` are always accepted.
    fn handler_exports() -> &'static [&'static str]
    where
        Self: Sized,
    {
        &[]
    }

    /// Validates the configuration when the container is created. Returns `None` if the trigger does not apply to it.
    fn configure(context: &TriggerContext<'_>) -> Result<Option<Self>, RuntimeError>
    where
        Self: Sized;

    /// Acquires the resources without which the container must not start, and returns the trigger's main task.
    ///
    /// This spawns nothing, because the task is dropped if another trigger fails to start. An event-driven task takes events until
    /// [`Invoker::drain`] is cancelled, and then returns the result of [`Invoker::finish`].
    fn start(self: Arc<Self>, container: &Container) -> Result<Task, RuntimeError>;

    /// Returns an Event to record on the Pod once the container has started.
    fn start_event(&self) -> Option<StartEvent> {
        None
    }

    /// Delays the drain of a stopping container, for a part of `grace`.
    fn before_drain(&self, _grace: Duration) -> BoxFuture<'_, ()> {
        ready(()).boxed()
    }
}

/// The input of [`Trigger::configure`].
pub(crate) struct TriggerContext<'a> {
    pub spec: &'a ContainerSpec,
    pub guests: &'a Guests,
    kill: &'a CancellationToken,
    invoker: OnceCell<Arc<Invoker>>,
}

impl TriggerContext<'_> {
    /// Returns the invoker that the container's triggers share. A container has request metrics and a grace period only if one of
    /// them calls this.
    pub fn invoker(&self) -> Arc<Invoker> {
        let container = &self.guests.environment().container;
        self.invoker.get_or_init(|| Invoker::new(container.clone(), &self.spec.http, self.kill)).clone()
    }

    /// Returns the export that the container's command names, which runs in place of any handler.
    pub fn named_export(&self) -> Result<Option<&str>, LoadError> {
        match (self.spec.args.first().and_then(|command| split_command(command).1), self.guests) {
            (Some(name), Guests::Spin { components, .. }) => Err(LoadError::NamedExport {
                name: name.to_owned(),
                reason: "a Spin application runs only through its triggers",
                exports: components.iter().flat_map(|guest| guest.program.exports.clone()).collect(),
            }),
            (export, _) => Ok(export),
        }
    }

    /// Returns whether the container has an HTTP trigger.
    pub fn serves_http(&self) -> bool {
        match self.guests {
            Guests::Program(guest) => guest.program.http_handler().is_some(),
            Guests::Spin { app, .. } => app.serves_http(),
        }
    }
}

/// The main task of a trigger. The container runs until the tasks of all its triggers have returned.
pub(crate) struct Task {
    /// One of the runtime's executors for guests.
    pub executor: Handle,
    pub run: BoxFuture<'static, ExitStatus>,
}

/// The triggers of one container.
pub(crate) struct Triggers {
    all: Box<[Arc<dyn Trigger>]>,
    /// `None` unless a trigger is event-driven.
    pub invoker: Option<Arc<Invoker>>,
}

impl Triggers {
    pub fn configure(spec: &ContainerSpec, guests: &Guests, kill: &CancellationToken) -> Result<Self, RuntimeError> {
        let context = TriggerContext { spec, guests, kill, invoker: OnceCell::new() };
        let is_task = pod_annotations::TASK.get(&spec.pod.annotations)? == Some(true);
        let mut all = Vec::new();
        for trigger_type in if is_task { TASK_TRIGGER_TYPES } else { TRIGGER_TYPES } {
            all.extend((trigger_type.configure)(&context)?);
        }
        if all.is_empty() {
            return Err(RuntimeError::NoTrigger);
        }
        Ok(Self { all: all.into(), invoker: context.invoker.into_inner() })
    }

    /// Returns the trigger of type `T`.
    pub fn get<T: Trigger>(&self) -> Option<Arc<T>> {
        self.all.iter().find_map(|trigger| (trigger.clone() as Arc<dyn Any + Send + Sync>).downcast().ok())
    }

    /// Starts all triggers or none, and returns the container's main task.
    pub fn start(&self, container: &Container) -> Result<Task, RuntimeError> {
        let tasks = self.all.iter().map(|trigger| trigger.clone().start(container)).collect::<Result<Vec<_>, _>>()?;

        // The usual single trigger needs no supervisor, which would cost memory in every container.
        Ok(match <[Task; 1]>::try_from(tasks) {
            Ok([task]) => task,
            Err(tasks) => Task {
                executor: container.resources().runtime.executors.shared.http.clone(),
                run: supervise(tasks, container.kill.clone()).boxed(),
            },
        })
    }

    pub fn start_events(&self) -> impl Iterator<Item = StartEvent> {
        self.all.iter().filter_map(|trigger| trigger.start_event())
    }

    /// Makes the event-driven triggers stop taking events. Their tasks return once the requests in flight have finished.
    pub async fn drain(&self, grace: Duration) {
        join_all(self.all.iter().map(|trigger| trigger.before_drain(grace)).collect::<Vec<_>>()).await;
        if let Some(invoker) = &self.invoker {
            invoker.drain.cancel();
        }
    }
}

/// Returns the [`Trigger::handler_exports`] of all triggers.
pub(crate) fn handler_exports() -> impl Iterator<Item = &'static str> {
    TRIGGER_TYPES.iter().flat_map(|trigger_type| (trigger_type.handler_exports)()).copied()
}

/// Runs the tasks of several triggers. The first that fails kills the container and determines its exit status.
async fn supervise(tasks: Vec<Task>, kill: CancellationToken) -> ExitStatus {
    let mut running: FuturesUnordered<_> = tasks.into_iter().map(|task| task.executor.spawn(task.run)).collect();

    let mut exit = ExitStatus::new(0, "");
    // The exit waits for every task, so that the next container finds their ports and subscriptions released.
    while let Some(result) = running.next().await {
        let status = result.unwrap_or_else(|panic| ExitStatus::from_error(&panic.into()));
        if exit.code == 0 && status.code != 0 {
            exit = status;
            kill.cancel();
        }
    }
    exit
}

type Configured = Result<Option<Arc<dyn Trigger>>, RuntimeError>;

/// The functions of a [`Trigger`] that take no `self`.
struct TriggerType {
    handler_exports: fn() -> &'static [&'static str],
    configure: fn(&TriggerContext<'_>) -> Configured,
}

impl TriggerType {
    const fn of<T: Trigger>() -> Self {
        Self {
            handler_exports: T::handler_exports,
            configure: |context| Ok(T::configure(context)?.map(|trigger| Arc::new(trigger) as Arc<dyn Trigger>)),
        }
    }
}
