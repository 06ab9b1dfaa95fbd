//! The command line of the client binary, which has no roles and administers no host.

use std::{env, panic, process::ExitCode, thread};

use clap::{CommandFactory, Parser, Subcommand};
use cli_base::{CliError, Logging, output::print_error};
use component_base::logs;
use rollout::database::Catalog;

use crate::{About, ClientError, RestoreOptions, Scope, help, kv::Store, push};

/// The subcommands that only the full binary has.
#[rustfmt::skip]
const HOST_COMMANDS: &[&str] = &[
    "agent", "alarm", "certificate", "config", "doctor", "down", "encryption", "image import", "image inspect", "image list",
    "image rm", "kubeconfig", "member", "migrate", "network", "node", "runtime", "server", "snapshot", "uninstall", "up", "upgrade",
];
/// The size of a main thread's stack on Linux. On Windows it is only 1 MiB.
const STACK_BYTES: usize = 8 << 20;
const EXAMPLES: &[help::Example] = &[
    ("Create a project, then deploy it to the cluster of your kubeconfig", "coracle new hello && coracle run hello"),
    ("Show the options and examples of a command", "coracle help deploy"),
];

/// Deploys and operates WebAssembly apps on a Coracle cluster.
#[derive(Debug, Parser)]
#[command(name = "coracle", bin_name = "coracle", version = apimachinery::VERSION, max_term_width = help::WIDTH_MAX)]
#[command(after_help = help::render(EXAMPLES), mut_subcommands = help::add_examples)]
pub struct Arguments {
    #[command(flatten)]
    logging: Logging,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    #[command(flatten)]
    Shared(Box<crate::Command>),
    /// Push images
    #[command(subcommand)]
    Image(Box<Image>),
    #[command(flatten)]
    About(About),
}

#[derive(Debug, Subcommand)]
enum Image {
    /// Push an image to the cluster registry, and print the reference to use in a Pod
    Push(push::Push),
}

/// Parses the command line and runs the subcommand.
pub fn main() -> ExitCode {
    let result = match thread::Builder::new().stack_size(STACK_BYTES).spawn(run) {
        Ok(thread) => thread.join().unwrap_or_else(|payload| panic::resume_unwind(payload)),
        Err(source) => Err(CliError::System { action: "start a thread", source }.into()),
    };

    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(ClientError::Cli(CliError::Exit(code))) => code.into(),
        Err(error) => {
            print_error(&error);
            ExitCode::FAILURE
        }
    }
}

/// Returns the subcommand of the full binary that a command line invokes, or shows the help of.
pub fn host_command(words: &[&str]) -> Option<&'static str> {
    let words = words.strip_prefix(&["help"]).unwrap_or(words);
    HOST_COMMANDS.iter().copied().find(|command| words.starts_with(&Vec::from_iter(command.split(' '))))
}

fn run() -> Result<(), ClientError> {
    let words = Vec::from_iter(env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()));
    if let Some(command) = host_command(&Vec::from_iter(words.iter().map(String::as_str))) {
        return Err(ClientError::NeedsHost(command));
    }

    let Arguments { logging, command } = Arguments::parse();
    logging.init(logs::Format::Text, false).map_err(|error| CliError::Usage(error.to_string()))?;

    // rustls needs a default provider when more than one is compiled in.
    let _ = net_utils::tls::crypto_provider().install_default();
    let runtime = tokio::runtime::Runtime::new();
    let runtime = runtime.map_err(|source| CliError::System { action: "start the async runtime", source })?;
    let result = runtime.block_on(command.run());
    // Do not wait for blocking tasks, such as a pending read.
    runtime.shutdown_background();
    result
}

impl Command {
    async fn run(self) -> Result<(), ClientError> {
        match self {
            Self::Shared(command) => command.run(restore_store, restore_database).await,
            Self::Image(command) => {
                let Image::Push(push) = *command;
                push.run().await
            }
            Self::About(command) => {
                command.run(Arguments::command);
                Ok(())
            }
        }
    }
}

async fn restore_store(_: &Store, _: &Scope, _: &RestoreOptions) -> Result<(), ClientError> {
    Err(ClientError::NeedsHost("kv restore"))
}

async fn restore_database(_: &Catalog, _: &Scope, _: &str, _: &RestoreOptions) -> Result<(), ClientError> {
    Err(ClientError::NeedsHost("sql restore"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_well_formed() {
        Arguments::command().debug_assert();
    }
}
