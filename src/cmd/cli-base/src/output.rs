//! Output to the terminal.

use std::io::{self, IsTerminal, Write};

use clap::{Args, ValueEnum};
use component_base::errors::{error_chain, printable};

use crate::CliError;

/// The value of `--output`.
#[derive(Debug, Clone, Copy, ValueEnum)]
#[expect(missing_docs, reason = "clap would print them")]
pub enum Output {
    Table,
    Json,
}

/// The option `--output`.
#[derive(Debug, Clone, Copy, Args)]
pub struct Format {
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Table)]
    output: Output,
}

impl Format {
    /// Whether `--output json` was given.
    pub fn is_json(self) -> bool {
        matches!(self.output, Output::Json)
    }
}

/// Prints a line to stdout. Errors are ignored, because a closed pipe only means that the reader is done.
pub fn print_line(line: &str) {
    let _ = writeln!(io::stdout().lock(), "{line}");
}

/// Prints JSON on one line. It also escapes DEL and the C1 controls, which JSON allows and a terminal interprets.
pub fn print_json(value: &serde_json::Value) {
    let mut text = String::new();
    for character in value.to_string().chars() {
        if character.is_control() {
            text += &format!("\\u{:04x}", u32::from(character));
        } else {
            text.push(character);
        }
    }
    print_line(&text);
}

/// Prints a stored value. A pipe or a file gets the exact bytes, and a terminal gets [`printable`] text.
pub fn print_bytes(value: &[u8]) -> Result<(), CliError> {
    let mut stdout = io::stdout();
    if stdout.is_terminal() {
        String::from_utf8_lossy(value).lines().for_each(|line| print_line(&printable(line)));
        return Ok(());
    }
    stdout
        .write_all(value)
        .and_then(|()| stdout.flush())
        .map_err(|source| CliError::System { action: "print the value", source })
}

/// Prints a hint for the operator to stderr, which keeps stdout machine-readable.
pub fn print_hint(line: &str) {
    let _ = io::stderr().write_all(format!("{line}\n").as_bytes());
}

/// Prints an error and its causes to stderr.
pub fn print_error(error: &(dyn std::error::Error + 'static)) {
    let _ = writeln!(io::stderr().lock(), "error: {}", error_chain(error));
}
