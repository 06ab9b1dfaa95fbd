//! The system-wide installation: its systemd units, and the files of the Debian package, the RPM or the install script.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use daemon::Role;
use rustix::process::Pid;

use super::{UninstallError, io_error, step::Step};

/// The working directory of the systemd units.
pub const STATE_DIR: &str = "/var/lib/coracle";
const CONFIG_DIR: &str = "/etc/coracle";
/// Exists while the Debian package is installed or has configuration left.
const DEB_FILE_LIST: &str = "/var/lib/dpkg/info/coracle.list";
/// Only the RPM has this directory. Querying rpm instead would create its database on hosts that have none.
const RPM_LICENSE_DIR: &str = "/usr/share/licenses/coracle";
/// The install script's prefix.
const PREFIX: &str = "/usr/local";
/// Has `files`, which lists the installed files relative to [`PREFIX`].
const SHARE_DIR: &str = "/usr/local/share/coracle";
const DOC_DIR: &str = "/usr/local/share/doc/coracle";

fn units() -> impl Iterator<Item = String> {
    Role::ALL.into_iter().map(|role| format!("coracle@{}.service", role.name()))
}

fn is_systemd_running() -> bool {
    Path::new("/run/systemd/system").exists()
}

/// Returns the units that are enabled, or are starting, running or stopping.
pub fn units_in_use() -> BTreeSet<String> {
    let is_in_use = |unit: &String| {
        let output = Command::new("systemctl").args(["show", "--property=ActiveState,UnitFileState", unit]).output();
        let properties = output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default();
        properties.lines().any(|line| match line.split_once('=') {
            Some(("ActiveState", state)) => !matches!(state, "inactive" | "failed"),
            Some((_, state)) => state == "enabled",
            None => false,
        })
    };
    units().filter(|_| is_systemd_running()).filter(is_in_use).collect()
}

/// Returns the Coracle unit that a process belongs to.
pub fn unit_of(pid: Pid) -> Option<String> {
    let cgroups = fs::read_to_string(format!("/proc/{}/cgroup", pid.as_raw_nonzero())).ok()?;
    let is_in_unit =
        |unit: &String| cgroups.lines().any(|line| line.ends_with(&format!("/system-coracle.slice/{unit}")));
    units().find(is_in_unit)
}

/// Plans the removal of the installed files and the configuration file. Other files in `/etc/coracle` are the user's.
pub fn removal_steps() -> Result<Vec<Step>, UninstallError> {
    let if_exists = |path: &str| Some(PathBuf::from(path)).filter(|path| path.exists());
    let mut steps = Vec::new();
    steps.extend(if_exists(daemon::DEFAULT_FILE).map(Step::DeleteFile));
    steps.extend([CONFIG_DIR, STATE_DIR].into_iter().filter_map(if_exists).map(Step::DeleteEmptyDir));

    // The binary is deleted last, so that a failed run can be repeated.
    steps.extend(if_exists(DEB_FILE_LIST).map(|_| Step::PurgeDeb));
    steps.extend(if_exists(RPM_LICENSE_DIR).map(|_| Step::EraseRpm));
    let list = Path::new(SHARE_DIR).join("files");
    match fs::read_to_string(&list) {
        Ok(text) => {
            steps.push(Step::DeleteListed { list, files: installed_files(&text) });
            steps.extend([SHARE_DIR, DOC_DIR].map(|dir| Step::DeleteEmptyDir(dir.into())));
            steps.extend(is_systemd_running().then_some(Step::ReloadSystemd));
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(io_error("read", &list)(error)),
    }
    Ok(steps)
}

/// Ignores lines that lead out of the prefix or do not name a file of Coracle.
fn installed_files(list: &str) -> Vec<PathBuf> {
    let is_own = |line: &&str| line.contains("coracle") && !line.starts_with('/') && !line.contains("..");
    list.lines().filter(is_own).map(|line| Path::new(PREFIX).join(line)).collect()
}

/// Runs a program that reports its own errors on stderr.
pub fn run_command(program: &str, arguments: &[&str]) -> Result<(), UninstallError> {
    let reason = match Command::new(program).args(arguments).stdin(Stdio::null()).status() {
        Ok(status) if status.success() => return Ok(()),
        Ok(status) => status.to_string(),
        Err(error) => error.to_string(),
    };
    Err(UninstallError::Command { command: format!("{program} {}", arguments.join(" ")), reason })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_list_cannot_name_other_files() {
        let files = installed_files("bin/coracle\n\nbin/kubectl\n/etc/coracle/key\nshare/coracle/../../bin/helm\n");
        assert_eq!(files, [Path::new("/usr/local/bin/coracle")]);
    }
}
