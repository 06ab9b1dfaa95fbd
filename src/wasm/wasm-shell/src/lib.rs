//! The shell and tools that exec runs in a WebAssembly container, whose image has none.
//!
//! They are host code, but reach the container only through [`Host`], so they have the guest's view of the file system
//! and its permissions.
//!
//! A session is one future, and dropping it stops every command in it. The future makes blocking file system calls and
//! is not `Send`, so it needs a thread of its own. It yields regularly, and its memory does not grow with its input.
//!
//! | Tool | Options |
//! |---|---|
//! | `cat` | `-u` |
//! | `echo` | `-n -e -E`; others are printed |
//! | `env` | `-i -u`, and a command |
//! | `grep` | `-E -F -c -e -i -n -q -v -x`; no back-references |
//! | `ls` | `-1 -A -F -L -R -S -a -d -h -l -n -p -r -t`; one entry per line, numeric owners, UTC |
//! | `mkdir` | `-p` |
//! | `rm` | `-f -r -R` |
//! | `sh` | `-c -e -i -s -u`; a script file or stdin |
//! | `sleep` | Fractions, and the suffixes `s m h d` |
//! | `stat` | `-L -c`, with `%a %A %F %g %h %i %n %N %s %u %x %X %y %Y %z %Z` |
//! | `tail` | `-c -n`, also with `+N`; one file |
//! | `tar` | `-c -t -x -C -f -m -o -v --no-same-owner --no-same-permissions`; reads ustar, pax and GNU; no compression |
//! | `test`, `[` | `-d -e -f -h -L -n -r -s -w -x -z = != -eq -ne -lt -le -gt -ge ! -a -o` |
//! | `touch` | `-c` |
//! | `false`, `printenv`, `pwd`, `true` | None |
//!
//! | Shell | Supported | Not supported |
//! |---|---|---|
//! | Commands | `;`, `&&`, `\|\|`, `\|`, `!`, `( )`, `{ }`, `if`, `for`, `while`, `until` | `&`, `case`, functions, `[[ ]]` |
//! | Words | Quotes, `$x`, `${x:-y}`, `${x:+y}`, `${x:?y}`, `$?`, `$#`, `$@`, `$*`, `$1`, `$(...)`, `~`, `*`, `?`, `[a-z]` | Arithmetic, backquotes, other `${...}` forms, `IFS` |
//! | Redirections | `<`, `>`, `>>`, `2>`, `2>>`, `2>&1`, `>&2` | Here-documents, other descriptors |
//! | Built-ins | `:`, `break`, `cd`, `continue`, `exec`, `exit`, `export`, `help`, `set -e -u`, `unset` | `.`, `eval`, `read`, `shift`, `trap` |

#![forbid(unsafe_code)]

mod fs;
mod options;
mod process;
mod sh;
mod stdio;
mod terminal;
#[cfg(test)]
mod tests;
mod tools;

use std::{
    io,
    path::{Path, PathBuf},
    rc::Rc,
    sync::Arc,
};

use disk_quota::DiskQuota;
use fs_utils::confined_dir::ConfinedDir;
use futures::future::LocalBoxFuture;
use tokio::io::AsyncWriteExt;

use self::process::{EXIT_INTERRUPTED, Process, Session};
pub use self::{
    process::LookupError,
    stdio::{Input, Output, Stdio},
    terminal::Terminal,
};

/// The container in which a session runs.
pub trait Host {
    /// Finds the mount that contains `path`, which is absolute and has no `.` or `..`.
    ///
    /// # Errors
    /// Fails if the mount cannot be opened.
    fn resolve(&self, path: &Path) -> io::Result<ResolvedPath>;

    /// Returns the quota that limits the container's writes.
    fn disk_quota(&self) -> &Arc<DiskQuota>;

    /// Whether `command.args[0]` names a Wasm program of the image.
    fn has_program(&self, command: &Command) -> bool;

    /// Runs such a program and returns its exit code. Dropping the future kills it.
    fn run_program(&self, command: Command) -> LocalBoxFuture<'_, io::Result<i32>>;
}

/// A container path, split into its mount and the rest.
#[derive(Debug)]
pub struct ResolvedPath {
    /// The root of the mount. Symlinks cannot leave it.
    pub root: ConfinedDir,
    /// The path below `root`, empty for `root` itself.
    pub relative: PathBuf,
    /// Whether writes are denied.
    pub read_only: bool,
    /// Whether a directory or file is mounted at exactly this path.
    pub is_mount_point: bool,
}

/// A command and the state that it starts with.
#[derive(Debug, Clone)]
pub struct Command {
    /// The arguments, including `argv[0]`.
    pub args: Vec<String>,
    /// The environment variables.
    pub env: Vec<(String, String)>,
    /// The absolute working directory.
    pub working_dir: PathBuf,
    /// The standard streams.
    pub stdio: Stdio,
}

impl Command {
    /// Returns `argv[0]`.
    pub fn name(&self) -> &str {
        self.args.first().map_or("", String::as_str)
    }

    /// Returns the value of an environment variable.
    pub fn var(&self, name: &str) -> Option<&str> {
        self.env.iter().rfind(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }
}

/// Runs `command` and returns its exit code. With `tty`, its stdin and stdout lead to a terminal in raw mode, and
/// stderr is merged into stdout.
///
/// # Errors
/// Fails if the command is not a program, a built-in tool or a shell script.
pub async fn run(host: Rc<dyn Host>, mut command: Command, tty: bool) -> Result<i32, LookupError> {
    let session = Rc::new(Session::new(host));
    if !tty {
        return Process::new(session, command).run().await;
    }

    let (terminal, stdio) = Terminal::new(command.stdio);
    let mut output = stdio.stdout.clone();
    command.stdio = stdio;
    if command.var("TERM").is_none() {
        command.env.push(("TERM".to_owned(), "xterm".to_owned()));
    }

    let interrupts = session.catch_interrupts();
    let result = tokio::select! {
        biased;
        () = interrupts.next() => Ok(EXIT_INTERRUPTED),
        never = terminal.process_input(|| session.interrupt()) => match never {},
        result = Process::new(session.clone(), command).run() => result,
    };

    // An error only means that the client has disconnected.
    let _ = output.flush().await;
    result
}
