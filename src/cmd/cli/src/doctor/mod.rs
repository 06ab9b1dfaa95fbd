//! `coracle doctor`: checks this host and its cluster, and leaves no change, except that the kernel may load modules.
//!
//! Where start-up has a check of its own, the doctor calls that one, so that the two cannot disagree.

mod backups;
mod cluster;
mod data_dir;
mod host;
mod installation;
mod kernel_network;
mod network;
mod objects;
mod offline;
mod repairs;
mod report;
mod sync_latency;

use std::path::PathBuf;

use clap::Args;
use cli_base::{
    CliError,
    cluster::ClusterSelector,
    output::{Output, print_line},
};
use component_base::{Clock, SystemClock};
use daemon::Role;

use self::{
    installation::Installation,
    report::{Report, Status},
};
use crate::HostError;

/// Arguments of `coracle doctor`.
#[derive(Debug, Args)]
pub struct Doctor {
    /// Subcommand that this host runs: up, server or agent. Defaults to the one whose state is in the data directory,
    /// or up
    #[arg(long, value_name = "ROLE", value_parser = role)]
    role: Option<Role>,
    /// Data directory to check. Defaults to the one in the configuration file
    #[arg(long, env = "CORACLE_DATA_DIR", value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Configuration file to check. Defaults to /etc/coracle/config.yaml if it exists
    #[arg(long, env = "CORACLE_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    cluster: ClusterSelector,
    /// Also exit with status 1 if there are only warnings
    #[arg(long)]
    strict: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Table)]
    output: Output,
}

fn role(name: &str) -> Result<Role, &'static str> {
    Role::from_name(name).ok_or("expected up, server or agent")
}

impl Doctor {
    pub(crate) async fn run(self) -> Result<(), HostError> {
        let mut report = Report::default();
        let now = SystemClock.now();
        let installation = self.find_installation(&mut report)?;
        let is_default = self.data_dir.is_none() && self.role.is_none();
        if let Some(other) = is_default.then(|| installation.cluster_of_another_user()).flatten() {
            report.skip(
                "host",
                format!("Coracle runs at {} from another data directory; check it with `sudo coracle doctor`, or with --data-dir", other.address),
            );
            cluster::check(&self, None, now, &mut report).await;
        } else {
            if let Err(error) = installation.validate() {
                report.add_error("configuration", Status::Fail, &error);
            }
            let state = if installation.is_running() { "running" } else { "not running" };
            report.otherwise_ok("configuration", format!("coracle {} is {state}", installation.role.name()));
            host::check(&installation, now, &mut report);
            data_dir::check(&installation, &mut report);
            network::check(&installation, &mut report);
            offline::check_host(&installation, &mut report);
            repairs::check_host(&repairs::of_host(&installation), now, &mut report);
            cluster::check(&self, Some(&installation), now, &mut report).await;
        }

        match self.output {
            Output::Table => print_line(&report.to_string()),
            Output::Json => print_line(&report.to_json().to_string()),
        }
        let threshold = if self.strict { Status::Warn } else { Status::Fail };
        if report.status() >= threshold { Err(CliError::Exit(1).into()) } else { Ok(()) }
    }

    /// If the configuration file is invalid, the other checks use the defaults.
    fn find_installation(&self, report: &mut Report) -> Result<Installation, HostError> {
        let find = |config: Option<&std::path::Path>| Installation::find(self.role, self.data_dir.as_deref(), config);
        find(self.config.as_deref()).or_else(|error| {
            report.add_error("configuration", Status::Fail, &error);
            find(Some("/dev/null".as_ref()))
        })
    }
}
