//! Reads commands and confirmations from standard input.

use std::{
    io::{self, IsTerminal, Write},
    ops::ControlFlow,
};

use tokio::io::{AsyncBufReadExt, BufReader};

use crate::{
    CliError,
    context::{print_error, print_hint},
};

/// The command language of a prompt.
pub trait Interpreter {
    /// The first line that a terminal shows.
    const GREETING: &str;

    /// Returns the text that a terminal shows before the next line.
    fn prompt(&self) -> String;

    /// Runs a line, which includes its terminator. `Break` ends the session.
    async fn run_line(&mut self, line: &str) -> Result<ControlFlow<()>, CliError>;
}

/// Whether standard input is a terminal instead of a script.
pub fn is_interactive() -> bool {
    io::stdin().is_terminal()
}

/// Runs the lines of standard input. A script stops at its first error, and a terminal continues.
pub async fn run<I: Interpreter>(interpreter: &mut I) -> Result<(), CliError> {
    let is_interactive = is_interactive();
    if is_interactive {
        print_hint(I::GREETING);
    }

    let mut input = BufReader::new(tokio::io::stdin());
    loop {
        if is_interactive {
            let _ = write!(io::stderr(), "{}", interpreter.prompt());
        }

        let mut line = String::new();
        let read = input.read_line(&mut line).await;
        if read.map_err(|source| CliError::System { action: "read a command", source })? == 0 {
            return Ok(());
        }

        match interpreter.run_line(&line).await {
            Ok(ControlFlow::Continue(())) => {}
            Ok(ControlFlow::Break(())) => return Ok(()),
            Err(error) if is_interactive => print_error(&error),
            Err(error) => return Err(error),
        }
    }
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
