//! Command lookup and execution, and the state that the commands of a session share.

use std::{
    cell::{Cell, RefCell},
    fmt::Display,
    io::{self, Read},
    os::unix::fs::MetadataExt,
    path::Path,
    rc::{Rc, Weak},
};

use futures::{FutureExt, future::LocalBoxFuture};
use tokio::sync::Notify;

use crate::{
    Command, Host, Input,
    fs::{Fs, describe},
    tools::{self, Tool, ToolError},
};

pub(crate) const EXIT_USAGE: i32 = 2;
pub(crate) const EXIT_CANNOT_EXECUTE: i32 = 126;
pub(crate) const EXIT_NOT_FOUND: i32 = 127;
/// 128 + SIGINT.
pub(crate) const EXIT_INTERRUPTED: i32 = 130;
/// 128 + SIGPIPE.
pub(crate) const EXIT_BROKEN_PIPE: i32 = 141;

/// Maximum commands, subshells and compound commands that are active at once. This bounds recursion and memory.
const ACTIVE_COMMANDS_MAX: usize = 64;
/// Where scripts are looked up if `PATH` is not set.
const PATH_DEFAULT: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The reason why a command cannot be started. The messages are those of runc.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LookupError {
    /// No command has this name.
    #[error("exec: {0:?}: executable file not found in $PATH")]
    NotInPath(String),
    /// The path does not exist.
    #[error("exec: {0:?}: stat {0}: no such file or directory")]
    NoSuchFile(String),
    /// The path is not an executable file.
    #[error("exec: {0:?}: permission denied")]
    PermissionDenied(String),
    /// The file is neither a Wasm program of the image nor a script for `sh`.
    #[error("exec: {0:?}: exec format error: only the image's Wasm programs and #!/bin/sh scripts can run")]
    Format(String),
}

pub(crate) struct Session {
    pub host: Rc<dyn Host>,
    active_commands: Cell<usize>,
    /// Ctrl-C goes to the last live entry.
    interrupt_handlers: RefCell<Vec<Weak<Notify>>>,
}

/// Counts as an active command until it is dropped.
pub(crate) struct CommandPermit(Rc<Session>);

/// Receives Ctrl-C until it is dropped or a newer one exists.
pub(crate) struct Interrupts(Rc<Notify>);

impl Session {
    pub fn new(host: Rc<dyn Host>) -> Self {
        Self { host, active_commands: Cell::new(0), interrupt_handlers: RefCell::default() }
    }

    pub fn acquire(self: &Rc<Self>) -> io::Result<CommandPermit> {
        if self.active_commands.get() >= ACTIVE_COMMANDS_MAX {
            return Err(io::Error::other(format!("more than {ACTIVE_COMMANDS_MAX} nested or concurrent commands")));
        }
        self.active_commands.update(|count| count + 1);
        Ok(CommandPermit(self.clone()))
    }

    pub fn catch_interrupts(&self) -> Interrupts {
        let handler = Rc::new(Notify::new());
        let mut handlers = self.interrupt_handlers.borrow_mut();
        handlers.retain(|handler| handler.strong_count() > 0);
        handlers.push(Rc::downgrade(&handler));
        Interrupts(handler)
    }

    pub fn interrupt(&self) {
        if let Some(handler) = self.interrupt_handlers.borrow().iter().rev().find_map(Weak::upgrade) {
            handler.notify_one();
        }
    }
}

impl Drop for CommandPermit {
    fn drop(&mut self) {
        self.0.active_commands.update(|count| count - 1);
    }
}

impl Interrupts {
    pub async fn next(&self) {
        self.0.notified().await;
    }
}

/// One invocation of a tool, script or Wasm program.
pub(crate) struct Process {
    pub session: Rc<Session>,
    pub command: Command,
    pub fs: Fs,
    /// Whether an error has been reported for an operand.
    failed: Cell<bool>,
}

impl Process {
    pub fn new(session: Rc<Session>, command: Command) -> Self {
        let fs = Fs::new(session.host.clone(), command.working_dir.clone());
        Self { session, command, fs, failed: Cell::new(false) }
    }

