//! `coracle uninstall`: stops Coracle and removes what it has put on the host.
//!
//! The command first builds a list of steps, which is all that `--dry-run` does. Every step can be repeated, so an
//! interrupted run is completed by the next one.

mod data_dir;
mod deletion;
mod installation;
mod step;

use std::{
    io,
    path::{Path, PathBuf},
};

use clap::Args;
use cli_base::output::{print_hint, print_line};
use client::prompt::confirm;
use daemon::Role;
use fs_utils::data_dir::{AGENT_DEFAULT, SERVER_DEFAULT};

use self::{data_dir::DataDir, installation::STATE_DIR, step::Step};
use crate::{HostError, config};

const DEFAULT_PLUGIN_DIR: &str = "/opt/cni/bin";

/// Arguments of `coracle uninstall`.
#[derive(Debug, Args)]
pub struct Uninstall {
    /// Remove only the server or node in this directory, and leave Coracle installed
    #[arg(long, env = "CORACLE_DATA_DIR", value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Print the steps without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Also delete local PersistentVolumes and the server's data: the cluster's objects, its databases and the key of its
    /// snapshots
    #[arg(long, alias = "delete-volumes")]
    delete_data: bool,
    /// Only stop Coracle and its Pods and restore the host's network. Delete nothing
    #[arg(long, conflicts_with = "delete_data")]
    stop_only: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// Directory of the CNI plugins that connected the Pods. Defaults to the configured one, or /opt/cni/bin
    #[arg(long, env = "CORACLE_NETWORK_PLUGIN_DIR", value_name = "DIR")]
    network_plugin_dir: Option<PathBuf>,
}

/// A failure of `coracle uninstall`.
#[derive(Debug, thiserror::Error)]
pub enum UninstallError {
    /// The directory has no state of a server or a node.
    #[error("{0} is not a Coracle data directory; nothing was changed")]
    NotDataDir(PathBuf),
    /// The data directory belongs to another user.
    #[error("{path} belongs to user {owner}; run this command as that user")]
    NotOwner { path: PathBuf, owner: u32 },
    /// The system-wide installation needs root.
    #[error(
        "uninstalling Coracle requires root; to remove the cluster that `coracle run` started, pass --data-dir \
        ~/.local/share/coracle"
    )]
    NotRoot,
    /// The user did not confirm.
    #[error("nothing was changed; pass --yes to uninstall without a prompt")]
    NotConfirmed,
    /// A process has locked the data directory after the previous one was stopped.
    #[error("{0} is locked again; stop the supervisor that restarts Coracle, then repeat this command")]
    Restarted(PathBuf),
    /// `systemctl`, `dpkg` or `rpm` failed.
    #[error("failed to run `{command}`: {reason}")]
    Command { command: String, reason: String },
    /// An operation on a file, a mount or a process failed.
    #[error("failed to {action} {path}: {source}")]
    Io { action: &'static str, path: PathBuf, source: io::Error },
    /// The Pods cannot be stopped.
    #[error("failed to stop the Pods: {0}")]
    Pods(#[from] runtime::TeardownError),
    /// The host's network cannot be restored.
    #[error("failed to restore the host's network: {0}")]
    Network(#[from] agent::TeardownError),
}

fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> UninstallError {
    let path = path.to_owned();
    move |source| UninstallError::Io { action, path, source }
}

impl Uninstall {
    pub(crate) async fn run(self) -> Result<(), HostError> {
        let steps = self.plan()?;
        if steps.is_empty() {
            print_line("Nothing to do");
            return Ok(());
        }

        for step in &steps {
            step.describe()?.iter().for_each(|line| print_line(line));
        }
        if self.dry_run {
            print_hint("Dry run: nothing was changed");
            return Ok(());
        }
        if !self.yes && !confirm("Continue?") {
            return Err(UninstallError::NotConfirmed.into());
        }

        let mut locks = Vec::new();
        for step in &steps {
            step.run(&mut locks).await?;
        }
        print_line("Done");
        Ok(())
    }

    fn plan(&self) -> Result<Vec<Step>, HostError> {
        let (dirs, units) = match &self.data_dir {
            Some(path) => {
                let dir = DataDir::find(path)?.ok_or_else(|| UninstallError::NotDataDir(path.clone()))?;
                let units = dir.lock_holders()?.iter().filter_map(|(_, pid)| installation::unit_of(*pid)).collect();
                (vec![dir], units)
            }
            None if !rustix::process::geteuid().is_root() => return Err(UninstallError::NotRoot.into()),
            None => (service_data_dirs()?, installation::units_in_use()),
        };

        let mut steps: Vec<_> =
            units.into_iter().map(|unit| Step::StopUnit { unit, disable: !self.stop_only }).collect();
        for dir in &dirs {
            steps.extend(dir.stop_steps(&self.plugin_dir())?);
        }
        if self.stop_only {
            return Ok(steps);
        }

        steps.extend(dirs.iter().flat_map(DataDir::log_steps));
        steps.extend(dirs.into_iter().map(|dir| Step::Delete { dir, data: self.delete_data }));
        if self.data_dir.is_none() {
            steps.extend(installation::removal_steps()?);
        }
        Ok(steps)
    }

    /// An invalid configuration file does not prevent the removal of a directory that is named explicitly.
    fn plugin_dir(&self) -> PathBuf {
        let configured = || config::paths("network-plugin-dir", &[Role::Up, Role::Agent]).ok()?.into_iter().next();
        self.network_plugin_dir.clone().or_else(configured).unwrap_or_else(|| DEFAULT_PLUGIN_DIR.into())
    }
}

/// Finds the data directories of the systemd units, which run in [`STATE_DIR`].
fn service_data_dirs() -> Result<Vec<DataDir>, HostError> {
    let defaults = [SERVER_DEFAULT, AGENT_DEFAULT].map(PathBuf::from);
    let mut dirs = Vec::new();
    for path in config::data_dirs(&Role::ALL)?.into_iter().chain(defaults) {
        let found = DataDir::find(&Path::new(STATE_DIR).join(path))?;
        dirs.extend(found.filter(|dir| !dirs.contains(dir)));
    }
    Ok(dirs)
}
