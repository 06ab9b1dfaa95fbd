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
#[cfg(test)]
mod help;
mod image;
mod kubeconfig;
mod member;
mod migrate;
mod network;
mod node;
mod snapshot;
mod umask;
mod uninstall;
mod upgrade;

use std::{ffi::OsString, io::Write, ops::ControlFlow, path::PathBuf, process::ExitCode};

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use cli_base::{CliError, Logging, local_cluster::LocalCluster, output::print_error};
use client::ClientError;
use component_base::logs;
use daemon::{Role, block_on, oom_score, open_files};

use self::error::HostError;

/// A lightweight Kubernetes in one binary that runs WebAssembly natively.
#[derive(Debug, Parser)]
#[command(name = "coracle", version = apimachinery::VERSION, max_term_width = client::help::WIDTH_MAX)]
#[command(after_help = client::help::root_examples(), mut_subcommands = client::help::add_examples)]
struct Arguments {
    #[command(flatten)]
    logging: Logging,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    #[command(flatten)]
    Client(Box<client::Command>),
    /// Stop the local cluster that `coracle run` started
    Down,
    /// Run a single-node cluster: server and agent in this process, and the container runtime in a child process
    Up(Box<daemon::Up>),
    /// Run a control-plane server: API server, store, controllers and scheduler
    Server(Box<daemon::Server>),
    /// Run a worker node: kubelet, kube-proxy and DNS
    Agent(Box<daemon::Agent>),
    /// Check this host and its cluster, and suggest fixes. Exits with status 1 if a check fails
    Doctor(doctor::Doctor),
    /// Prepare a move from k3s
    #[command(subcommand)]
    Migrate(migrate::Migrate),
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
    /// Run the container runtime (normally started by the agent)
    #[command(subcommand)]
    Runtime(daemon::Runtime),
    /// Push, import, list and remove images
    #[command(subcommand)]
    Image(image::Image),
    /// Stop Coracle and its Pods, and remove it from this host. Volumes, snapshots and the server's data are kept
    Uninstall(uninstall::Uninstall),
    #[command(flatten)]
    About(client::About),
    /// Write a man page for every subcommand
    #[command(hide = true)]
    Man {
        /// Existing directory to write the pages to
        dir: PathBuf,
    },
}

/// Parses the command line and runs the subcommand. `commit` is the one from which the binary was built.
pub fn main(commit: Option<&'static str>) -> ExitCode {
    // Checked before anything else is initialized: there may be a shim and a worker per Pod, so they must stay small.
    if let Some(code) = daemon::run_child_if_requested(std::env::args_os()) {
        return code;
    }

    client::About::set_commit(commit);
    let result = match daemon::launch(&Vec::from_iter(std::env::args_os().skip(1))) {
        Ok(ControlFlow::Continue(())) => run(std::env::args_os()),
        Ok(ControlFlow::Break(())) => Ok(0),
        Err(error) => Err(error.into()),
    };

    exit(match result {
        Ok(code)
        | Err(HostError::Cli(CliError::Exit(code)) | HostError::Client(ClientError::Cli(CliError::Exit(code)))) => code,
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
    cli_base::cluster::set_configured_data_dirs(|| Ok(config::data_dirs(&[Role::Server, Role::Up])?));

    let text = if daemon::has_journal() { logs::Format::Journal } else { logs::Format::Text };
    arguments.logging.init(text, arguments.command.is_daemon())?;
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
        if !matches!(&self, Self::Client(command) if command.writes_project_files()) {
            umask::reset();
        }
        if self.is_daemon() {
            open_files::raise_limit();
            oom_score::adjust(if matches!(self, Self::Runtime(_)) { oom_score::RUNTIME } else { oom_score::NODE });
        }

        match self {
            Self::Client(command) => block_on(command.run(snapshot::key_value::restore, snapshot::sqlite::restore))?,
            Self::Down => block_on(LocalCluster::locate()?.stop())?,
            Self::Doctor(command) => block_on(command.run())?,
            Self::Migrate(command) => block_on(command.run())?,
            Self::Config(command) => command.run(effective)?,
            Self::Up(command) => return Ok(command.run()?),
            Self::Server(command) => return Ok(command.run()?),
            Self::Agent(command) => return Ok(command.run()?),
            Self::Node(command) => command.run()?,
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
            Self::About(command) => command.run(Arguments::command),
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

    /// Installed binaries compare versions with `Ord` of `semver::Version`, which includes the build metadata.
    #[test]
    fn version_orders_after_earlier_releases_and_by_cargo_version() {
        let prefix =
            apimachinery::VERSION.strip_suffix(env!("CARGO_PKG_VERSION")).expect("the version ends with Cargo's");
        let releases = ["0.1.0", "0.1.9", "0.1.10", "0.2.0", "0.10.0", "1.0.0"].map(|cargo| format!("{prefix}{cargo}"));

        let all = ["v1.36.0+coracle.1"].into_iter().chain(releases.iter().map(String::as_str));
        let parsed: Vec<::upgrade::Version> = all.map(|text| text[1..].parse().expect("a semantic version")).collect();
        assert!(parsed.is_sorted_by(|earlier, later| earlier < later), "{parsed:?}");
        assert!(::upgrade::running_version() > parsed[0] && ::upgrade::running_version().pre.is_empty());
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
