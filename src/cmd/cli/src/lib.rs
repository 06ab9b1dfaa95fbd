//! The `coracle` command line, with one module per subcommand.

mod agent;
mod alarm;
mod allocator;
mod apps;
mod audit;
mod auth;
mod capacity;
mod certificate;
mod cluster;
mod compile_service;
mod config;
mod context;
mod dashboard;
mod doctor;
mod encryption;
mod eviction;
mod export_file;
mod failover;
#[cfg(test)]
mod generated_docs;
mod guest_api;
mod guest_data;
mod help;
mod host_cluster;
mod image;
mod image_options;
mod ingress;
mod kubeconfig;
mod kv;
mod local_cluster;
mod member;
mod network;
mod new;
mod node;
mod node_name;
mod oom_score;
mod open_files;
mod process;
mod prompt;
mod push;
mod registration;
mod reload;
mod restart;
mod retry;
mod run;
mod runtime;
mod server;
mod shutdown;
mod snapshot;
mod sql;
mod systemd;
mod table;
mod token;
mod umask;
mod uninstall;
mod up;
mod upgrade;
mod values;
mod version;

use std::{ffi::OsString, io::Write, path::PathBuf, process::ExitCode};

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand, ValueEnum};
use component_base::logs;

pub(crate) use context::CliError;
use help::heading;

const DEFAULT_LOG: &str = "warn";
const CLIENT_LOG: &str = "warn,kube=off,api_client=off,agent::pool=off,hyper=off,tower=off";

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
    New(new::New),
    /// Build and deploy a Wasm app, print its URL and follow its logs. Starts a local cluster if none is configured
    Run(Box<run::Run>),
    #[command(flatten)]
    Apps(apps::Apps),
    /// Read, write, export and import a key-value store. Without a subcommand, opens a prompt
    Kv(kv::Kv),
    /// Query, export and import a replicated SQLite database. Without SQL, opens a prompt
    Sql(sql::Sql),
    /// Stop the local cluster that `coracle run` started
    Down,
    /// Open the cluster's web dashboard, with the credentials of your kubeconfig
    Dashboard(dashboard::Dashboard),
    /// Run a single-node cluster: server and agent in this process, and the container runtime in a child process
    Up(Box<up::Up>),
    /// Run a control-plane server: API server, store, controllers and scheduler
    Server(Box<server::Server>),
    /// Run a worker node: kubelet, kube-proxy and DNS
    Agent(Box<agent::Agent>),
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
    /// Print a kubeconfig with one context per server
    Kubeconfig(kubeconfig::Kubeconfig),
    /// Create, list and delete join tokens
    #[command(subcommand)]
    Token(token::Token),
    /// Run the container runtime (normally started by the agent)
    #[command(subcommand)]
    Runtime(runtime::Runtime),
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
    if let Some(code) = runtime::run_shim_if_requested(std::env::args_os()) {
        return code;
    }
    if let Err(error) = upgrade::launcher::launch(&Vec::from_iter(std::env::args_os().skip(1))) {
        exit(report_failure(&error));
    }
    exit(run(std::env::args_os()))
}

/// Exits without running C++ static destructors. RocksDB has static mutexes, and a background thread that drops the
/// last database handle would abort on finding one destroyed.
fn exit(code: u8) -> ! {
    // Nothing can be done about a closed stdout.
    let _ = std::io::stdout().flush();
    // SAFETY: `_exit` takes no pointers and does not return.
    unsafe { nix::libc::_exit(code.into()) }
}

fn run(arguments: impl IntoIterator<Item = OsString>) -> u8 {
    let (arguments, effective) = match parse(arguments) {
        Ok(parsed) => parsed,
        Err(error) => return report_failure(&error),
    };

    let format = match arguments.log_format {
        LogFormat::Text if systemd::has_journal() => logs::Format::Journal,
        LogFormat::Text => logs::Format::Text,
        LogFormat::Json => logs::Format::Json,
    };
    // A client reports failures in its own words, so the API client's log would repeat them.
    let is_quiet = !arguments.command.is_daemon() && arguments.log == DEFAULT_LOG;
    let filter = if is_quiet { CLIENT_LOG } else { &arguments.log };
    let result = logs::init(format, filter).map_err(CliError::from).and_then(|()| arguments.command.run(&effective));
    match result {
        Ok(()) => 0,
        Err(error) => report_failure(&error),
    }
}

/// Parses the command line merged with the configuration file. An error in the command line itself exits through clap.
fn parse(arguments: impl IntoIterator<Item = OsString>) -> Result<(Arguments, config::EffectiveOptions), CliError> {
    let merged = config::merge(arguments)?;
    let parsed = Arguments::command().try_get_matches_from(&merged.arguments);
    let parsed = parsed.and_then(|matches| {
        let parsed = Arguments::from_arg_matches(&matches).map_err(|error| error.format(&mut Arguments::command()))?;
        Ok((parsed, merged.effective(&matches)))
    });
    parsed.map_err(|error| match merged.explain_error(&error) {
        Some(explained) => explained,
        None => error.exit(),
    })
}

fn report_failure(error: &CliError) -> u8 {
    if let CliError::Exit(code) = error {
        return *code;
    }
    context::print_error(error);
    1
}

impl Command {
    fn is_daemon(&self) -> bool {
        matches!(self, Self::Up(_) | Self::Server(_) | Self::Agent(_) | Self::Runtime(_))
    }

    fn run(self, effective: &config::EffectiveOptions) -> Result<(), CliError> {
        // The files of a project belong to the user.
        if !matches!(self, Self::New(_) | Self::Run(_)) {
            umask::reset();
        }
        if self.is_daemon() {
            open_files::raise_limit();
            oom_score::adjust(if matches!(self, Self::Runtime(_)) { oom_score::RUNTIME } else { oom_score::NODE });
        }

        match self {
            Self::New(command) => command.run(),
            Self::Run(command) => context::block_on(command.run()),
            Self::Apps(command) => context::block_on(command.run()),
            Self::Kv(command) => context::block_on(command.run()),
            Self::Sql(command) => context::block_on(command.run()),
            Self::Down => context::block_on(local_cluster::LocalCluster::locate()?.stop()),
            Self::Dashboard(command) => context::block_on(command.run()),
            Self::Doctor(command) => context::block_on(command.run()),
            Self::Config(command) => command.run(effective),
            Self::Up(command) => context::block_on(systemd::with_watchdog(Box::pin(command.run()))),
            Self::Server(command) => context::block_on(systemd::with_watchdog(Box::pin(command.run()))),
            Self::Agent(command) => context::block_on(systemd::with_watchdog(Box::pin(command.run()))),
            Self::Node(command) => command.run(),
            Self::Token(command) => context::block_on(command.run()),
            Self::Runtime(command) => command.run(),
            Self::Kubeconfig(command) => context::block_on(command.run()),
            Self::Network(command) => context::block_on(command.run()),
            Self::Member(command) => context::block_on(command.run()),
            Self::Snapshot(command) => context::block_on(command.run()),
            Self::Upgrade(command) => context::block_on(command.run()),
            Self::Alarm(command) => context::block_on(command.run()),
            Self::Certificate(command) => context::block_on(command.run()),
            Self::Encryption(command) => context::block_on(command.run()),
            Self::Image(command) => context::block_on(command.run()),
            Self::Uninstall(command) => context::block_on(command.run()),
            Self::Man { dir } => clap_mangen::generate_to(Arguments::command(), &dir).map_err(CliError::file(&dir)),
            Self::Version(command) => command.run(),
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
