//! Exec in a Wasm container. `wasm_shell` runs the command, and this module is its view of the container.

use std::{io, path::Path, rc::Rc, sync::Arc};

use cri_streaming::Streams;
use disk_quota::DiskQuota;
use futures::{FutureExt, future::LocalBoxFuture};
use images::{Program, entry_point::split_command};
use tokio::{
    io::AsyncWriteExt,
    sync::{Semaphore, oneshot},
};
use tokio_util::task::AbortOnDropHandle;
use wasm_shell::{Command, Host, LookupError, ResolvedPath};

use super::{
    Container,
    exit::{self, ExitStatus},
    spec::{ContainerSpec, Entrypoint},
};
use crate::{
    cpu::executors::{COMMAND_NICE, lower_thread_priority},
    error::RuntimeError,
    stdio::session_stdio,
};

/// Maximum concurrent sessions of one container. Each has a thread.
const SESSIONS_MAX: usize = 32;
/// Enough for the shell's deepest nesting in an unoptimized build. Only the used part is resident.
const STACK_BYTES: usize = 4 << 20;

/// The reason why a command has no exit code.
#[derive(Debug, thiserror::Error)]
pub enum ExecError {
    /// The command does not exist or is not executable.
    #[error(transparent)]
    Lookup(#[from] LookupError),
    /// The container has its maximum number of sessions.
    #[error("the container already runs {SESSIONS_MAX} exec sessions")]
    TooManySessions,
    /// The host refused a new thread.
    #[error("failed to start a thread: {0}")]
    Thread(io::Error),
}

/// The part of a container that only exec uses.
pub(crate) struct ExecState {
    sessions: Arc<Semaphore>,
    /// Configures the programs that exec runs. It is not retained if the container has none.
    spec: Option<Box<ContainerSpec>>,
}

impl ExecState {
    pub fn new(spec: &ContainerSpec, is_command: bool) -> Self {
        let has_programs = is_command || !spec.modules.paths().is_empty();
        Self { sessions: Arc::new(Semaphore::new(SESSIONS_MAX)), spec: has_programs.then(|| Box::new(spec.clone())) }
    }
}

impl Container {
    /// Runs a command with a client's streams and returns its exit code. It is killed when the future is dropped or the
    /// container exits.
    ///
    /// # Errors
    /// Fails if the command cannot be started.
    pub async fn exec(self: &Arc<Self>, args: Vec<String>, tty: bool, streams: Streams) -> Result<i32, ExecError> {
        let permit = self.exec.sessions.clone().try_acquire_owned().map_err(|_| ExecError::TooManySessions)?;
        let stdio = session_stdio(streams);

        let environment = &self.environment;
        let env = environment.service_env.merged(&environment.env);
        let working_dir = environment.filesystem.working_dir().to_owned();
        let command = Command { args, env, working_dir, stdio };
        let container = self.clone();
        let handle = environment.container.executors.commands.clone();
        let (mut sender, receiver) = oneshot::channel();

        let session = move || {
            let _permit = permit;
            lower_thread_priority(COMMAND_NICE);
            let run = wasm_shell::run(Rc::new(ExecHost(container.clone())), command, tty);
            let result = handle.block_on(async {
                tokio::select! {
                    () = sender.closed() => None,
                    () = container.wait() => None,
                    result = container.environment.container.cpu.run(run) => Some(result),
                }
            });
            // The caller may have stopped waiting.
            let _ = sender.send(result);
        };
        let thread = std::thread::Builder::new().name("wasm-exec".to_owned()).stack_size(STACK_BYTES);
        thread.spawn(session).map_err(ExecError::Thread)?;

        Ok(receiver.await.ok().flatten().unwrap_or(Ok(exit::KILLED))?)
    }
}

struct ExecHost(Arc<Container>);

impl ExecHost {
    fn find_program(&self, command: &Command) -> Option<(Program, &ContainerSpec)> {
        let spec = self.0.exec.spec.as_deref()?;
        let module = spec.modules.find(command.name(), &command.working_dir.to_string_lossy(), command.var("PATH"));
        let (file, _export) = split_command(command.name());
        let program = match (module, &spec.entrypoint) {
            (Some(module), _) => module,
            // An image that is a single binary has no path for it.
            (None, Entrypoint::Program(program)) if split_command(spec.args.first()?).0 == file => program.clone(),
            (None, _) => return None,
        };
        Some((program, spec))
    }

    fn spawn(
        &self,
        program: &Program,
        spec: &ContainerSpec,
        command: Command,
    ) -> Result<AbortOnDropHandle<ExitStatus>, RuntimeError> {
        let runtime = &self.0.environment.container.runtime;
        let program = runtime.loader.load(program)?;
        let pre = program.command(split_command(command.name()).1)?;
        let environment = Arc::new(self.0.environment.for_exec(spec, &program, &command)?);

        let run = self.0.command(&program, pre, environment)?.run_in_session(command.stdio);
        Ok(AbortOnDropHandle::new(self.0.resources().executors.commands.spawn(run)))
    }
}

impl Host for ExecHost {
    fn resolve(&self, path: &Path) -> io::Result<ResolvedPath> {
        self.0.environment.filesystem.resolve(path)
    }

    fn disk_quota(&self) -> &Arc<DiskQuota> {
        self.0.environment.filesystem.quota()
    }

    fn has_program(&self, command: &Command) -> bool {
        self.find_program(command).is_some()
    }

    fn run_program(&self, command: Command) -> LocalBoxFuture<'_, io::Result<i32>> {
        async move {
            let (program, spec) = self.find_program(&command).ok_or(io::ErrorKind::NotFound)?;
            let name = command.name().to_owned();
            let mut stderr = command.stdio.stderr.clone();
            let status = self.spawn(&program, spec, command).map_err(io::Error::other)?.await?;

            if !status.message.is_empty() {
                // There is nowhere to report a failure of stderr.
                let _ = stderr.write_all(format!("{name}: {}\n", status.message).as_bytes()).await;
                let _ = stderr.flush().await;
            }
            Ok(status.code)
        }
        .boxed_local()
    }
}
