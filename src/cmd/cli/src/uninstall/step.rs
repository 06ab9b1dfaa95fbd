//! The steps of an uninstallation.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    sync::Arc,
};

use agent::HostNetwork;
use cli_base::{output::print_line, process::terminate};
use component_base::SystemClock;
use fs_utils::files::ignore_not_found;
use mount_utils::mounts;
use rustix::process::Pid;

use super::{
    UninstallError,
    data_dir::DataDir,
    deletion::{self, Action, SERVER_DATA},
    installation::run_command,
    io_error,
};

/// One change to the host.
#[derive(Debug)]
pub enum Step {
    /// Stops a systemd unit, so that it does not restart its process.
    StopUnit { unit: String, disable: bool },
    /// Stops the process that has locked `file`. `pid` is the holder at the time of planning.
    StopProcess { file: PathBuf, pid: Option<Pid> },
    /// Locks a file until the command exits, which keeps a server or an agent from starting.
    Lock(PathBuf),
    /// Stops the Linux Pods of the runtime in `root`.
    StopPods { root: PathBuf, plugin_dir: PathBuf },
    /// Unmounts everything below a directory.
    Unmount(PathBuf),
    /// Removes a node's links, routes and rules.
    RestoreNetwork(Box<HostNetwork>),
    /// Deletes the logs that the kubelet with this root directory has outside the data directory.
    DeleteLogs(PathBuf),
    /// Deletes Coracle's files in a data directory, and with `data` also its volumes and the server's state.
    Delete { dir: DataDir, data: bool },
    /// Purges the Debian package.
    PurgeDeb,
    /// Erases the RPM.
    EraseRpm,
    /// Deletes the installed files that `list` names, and then `list`.
    DeleteListed { list: PathBuf, files: Vec<PathBuf> },
    /// Deletes a file.
    DeleteFile(PathBuf),
    /// Deletes a directory if it is empty.
    DeleteEmptyDir(PathBuf),
    /// Makes systemd drop the deleted units.
    ReloadSystemd,
}

impl Step {
    /// Returns one line for each thing that the step would change or keep.
    pub fn describe(&self) -> Result<Vec<String>, UninstallError> {
        let line = match self {
            Self::StopUnit { unit, disable } => format!("Stop {}{unit}", if *disable { "and disable " } else { "" }),
            Self::StopProcess { file, pid: Some(pid) } => {
                format!("Stop process {}, which has locked {}", pid.as_raw_nonzero(), file.display())
            }
            Self::StopPods { root, .. } => {
                let Some((cgroup, count)) = runtime::cgroup_in_use(root) else { return Ok(Vec::new()) };
                format!("Stop the Linux containers in cgroup {} ({count} processes) and remove it", cgroup.display())
            }
            Self::Unmount(dir) => match mounts_below(dir)?.len() {
                0 => return Ok(Vec::new()),
                count => format!("Unmount {count} mounts below {}", dir.display()),
            },
            Self::RestoreNetwork(_) => {
                "Remove the node's links, routes and firewall rules, unless another node uses them".to_owned()
            }
            Self::DeleteLogs(root) => {
                let dirs = kubelet::external_log_dirs(root).map_err(io_error("list the Pod logs of", root))?;
                return Ok(dirs
                    .iter()
                    .map(|dir| format!("Delete the logs of the node's Pods in {}", dir.display()))
                    .collect());
            }
            Self::Delete { dir, data } => {
                let summary = (*data && dir.has_server).then(|| format!("Delete {SERVER_DATA}"));
                return Ok(dir.deletion(*data)?.iter().map(Action::to_string).chain(summary).collect());
            }
            Self::PurgeDeb => "Purge the Debian package coracle".to_owned(),
            Self::EraseRpm => "Erase the RPM coracle".to_owned(),
            Self::DeleteListed { list, files } => {
                format!("Delete the {} files listed in {}", files.len(), list.display())
            }
            Self::DeleteFile(path) => format!("Delete {}", path.display()),
            Self::DeleteEmptyDir(path) => format!("Delete {} if it is empty", path.display()),
            Self::StopProcess { pid: None, .. } | Self::Lock(_) | Self::ReloadSystemd => return Ok(Vec::new()),
        };
        Ok(vec![line])
    }

    /// Runs the step. Files that it locks are added to `locks`.
    pub async fn run(&self, locks: &mut Vec<File>) -> Result<(), UninstallError> {
        match self {
            Self::StopUnit { unit, disable } => {
                run_command("systemctl", &["stop", unit])?;
                if *disable { run_command("systemctl", &["disable", "--quiet", unit]) } else { Ok(()) }
            }
            Self::StopProcess { file, .. } => {
                terminate(file).await.map(drop).map_err(io_error("stop the process that has locked", file))
            }
            Self::Lock(path) => {
                let file = File::open(path).map_err(io_error("open", path))?;
                file.try_lock().map_err(|_| UninstallError::Restarted(path.clone()))?;
                locks.push(file);
                Ok(())
            }
            Self::StopPods { root, plugin_dir } => {
                // The configuration of each network is stored with its Pod.
                let plugins = runtime::Plugins::new(plugin_dir.clone(), PathBuf::new());
                Ok(runtime::teardown(root, plugins, Arc::new(SystemClock)).await?)
            }
            Self::Unmount(dir) => mounts_below(dir)?.iter().try_for_each(|mount_point| unmount(mount_point)),
            Self::RestoreNetwork(network) => {
                if !network.teardown().await? {
                    print_line("Kept the links, routes and firewall rules, because another node uses them");
                }
                Ok(())
            }
            Self::DeleteLogs(root) => {
                kubelet::remove_external_logs(root).map_err(io_error("delete the Pod logs of", root))
            }
            Self::Delete { dir, data } => dir.delete(*data),
            Self::PurgeDeb => run_command("dpkg", &["--purge", "coracle"]),
            Self::EraseRpm => run_command("rpm", &["--erase", "coracle"]),
            Self::DeleteListed { list, files } => files.iter().chain([list]).try_for_each(|file| delete_file(file)),
            Self::DeleteFile(path) => delete_file(path),
            Self::DeleteEmptyDir(path) => deletion::delete_if_empty(path),
            Self::ReloadSystemd => run_command("systemctl", &["daemon-reload"]),
        }
    }
}

/// Lists the mount points below `dir`, parents first.
fn mounts_below(dir: &Path) -> Result<Vec<PathBuf>, UninstallError> {
    let mut found: Vec<_> =
        deletion::mount_points()?.into_iter().filter(|path| deletion::is_below(path, dir)).collect();
    found.sort();
    Ok(found)
}

fn unmount(mount_point: &Path) -> Result<(), UninstallError> {
    mounts::unmount_under(mount_point).map_err(io_error("unmount", mount_point))
}

fn delete_file(path: &Path) -> Result<(), UninstallError> {
    ignore_not_found(fs::remove_file(path)).map_err(io_error("delete", path))
}
