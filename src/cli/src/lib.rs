//! The command line: one file a verb.

mod agent;
mod alarm;
mod cluster;
mod config;
mod context;
mod eviction;
mod image;
mod kubeconfig;
mod member;
mod node;
mod runtime;
mod server;
mod service;
mod token;
mod up;
mod values;
mod version;

use std::{ffi::OsString, io::Write, process::ExitCode};

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand, ValueEnum};
use component_base::logs;

pub(crate) use context::CliError;

/// A Kubernetes so light that one person carries it, whose native workload is WebAssembly.
#[derive(Debug, Parser)]
#[command(name = "coracle", version = version::VERSION, disable_help_subcommand = true)]
struct Arguments {
    /// What to log: a level, or levels by component (`info,kubelet=debug`); `openraft` logs only errors unless it is named
    #[arg(long, global = true, env = "CORACLE_LOG", default_value = "warn", value_name = "FILTER")]
    log: String,
    /// How logs look
    #[arg(long, global = true, env = "CORACLE_LOG_FORMAT", value_enum, default_value_t = LogFormat::Text)]
    log_format: LogFormat,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum LogFormat {
    Text,
    Json,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Run a whole cluster: server and agent in this process, the guests in another
    Up(up::Up),
    /// Run a server: API, store, controllers and scheduler
    Server(server::Server),
    /// Run a node's agent: kubelet, service proxy, DNS
    Agent(agent::Agent),
    /// See the configuration
    #[command(subcommand)]
    Config(config::Config),
    /// Give a node what it needs to join
    #[command(subcommand)]
    Node(node::Node),
    /// See and change which servers belong to the cluster
    #[command(subcommand)]
    Member(member::Member),
    /// See what is wrong with the store, and take alarms back
    #[command(subcommand)]
    Alarm(alarm::Alarm),
    /// Print a kubeconfig with a context for every server
    Kubeconfig(kubeconfig::Kubeconfig),
    /// Make, list and delete the tokens with which machines join
    #[command(subcommand)]
    Token(token::Token),
    /// Run what runs guests; the agent does so by itself
    #[command(subcommand)]
    Runtime(runtime::Runtime),
    /// Bring images into the cluster, list and remove them
    #[command(subcommand)]
    Image(image::Image),
    /// Show the version
    Version(version::Version),
    /// Print a shell's completions
    Completion {
        /// The shell
        #[arg(value_enum)]
        shell: clap_complete::Shell,
    },
}

/// Runs the verb named on the command line.
pub fn main() -> ExitCode {
    // Before anything else: a helper is one of many, and is to be small.
    if let Some(code) = runtime::pod_helpers(std::env::args_os()) {
        return code;
    }
    exit(run(std::env::args_os()))
}

/// Ends the process without the destructors of C++'s statics. RocksDB has mutexes among them, and aborts when it finds one
/// destroyed: in a thread that nobody waits for, and that happens to drop the last handle of the database.
fn exit(code: ExitCode) -> ! {
    // Whoever does not listen any more cannot be told so.
    let _ = std::io::stdout().flush();
    // SAFETY: it takes no pointer, and does not return.
    unsafe { nix::libc::_exit(i32::from(code != ExitCode::SUCCESS)) }
}

fn run(arguments: impl IntoIterator<Item = OsString>) -> ExitCode {
    let (arguments, effective) = match parse(arguments) {
        Ok(parsed) => parsed,
        Err(error) => return failed(&error),
    };
    let format = match arguments.log_format {
        LogFormat::Text if service::has_journal() => logs::Format::Journal,
        LogFormat::Text => logs::Format::Text,
        LogFormat::Json => logs::Format::Json,
    };
    let result =
        logs::init(format, &arguments.log).map_err(CliError::from).and_then(|()| arguments.verb.run(&effective));
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => failed(&error),
    }
}

/// The command line, with what the configuration file adds. What is wrong with the command line itself ends the process,
/// as clap ends it.
fn parse(arguments: impl IntoIterator<Item = OsString>) -> Result<(Arguments, config::Effective), CliError> {
    let completed = config::complete(arguments)?;
    let parsed = Arguments::command().try_get_matches_from(&completed.arguments);
    let parsed = parsed.and_then(|matches| {
        let own = Arguments::from_arg_matches(&matches).map_err(|error| error.format(&mut Arguments::command()))?;
        Ok((own, completed.effective(&matches)))
    });
    parsed.map_err(|error| match completed.complaint(&error) {
        Some(complaint) => complaint,
        None => error.exit(),
    })
}

fn failed(error: &CliError) -> ExitCode {
    context::complain(error);
    ExitCode::FAILURE
}

impl Verb {
    fn run(self, effective: &config::Effective) -> Result<(), CliError> {
        match self {
            Self::Config(verb) => verb.run(effective),
            Self::Up(verb) => context::block_on(verb.run()),
            Self::Server(verb) => context::block_on(verb.run()),
            Self::Agent(verb) => context::block_on(verb.run()),
            Self::Node(verb) => verb.run(),
            Self::Token(verb) => context::block_on(verb.run()),
            Self::Runtime(verb) => verb.run(),
            Self::Kubeconfig(verb) => context::block_on(verb.run()),
            Self::Member(verb) => context::block_on(verb.run()),
            Self::Alarm(verb) => context::block_on(verb.run()),
            Self::Image(verb) => context::block_on(verb.run()),
            Self::Version(verb) => verb.run(),
            Self::Completion { shell } => {
                clap_complete::generate(shell, &mut Arguments::command(), "coracle", &mut std::io::stdout());
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_well_formed() {
        Arguments::command().debug_assert();
    }
}
