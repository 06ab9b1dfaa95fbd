//! Reads commands and confirmations from standard input.

use std::{
    io::{self, IsTerminal, Write},
    ops::ControlFlow,
};

use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, BufReader, stdin};

use crate::{
    CliError,
    output::{print_error, print_hint},
};

/// A script in UTF-16 is decoded in memory.
const UTF16_BYTES_MAX: u64 = 256 << 20;

/// The command language of a prompt.
pub(crate) trait Interpreter {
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
pub(crate) async fn run<I: Interpreter>(interpreter: &mut I) -> Result<(), CliError> {
    let is_interactive = is_interactive();
    if is_interactive {
        print_hint(I::GREETING);
    }

    let read_error = |source| CliError::System { action: "read a command", source };
    let mut input =
        if is_interactive { Box::new(BufReader::new(stdin())) } else { script().await.map_err(read_error)? };
    for number in 1_u64.. {
        if is_interactive {
            let _ = write!(io::stderr(), "{}", interpreter.prompt());
        }

        let mut line = Vec::new();
        if input.read_until(b'\n', &mut line).await.map_err(read_error)? == 0 {
            break;
        }
        let line = String::from_utf8(line).map_err(|_| {
            read_error(io::Error::other(format!("line {number} is not valid UTF-8; save the file as UTF-8")))
        })?;

        match interpreter.run_line(&line).await {
            Ok(ControlFlow::Continue(())) => {}
            Ok(ControlFlow::Break(())) => break,
            Err(error) if is_interactive => print_error(&error),
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Returns standard input, converted to UTF-8 if it is UTF-16, as PowerShell writes it.
async fn script() -> io::Result<Box<dyn AsyncBufRead + Send + Unpin>> {
    let mut input = BufReader::new(stdin());
    if !fs_utils::text::may_be_utf16(input.fill_buf().await?) {
        return Ok(Box::new(input));
    }

    let mut bytes = Vec::new();
    if input.take(UTF16_BYTES_MAX + 1).read_to_end(&mut bytes).await? as u64 > UTF16_BYTES_MAX {
        return Err(io::Error::other(format!("UTF-16 input exceeds {} MiB; save it as UTF-8", UTF16_BYTES_MAX >> 20)));
    }
    Ok(Box::new(io::Cursor::new(fs_utils::text::decode(&bytes)?)))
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
