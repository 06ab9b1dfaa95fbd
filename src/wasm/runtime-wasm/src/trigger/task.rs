//! A task runs the container's command once, in place of its handlers.
//!
//! With `stdin`, the command starts when a client attaches, and has that client's streams as in exec. So the client gets all output
//! at its own pace, and nothing is logged.

use std::sync::Arc;

use cri_streaming::Streams;
use futures::FutureExt;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use wasm_shell::{Stdio, Terminal};

use super::{
    Task, Trigger, TriggerContext,
    command::{Command, spin_command},
};
use crate::{
    container::{
        Container,
        environment::Environment,
        exit::{self, ExitStatus},
        guest::Guests,
    },
    error::RuntimeError,
    loader::CommandPre,
    stdio::{AttachError, session_stdio},
};

/// The only trigger of a container in a Pod with [`pod_annotations::TASK`].
pub(crate) struct TaskTrigger {
    /// An index into the container's programs.
    program: usize,
    pre: Arc<CommandPre>,
    environment: Arc<Environment>,
    pub needs_client: bool,
    tty: bool,
    /// Set from the start of the container until a client attaches.
    client: Mutex<Option<oneshot::Sender<Stdio>>>,
}

impl Trigger for TaskTrigger {
    fn configure(context: &TriggerContext<'_>) -> Result<Option<Self>, RuntimeError> {
        let export = context.named_export()?;
        let program = match context.guests {
            Guests::Program(_) => 0,
            Guests::Spin { app, .. } => spin_command(app).ok_or(RuntimeError::NoSpinCommand)?,
        };
        let guest = &context.guests.all()[program];
        // An app with handlers accepts any words, so a `#` is literal unless it follows the name of a binary.
        let names_binary = context.spec.args.first().is_some_and(|command| command.contains(".wasm#"));
        let export = export.filter(|_| names_binary || context.guests.is_command());

        Ok(Some(Self {
            program,
            pre: guest.environment.container.runtime.loader.task_pre(&guest.program, export)?,
            environment: guest.environment.clone(),
            needs_client: context.spec.stdin,
            tty: context.spec.tty,
            client: Mutex::default(),
        }))
    }

    fn start(self: Arc<Self>, container: &Container) -> Result<Task, RuntimeError> {
        let command =
            container.command(&container.programs[self.program], self.pre.clone(), self.environment.clone())?;
        let run = if self.needs_client {
            let (sender, client) = oneshot::channel();
            *self.client.lock() = Some(sender);
            run_for_client(command, client, self.tty, container.kill.clone()).boxed()
        } else {
            command.run(None).boxed()
        };
        Ok(Task { executor: container.resources().executors.commands.clone(), run })
    }
}

impl TaskTrigger {
    /// Starts the command with the streams of the first client.
    pub fn attach(&self, streams: Streams) -> Result<(), AttachError> {
        let client = self.client.lock().take().ok_or(AttachError::TaskHasClient)?;
        // An error means that the container has exited.
        let _ = client.send(session_stdio(streams));
        Ok(())
    }
}

async fn run_for_client(
    command: Command,
    client: oneshot::Receiver<Stdio>,
    tty: bool,
    kill: CancellationToken,
) -> ExitStatus {
    let Some(Ok(stdio)) = kill.run_until_cancelled(client).await else { return command.stopped() };
    if !tty {
        return command.run_in_session(stdio).await;
    }

    let (terminal, stdio) = Terminal::new(stdio);
    let interrupt = CancellationToken::new();
    tokio::select! {
        status = command.run_in_session(stdio) => status,
        () = interrupt.cancelled() => ExitStatus::new(exit::INTERRUPTED, ""),
        never = terminal.process_input(|| interrupt.cancel()) => match never {},
    }
}
