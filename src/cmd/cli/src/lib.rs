//! The `coracle` command line, and the subcommands that administer a host or a server. The others are in `client` and
//! `daemon`.

mod alarm;
mod certificate;
mod config;
mod doctor;
mod encryption;
mod error;
#[cfg(test)]
mod generated_docs;
mod help;
mod image;
mod kubeconfig;
mod member;
mod network;
mod node;
mod snapshot;
mod umask;
mod uninstall;
mod upgrade;
mod version;

use std::{ffi::OsString, io::Write, ops::ControlFlow, path::PathBuf, process::ExitCode};

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand, ValueEnum};
use client::{CliError, heading, local_cluster::LocalCluster, output::print_error};
use component_base::logs;
use daemon::{Role, block_on, oom_score, open_files};

use self::error::HostError;

const DEFAULT_LOG: &str = "warn";
const CLIENT_LOG: &str = "warn,kube=off,api_client=off,hyper=off,tower=off";

/// A lightweight Kubernetes in one binary that runs WebAssembly natively.
#[derive(Debug, Parser)]
#[command(name = "coracle", version = version::VERSION, max_term_width = help::WIDTH_MAX)]
#[command(after_help = help::root_examples(), mut_subcommands = help::add_examples)]
struct Arguments {
    /// Log level, or per-component filter such as `info,kubelet=debug`. `openraft` only logs errors unless the filter
    /// names it
    #[arg(long, global = true, env = "CORACLE_LOG", default_value = DEFAULT_LOG, value_name = "FILTER", help_heading = heading::LOGGING)]
    log: String,
    /// Log output format
    #[arg(long, global = true, env = "CORACLE_LOG_FORMAT", value_enum, default_value_t = LogFormat::Text, help_heading = heading::LOGGING)]
    log_format: LogFormat,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum LogFormat {
    Text,
    Json,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create a project from a template
    New(client::New),
    /// Write a coracle.toml for an existing project
    Init(client::Init),
    /// Build and deploy a Wasm app, print its URL and follow its logs. Starts a local cluster if none is configured
    Run(Box<client::Run>),
    /// Build and deploy an app, print its URL and exit once it is ready
    Deploy(Box<client::Deploy>),
    #[command(flatten)]
    Apps(client::Apps),
    /// Set, list and delete an app's secrets
    #[command(subcommand)]
    Secret(client::secret::Command),
    /// Read, write, export and import a key-value store. Without a subcommand, opens a prompt
    Kv(client::kv::Kv),
    /// Query, export and import a replicated SQLite database. Without SQL, opens a prompt
    Sql(client::sql::Sql),
    /// List an app's SQLite migrations, or restore the state before the last ones
    #[command(subcommand)]
    Migrations(client::migrations::Command),
    /// List, retry and purge the messages whose handler has failed
    #[command(subcommand)]
    DeadLetters(client::dead_letters::Command),
    /// Stop the local cluster that `coracle run` started
    Down,
    /// Open the cluster's web dashboard, with the credentials of your kubeconfig
    Dashboard(client::Dashboard),
    /// Run a single-node cluster: server and agent in this process, and the container runtime in a child process
    Up(Box<daemon::Up>),
    /// Run a control-plane server: API server, store, controllers and scheduler
    Server(Box<daemon::Server>),
    /// Run a worker node: kubelet, kube-proxy and DNS
    Agent(Box<daemon::Agent>),
    /// Check this host and its cluster, and suggest fixes. Exits with status 1 if a check fails
    Doctor(doctor::Doctor),
    /// Inspect the configuration
    #[command(subcommand)]
    Config(config::Config),
    /// Issue node credentials
    #[command(subcommand)]
    Node(node::Node),
    /// Change the cluster's network configuration
    #[command(subcommand)]
    Network(network::Network),
    /// List, add and remove the cluster's servers
    #[command(subcommand)]
    Member(member::Member),
    /// Save, list and restore backups of the cluster
    #[command(subcommand)]
    Snapshot(snapshot::Snapshot),
    /// Upgrade all hosts to a signed release. A host that does not become healthy goes back by itself
    ///
    /// Servers upgrade one at a time, then the agents in batches. Only hosts with --upgrade-key-file take part.
    Upgrade(upgrade::Upgrade),
    /// List and rotate certificates, CAs and the service account key
    #[command(subcommand)]
    Certificate(certificate::Certificate),
    /// List and disarm store alarms
    #[command(subcommand)]
    Alarm(alarm::Alarm),
    /// Show the encryption of Secrets at rest, and rotate its key
    #[command(subcommand)]
    Encryption(encryption::Encryption),
    /// Print the administrator's kubeconfig, or give a person revocable access from another host
    Kubeconfig(kubeconfig::Kubeconfig),
    /// Create, list and delete join tokens
    #[command(subcommand)]
    Token(client::token::Token),
    /// Run the container runtime (normally started by the agent)
    #[command(subcommand)]
    Runtime(daemon::Runtime),
    /// Push, import, list and remove images
    #[command(subcommand)]
    Image(image::Image),
    /// Stop Coracle and its Pods, and remove its data and files from this host. Persistent volumes are kept
    Uninstall(uninstall::Uninstall),
    /// Print the version
    Version(version::Version),
    /// Print a shell completion script
    Completion {
        /// Shell to generate the script for
        #[arg(value_enum)]
        shell: clap_complete::Shell,
    },
    /// Write a man page for every subcommand
    #[command(hide = true)]
    Man {
        /// Existing directory to write the pages to
        dir: PathBuf,
    },
}

/// Parses the command line and runs the subcommand.
pub fn main() -> ExitCode {
    // Checked before anything else is initialized: there is one shim per Pod, so it must stay small.
    if let Some(code) = daemon::run_shim_if_requested(std::env::args_os()) {
        return code;
    }
    let result = match daemon::launch(&Vec::from_iter(std::env::args_os().skip(1))) {
        Ok(ControlFlow::Continue(())) => run(std::env::args_os()),
        Ok(ControlFlow::Break(())) => Ok(0),
        Err(error) => Err(error.into()),
    };

    exit(match result {
        Ok(code) | Err(HostError::Cli(CliError::Exit(code))) => code,
        Err(error) => {
            print_error(&error);
            1
        }
    })
}

/// Exits without running C++ static destructors. RocksDB has static mutexes, and a background thread that drops the
/// last database handle would abort on finding one destroyed.
fn exit(code: u8) -> ! {
    // Nothing can be done about a closed stdout.
    let _ = std::io::stdout().flush();
    // SAFETY: `_exit` takes no pointers and does not return.
    unsafe { nix::libc::_exit(code.into()) }
}

fn run(arguments: impl IntoIterator<Item = OsString>) -> Result<u8, HostError> {
    let (arguments, effective) = parse(arguments)?;
    client::cluster::set_configured_data_dirs(|| Ok(config::data_dirs(&[Role::Server, Role::Up])?));

    let format = match arguments.log_format {
        LogFormat::Text if daemon::has_journal() => logs::Format::Journal,
        LogFormat::Text => logs::Format::Text,
        LogFormat::Json => logs::Format::Json,
    };
    // A client reports failures in its own words, so the API client's log would repeat them.
    let is_quiet = !arguments.command.is_daemon() && arguments.log == DEFAULT_LOG;
    let filter = if is_quiet { CLIENT_LOG } else { &arguments.log };
    logs::init(format, filter)?;
    arguments.command.run(&effective)
}

/// Parses the command line merged with the configuration file. An error in the command line itself exits through clap.
fn parse(arguments: impl IntoIterator<Item = OsString>) -> Result<(Arguments, config::EffectiveOptions), HostError> {
    let merged = config::merge(arguments)?;
    let parsed = Arguments::command().try_get_matches_from(&merged.arguments);
    let parsed = parsed.and_then(|matches| {
        let parsed = Arguments::from_arg_matches(&matches).map_err(|error| error.format(&mut Arguments::command()))?;
        Ok((parsed, merged.effective(&matches)))
    });
    parsed.map_err(|error| match merged.explain_error(&error) {
        Some(explained) => explained.into(),
        None => error.exit(),
    })
}

impl Command {
    fn is_daemon(&self) -> bool {
        matches!(self, Self::Up(_) | Self::Server(_) | Self::Agent(_) | Self::Runtime(_))
    }

