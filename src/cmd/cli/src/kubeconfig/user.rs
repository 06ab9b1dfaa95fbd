//! The user of `coracle kubeconfig --for-user`.

use std::{ffi::CString, io};

use api_client::ACCESS_COMMAND;
use nix::unistd::{User, geteuid, initgroups, setresgid, setresuid};

/// The reason that a kubeconfig cannot be written for a user.
#[derive(Debug, thiserror::Error)]
pub enum UserError {
    /// The process is not root.
    #[error("--for-user needs root; run `{ACCESS_COMMAND}`")]
    NotRoot,
    /// The user database has no such name.
    #[error("--for-user: no user {0:?} on this host")]
    Unknown(String),
    /// The user database has no absolute path for the user's home.
    #[error("--for-user: user {0:?} has no home directory")]
    NoHome(String),
    /// The lookup or the change of credentials failed.
    #[error("failed to act as user {name:?}: {source}")]
    System { name: String, source: io::Error },
}

/// Looks up a user that this process can switch to.
pub fn find(name: &str) -> Result<User, UserError> {
    if !geteuid().is_root() {
        return Err(UserError::NotRoot);
    }

    let user =
        User::from_name(name).map_err(|errno| UserError::System { name: name.to_owned(), source: errno.into() })?;
    let user = user.ok_or_else(|| UserError::Unknown(name.to_owned()))?;
    if user.dir.is_absolute() { Ok(user) } else { Err(UserError::NoHome(user.name)) }
}

/// Drops root for good, in all threads. New files then belong to the user, and the user's symlinks lead only where the
/// user has access.
pub fn switch_to(user: &User) -> Result<(), UserError> {
    let switch = || -> io::Result<()> {
        initgroups(&CString::new(user.name.as_str())?, user.gid)?;
        setresgid(user.gid, user.gid, user.gid)?;
        Ok(setresuid(user.uid, user.uid, user.uid)?)
    };
    switch().map_err(|source| UserError::System { name: user.name.clone(), source })
}
