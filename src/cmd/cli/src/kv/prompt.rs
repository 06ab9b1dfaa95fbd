//! Runs the operations on standard input, one per line. A script stops at its first error.

use std::io::{self, IsTerminal, Write};

use clap::Parser;
use tokio::io::{AsyncBufReadExt, BufReader};

use super::{Operation, store::Store};
use crate::{
    CliError,
    context::{print_error, print_hint},
};

#[derive(Parser)]
#[command(multicall = true)]
struct Line {
    #[command(subcommand)]
    operation: Operation,
}

pub async fn run(store: &Store) -> Result<(), CliError> {
    let is_interactive = io::stdin().is_terminal();
    if is_interactive {
        print_hint("Type help for the commands, and Ctrl-D to exit.");
    }

    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    loop {
        if is_interactive {
            let _ = write!(io::stderr(), "{}> ", store.name);
        }

        let line = lines.next_line().await.map_err(|source| CliError::System { action: "read a command", source })?;
        let Some(line) = line else { return Ok(()) };
        match run_line(store, &line).await {
            Err(error) if is_interactive => print_error(&error),
            result => result?,
        }
    }
}

async fn run_line(store: &Store, line: &str) -> Result<(), CliError> {
    let words = shlex::split(line.trim_start_matches('\u{feff}'));
    let words = words.ok_or_else(|| CliError::Usage("a quote is not closed".to_owned()))?;
    if words.is_empty() {
        return Ok(());
    }

    match Line::try_parse_from(words) {
        Ok(line) => line.operation.run(store).await,
        Err(error) if error.use_stderr() => {
            Err(CliError::Usage(error.to_string().trim_start_matches("error: ").trim_end().to_owned()))
        }
        Err(help) => {
            print_hint(help.to_string().trim_end());
            Ok(())
        }
    }
}