    /// Returns the exit code.
    fn run(self, effective: &config::EffectiveOptions) -> Result<u8, HostError> {
        // The files of a project belong to the user.
        if !matches!(self, Self::New(_) | Self::Init(_) | Self::Run(_) | Self::Deploy(_)) {
            umask::reset();
        }
        if self.is_daemon() {
            open_files::raise_limit();
            oom_score::adjust(if matches!(self, Self::Runtime(_)) { oom_score::RUNTIME } else { oom_score::NODE });
        }

        match self {
            Self::New(command) => command.run()?,
            Self::Init(command) => command.run()?,
            Self::Run(command) => block_on(command.run())?,
            Self::Deploy(command) => block_on(command.run())?,
            Self::Apps(command) => block_on(command.run())?,
            Self::Secret(command) => block_on(command.run())?,
            Self::Kv(command) => block_on(command.run(snapshot::key_value::restore))?,
            Self::Sql(command) => block_on(command.run(snapshot::sqlite::restore))?,
            Self::Migrations(command) => block_on(command.run())?,
            Self::DeadLetters(command) => block_on(command.run())?,
            Self::Down => block_on(LocalCluster::locate()?.stop())?,
            Self::Dashboard(command) => block_on(command.run())?,
            Self::Doctor(command) => block_on(command.run())?,
            Self::Config(command) => command.run(effective)?,
            Self::Up(command) => return Ok(command.run()?),
            Self::Server(command) => return Ok(command.run()?),
            Self::Agent(command) => return Ok(command.run()?),
            Self::Node(command) => command.run()?,
            Self::Token(command) => block_on(command.run())?,
            Self::Runtime(command) => command.run()?,
            Self::Kubeconfig(command) => block_on(command.run())?,
            Self::Network(command) => block_on(command.run())?,
            Self::Member(command) => block_on(command.run())?,
            Self::Snapshot(command) => block_on(command.run())?,
            Self::Upgrade(command) => block_on(command.run())?,
            Self::Alarm(command) => block_on(command.run())?,
            Self::Certificate(command) => block_on(command.run())?,
            Self::Encryption(command) => block_on(command.run())?,
            Self::Image(command) => block_on(command.run())?,
            Self::Uninstall(command) => block_on(command.run())?,
            Self::Man { dir } => clap_mangen::generate_to(Arguments::command(), &dir).map_err(CliError::file(&dir))?,
            Self::Version(command) => command.run()?,
            Self::Completion { shell } => {
                clap_complete::generate(shell, &mut Arguments::command(), "coracle", &mut std::io::stdout());
            }
        }
        Ok(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_well_formed() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn man_pages_cover_visible_subcommands() {
        let dir = tempfile::tempdir().expect("create directory");
        let (arguments, effective) =
            parse(["coracle".into(), "man".into(), dir.path().into()]).expect("parse arguments");
        arguments.command.run(&effective).expect("write pages");

        let page = |name: &str| std::fs::read_to_string(dir.path().join(name));
        assert!(page("coracle-token-create.1").expect("read page").contains(r"\-\-role"));
        assert!(page("coracle.1").is_ok() && page("coracle-man.1").is_err());
    }
}