    /// Runs the command to its end. The bare name of a tool always selects it, so that an image with a
    /// program named `test` does not break `kubectl cp`.
    pub fn run(mut self) -> LocalBoxFuture<'static, Result<i32, LookupError>> {
        async move {
            let is_bare_tool = tools::names().any(|name| name == self.command.name());
            let tool = if !is_bare_tool && self.session.host.has_program(&self.command) {
                None
            } else if let Some(tool) = tools::find(self.command.name()) {
                Some(tool)
            } else {
                let interpreter_args = self.find_script()?;
                self.command.args.splice(..1, interpreter_args);
                tools::find("sh")
            };

            Ok(match self.execute(tool).await {
                Ok(0) => self.failed.get().into(),
                Ok(code) => code,
                Err(ToolError::Io(error)) if error.kind() == io::ErrorKind::BrokenPipe => EXIT_BROKEN_PIPE,
                Err(error) => {
                    self.report(&error).await;
                    error.exit_code()
                }
            })
        }
        .boxed_local()
    }

    /// Like [`Self::run`] for a child of `parent`, which reports a failed lookup as shells do.
    pub async fn run_as_child_of(self, parent: &str) -> i32 {
        let stderr = self.command.stdio.stderr.clone();
        let (name, cause, code) = match self.run().await {
            Ok(code) => return code,
            Err(LookupError::NotInPath(name) | LookupError::NoSuchFile(name)) => (name, "not found", EXIT_NOT_FOUND),
            Err(LookupError::PermissionDenied(name)) => (name, "Permission denied", EXIT_CANNOT_EXECUTE),
            Err(LookupError::Format(name)) => (name, "Exec format error", EXIT_CANNOT_EXECUTE),
        };
        let _ = stderr.send(format!("{parent}: {name}: {cause}\n")).await;
        code
    }

    /// The arguments after `argv[0]`.
    pub fn args(&self) -> &[String] {
        self.command.args.get(1..).unwrap_or_default()
    }

    pub async fn print(&self, bytes: impl AsRef<[u8]>) -> io::Result<()> {
        self.command.stdio.stdout.send(bytes).await
    }

    /// Prints an error, after which the tool continues but cannot exit with 0.
    pub async fn report(&self, message: impl Display) {
        self.failed.set(true);
        let name = self.command.name().rsplit('/').next().unwrap_or_default();
        let stderr = &self.command.stdio.stderr;
        // There is nowhere to report a failure of stderr.
        let _ = stderr.send(format!("{name}: {}\n", printable(&message.to_string(), stderr.is_terminal))).await;
    }

    /// Reports the error of an operation on `path`.
    pub async fn check<T>(&self, path: impl AsRef<Path>, result: io::Result<T>) -> Option<T> {
        if let Err(error) = &result {
            self.report(format!("{}: {}", path.as_ref().display(), describe(error))).await;
        }
        result.ok()
    }

    /// Opens a file operand, where `-` is stdin.
    pub fn open_input(&self, path: &str) -> io::Result<Input> {
        if path == "-" { Ok(self.command.stdio.stdin.clone()) } else { self.fs.open(path).map(Input::file) }
    }

    async fn execute(&self, tool: Option<Tool>) -> Result<i32, ToolError> {
        let _permit = self.session.acquire()?;
        match tool {
            Some(tool) => tool(self).await,
            None => self.session.host.run_program(self.command.clone()).await.map_err(ToolError::Start),
        }
    }

    /// Returns the arguments with which `sh` runs the script that the command names.
    fn find_script(&self) -> Result<Vec<String>, LookupError> {
        let name = self.command.name().to_owned();
        let is_executable = |path: &str| self.fs.metadata(path).map(|file| file.is_file() && file.mode() & 0o111 != 0);
        let path = if name.contains('/') {
            match is_executable(&name) {
                Ok(true) => name.clone(),
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(LookupError::NoSuchFile(name)),
                _ => return Err(LookupError::PermissionDenied(name)),
            }
        } else {
            let dirs = self.command.var("PATH").unwrap_or(PATH_DEFAULT).split(':');
            let mut paths = dirs.map(|dir| format!("{}/{name}", if dir.is_empty() { "." } else { dir }));
            paths.find(|path| is_executable(path).unwrap_or(false)).ok_or(LookupError::NotInPath(name.clone()))?
        };

        let mut head = Vec::new();
        if self.fs.open(&path).and_then(|file| file.take(256).read_to_end(&mut head)).is_err() {
            return Err(LookupError::PermissionDenied(name));
        }

        let head = String::from_utf8_lossy(&head);
        let shebang = head.lines().next().and_then(|line| line.strip_prefix("#!")).unwrap_or_default();
        match shebang.split_whitespace().collect::<Vec<_>>().as_slice() {
            ["/bin/sh" | "/usr/bin/sh", options @ ..] | ["/usr/bin/env", "sh", options @ ..] => {
                Ok([&["sh"], options, &["--", &path]].concat().into_iter().map(str::to_owned).collect())
            }
            _ => Err(LookupError::Format(name)),
        }
    }
}

/// Replaces control characters for a terminal, so that a guest's file names cannot send it escape sequences.
pub(crate) fn printable(text: &str, is_terminal: bool) -> String {
    text.replace(|char: char| is_terminal && char.is_control(), "?")
}
