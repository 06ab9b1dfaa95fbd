//! Parses the lines of a prompt or a script, each of which is one operation.

use std::ops::ControlFlow;

use clap::Parser;
use cli_base::{CliError, output::print_hint};

use super::{Operation, store::Store};
use crate::{ClientError, prompt::Interpreter};

#[derive(Parser)]
#[command(multicall = true)]
struct Line {
    #[command(subcommand)]
    operation: Operation,
}

impl Interpreter for Store {
    const GREETING: &str = "Type help for the commands, and Ctrl-D to exit.";

    fn prompt(&self) -> String {
        format!("{}> ", self.name)
    }

    async fn run_line(&mut self, line: &str) -> Result<ControlFlow<()>, ClientError> {
        run_operation(self, line.lines().next().unwrap_or_default()).await.map(ControlFlow::Continue)
    }
}

async fn run_operation(store: &Store, line: &str) -> Result<(), ClientError> {
    let words = shlex::split(line).ok_or_else(|| CliError::Usage("a quote is not closed".to_owned()))?;
    if words.is_empty() {
        return Ok(());
    }

    match Line::try_parse_from(words) {
        Ok(line) => line.operation.run(store).await,
        Err(error) if error.use_stderr() => {
            Err(CliError::Usage(error.to_string().trim_start_matches("error: ").trim_end().to_owned()).into())
        }
        Err(help) => {
            print_hint(help.to_string().trim_end());
            Ok(())
        }
    }
}
