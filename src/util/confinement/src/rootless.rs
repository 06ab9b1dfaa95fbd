//! The layers of a worker that cannot have a mount namespace: a user namespace and Landlock.
//!
//! Each of them denies access to other processes through `/proc`. Landlock does not restrict `stat`, `chmod` or `utimensat`.

use std::{fs, io, mem, os::unix::process::CommandExt, path::PathBuf, process::Command, ptr};

use landlock::{
    ABI, Access, AccessFs, PathFd, Ruleset, RulesetAttr, RulesetCreatedAttr, RulesetStatus, path_beneath_rules,
};
use nix::{
    libc,
    sched::{CloneFlags, unshare},
};
use rustix::process::{getegid, geteuid};
use serde::{Deserialize, Serialize};

use crate::{
    Error,
    root::{DEVICES, PROC_FILES, SHARED_MEMORY},
};

/// Version 1, before Linux 5.19, denies every rename and link between directories, which guests need.
const LANDLOCK_ABI_MIN: libc::c_long = 2;
/// The version whose access rights are restricted, as far as the kernel has them.
const LANDLOCK_ABI: ABI = ABI::V5;
const LANDLOCK_CREATE_RULESET_VERSION: usize = 1;

/// Host paths that stay accessible under Landlock, with everything below them. Missing paths are skipped.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PathRules {
    /// Readable paths.
    pub read_only: Vec<PathBuf>,
    /// Readable and writable paths, including devices.
    pub read_write: Vec<PathBuf>,
}

impl PathRules {
    /// Restricts the calling thread to these paths, and to those that every worker has. Returns `false` if the kernel has no Landlock.
    pub(crate) fn apply(&self) -> Result<bool, Error> {
        if !has_landlock() {
            return Ok(false);
        }

        // A rule belongs to an inode, and procfs creates a new one after a dentry has been evicted. An open descriptor prevents that.
        mem::forget(Vec::from_iter(PROC_FILES.iter().filter_map(|path| PathFd::new(path).ok())));

        let read = AccessFs::ReadFile | AccessFs::ReadDir;
        let write = AccessFs::from_all(LANDLOCK_ABI) & !(AccessFs::Execute | AccessFs::MakeChar | AccessFs::MakeBlock);
        let status = Ruleset::default()
            .handle_access(AccessFs::from_all(LANDLOCK_ABI))?
            .create()?
            .add_rules(path_beneath_rules(PROC_FILES, read))?
            .add_rules(path_beneath_rules(DEVICES, AccessFs::ReadFile | AccessFs::WriteFile))?
            .add_rules(path_beneath_rules(
                [SHARED_MEMORY],
                AccessFs::ReadDir | AccessFs::MakeDir | AccessFs::RemoveDir,
            ))?
            .add_rules(path_beneath_rules(&self.read_only, read))?
            .add_rules(path_beneath_rules(&self.read_write, write))?
            .restrict_self()?;
        Ok(status.ruleset != RulesetStatus::NotEnforced)
    }
}

/// Returns whether the kernel can enforce [`PathRules`].
pub fn has_landlock() -> bool {
    // SAFETY: with this flag the kernel reads no attributes and creates no descriptor.
    let version = unsafe {
        libc::syscall(libc::SYS_landlock_create_ruleset, ptr::null::<u8>(), 0_usize, LANDLOCK_CREATE_RULESET_VERSION)
    };
    version >= LANDLOCK_ABI_MIN
}

/// Moves the process into a user namespace in which it has the same IDs. Returns `false` if that is denied.
pub(crate) fn enter_user_namespace() -> bool {
    let user = geteuid().as_raw();
    let group = getegid().as_raw();
    if unshare(CloneFlags::CLONE_NEWUSER).is_err() {
        return false;
    }

    // Ubuntu's AppArmor policy denies these. The IDs are then displayed as `nobody`, and access to files is the same.
    let _ = fs::write("/proc/self/uid_map", format!("{user} {user} 1"));
    let _ = fs::write("/proc/self/setgroups", "deny");
    let _ = fs::write("/proc/self/gid_map", format!("{group} {group} 1"));
    true
}

/// Only a process with one thread can create a user namespace, so this tries it in a child, which exits before exec.
pub(crate) fn can_create_user_namespace() -> bool {
    let try_unshare = || -> io::Result<()> {
        unshare(CloneFlags::CLONE_NEWUSER)?;
        Err(io::Error::from_raw_os_error(libc::ECANCELED))
    };

    let mut command = Command::new("/proc/self/exe");
    // SAFETY: the closure makes one syscall and does not allocate.
    unsafe { command.pre_exec(try_unshare) };
    command.status().is_err_and(|error| error.raw_os_error() == Some(libc::ECANCELED))
}
