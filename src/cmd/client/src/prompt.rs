//! Reads commands and confirmations from standard input.

use std::{
    io::{self, IsTerminal, Write},
    ops::ControlFlow,
    thread,
};

use cli_base::{
    CliError,
    output::{print_error, print_hint},
};
use tokio::{sync::mpsc, task::spawn_blocking};

use crate::ClientError;

/// The number of lines that are read ahead of the interpreter.
const QUEUED_LINES_MAX: usize = 64;

/// The command language of a prompt.
pub(crate) trait Interpreter {
    /// The first line that a terminal shows.
    const GREETING: &str;

    /// Returns the text that a terminal shows before the next line.
    fn prompt(&self) -> String;

    /// Runs a line, which includes its terminator. `Break` ends the session.
    async fn run_line(&mut self, line: &str) -> Result<ControlFlow<()>, ClientError>;
}

/// Whether standard input is a terminal instead of a script.
pub fn is_interactive() -> bool {
    io::stdin().is_terminal()
}

/// Whether the user also sees a prompt, which a redirected stderr would hide.
pub(crate) fn is_at_terminal() -> bool {
    is_interactive() && io::stderr().is_terminal()
}

/// Runs the lines of standard input. A script stops at its first error, and a terminal continues.
pub(crate) async fn run<I: Interpreter>(interpreter: &mut I) -> Result<(), ClientError> {
    let is_interactive = is_interactive();
    if is_interactive {
        print_hint(I::GREETING);
    }

    let mut lines = read_lines(is_interactive);
    loop {
        if is_interactive {
            let _ = write!(io::stderr(), "{}", interpreter.prompt());
        }

        let Some(line) = lines.recv().await else { break };
        let line = line.map_err(|source| CliError::System { action: "read a command", source })?;
        match interpreter.run_line(&line).await {
            Ok(ControlFlow::Continue(())) => {}
            Ok(ControlFlow::Break(())) => break,
            Err(error) if is_interactive => print_error(&error),
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Reads standard input on a thread that the process does not wait for.
fn read_lines(is_interactive: bool) -> mpsc::Receiver<io::Result<String>> {
    let (sender, receiver) = mpsc::channel(QUEUED_LINES_MAX);
    thread::spawn(move || {
        // A terminal is not decoded, because the decoder waits for three bytes, which the first line may not have.
        if is_interactive {
            io::stdin().lines().try_for_each(|line| sender.blocking_send(line.map(|line| line + "\n")))
        } else {
            fs_utils::text::lines(io::stdin().lock()).try_for_each(|line| sender.blocking_send(line))
        }
    });
    receiver
}

/// Prompts for a confirmation. Without a terminal, it returns false.
pub fn confirm(question: &str) -> bool {
    if !is_interactive() {
        return false;
    }

    print_hint(&format!("{question} [y/N]"));
    let mut reply = String::new();
    io::stdin().read_line(&mut reply).is_ok() && matches!(reply.trim().to_ascii_lowercase().as_str(), "y" | "yes")
}

/// Like [`confirm`], if the user [sees the prompt](is_at_terminal). It reads on a thread of its own, so that Ctrl-C is still handled.
pub(crate) async fn confirm_at_terminal(question: String) -> bool {
    is_at_terminal() && spawn_blocking(move || confirm(&question)).await.unwrap_or(false)
}
