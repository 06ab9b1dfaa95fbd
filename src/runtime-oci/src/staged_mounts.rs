//! Stages mount sources that libcontainer cannot safely mount by their host path.
//!
//! **`subPath` mounts.** libcontainer mounts by path, and by then another container may have replaced the path with a
//! symlink to a host file. A subpath is therefore opened relative to its volume.
//!
//! **All mounts of a Pod with a user namespace.** libcontainer has no ID-mapped mounts, and it opens sources as the
//! Pod's root, which cannot access the host's directories.
//!
//! Each opened source is bind-mounted in the container's directory, where no container can tamper with it, and
//! libcontainer mounts it from there. These mounts exist only in the mount namespace of the process that creates the
//! container, so removing the directory later never touches a volume.

use std::{
    fs, io,
    os::{
        fd::BorrowedFd,
        unix::fs::{DirBuilderExt, PermissionsExt},
    },
    path::{Path, PathBuf},
};

use fs_utils::confined_dir::proc_fd_path;
use mount_utils::{detached_mount::DetachedMount, subpath::open_subpath};
use nix::sched::{CloneFlags, unshare};
use rustix::mount::{MountFlags, MountPropagationFlags};
use serde::{Deserialize, Serialize};

/// The staging directory within the container's directory.
const STAGING_DIR: &str = "parts";

/// The staged mount sources of a container. The JSON form is read by shims of other versions.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StagedMounts(Vec<MountSource>);

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
enum MountSource {
    /// Mounted as is. Shims of older versions support only this variant.
    Plain(PathBuf),
    /// ID-mapped into the Pod's user namespace.
    IdMapped {
        /// The host path.
        #[serde(rename = "owned")]
        path: PathBuf,
    },
}

impl StagedMounts {
    /// The file in the container's directory. It is absent if nothing is staged.
    pub const FILE: &str = "parts.json";

    /// Returns whether nothing is staged, which is the common case.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Stages `name` if it is a subpath. Returns the path to use as the mount source.
    ///
    /// # Errors
    /// Fails if the subpath does not exist or escapes its volume.
    pub fn stage_subpath(&mut self, name: &Path, dir: &Path) -> io::Result<PathBuf> {
        match open_subpath(name) {
            None => Ok(name.to_owned()),
            Some(Ok(_exists)) => Ok(self.add(MountSource::Plain(name.to_owned()), dir)),
            Some(Err(error)) => Err(failed(name, &error)),
        }
    }

    /// Stages `name` for a Pod with a user namespace, ID-mapped if `id_mapped` is set. Returns the path to use as the
    /// mount source.
    ///
    /// # Errors
    /// See [`StagedMounts::stage_subpath`].
    pub fn stage(&mut self, name: &Path, id_mapped: bool, dir: &Path) -> io::Result<PathBuf> {
        // Reject an escaping subpath now instead of when the container starts.
        open_subpath(name).transpose().map_err(|error| failed(name, &error))?;
        let source = if id_mapped {
            MountSource::IdMapped { path: name.to_owned() }
        } else {
            MountSource::Plain(name.to_owned())
        };
        Ok(self.add(source, dir))
    }

    fn add(&mut self, source: MountSource, dir: &Path) -> PathBuf {
        let staged_path = dir.join(STAGING_DIR).join(self.0.len().to_string());
        self.0.push(source);
        staged_path
    }

    /// Mounts the staged sources in a new mount namespace for this process and its children. With the user namespace
    /// `users`, also makes the container's directory, and no other, reachable from it.
    ///
    /// # Errors
    /// Fails like [`StagedMounts::stage_subpath`], or if a syscall fails.
    pub fn bind(&self, dir: &Path, users: Option<BorrowedFd<'_>>) -> io::Result<()> {
        unshare(CloneFlags::CLONE_NEWNS)?;
        // Neither the mounts made here nor those on the staged copies may propagate to the host.
        rustix::mount::mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?;

        let trees = self.0.iter().map(|source| source.open(users).map_err(|error| failed(source.name(), &error)));
        let trees = trees.collect::<io::Result<Vec<_>>>()?;
        if users.is_some() {
            make_reachable(dir)?;
        }

        let staging_dir = dir.join(STAGING_DIR);
        fs::create_dir_all(&staging_dir)?;
        rustix::mount::mount("parts", &staging_dir, "tmpfs", MountFlags::empty(), c"size=64k,mode=755")?;
        for (number, tree) in trees.iter().enumerate() {
            tree.attach(&staging_dir.join(number.to_string()))?;
        }
        Ok(())
    }
}

fn failed(name: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", name.display()))
}

impl MountSource {
    fn name(&self) -> &Path {
        match self {
            Self::Plain(name) | Self::IdMapped { path: name } => name,
        }
    }

    fn open(&self, users: Option<BorrowedFd<'_>>) -> io::Result<DetachedMount> {
        let tree = match open_subpath(self.name()).transpose()? {
            Some(source) => DetachedMount::open(&proc_fd_path(&source))?,
            None => DetachedMount::open(self.name())?,
        };
        if let Some(users) = users.filter(|_| matches!(self, Self::IdMapped { .. })) {
            tree.set_idmap(users)?;
        }
        Ok(tree)
    }
}

/// Covers the root-only ancestors of the container's directory with a tmpfs that holds just the path to it. This
/// affects only this process's mount namespace.
fn make_reachable(dir: &Path) -> io::Result<()> {
    let is_private = |path: &&Path| fs::metadata(path).is_ok_and(|data| data.permissions().mode() & 1 == 0);
    let Some(outermost) = dir.ancestors().skip(1).filter(is_private).last() else { return Ok(()) };
    let tree = DetachedMount::open(dir)?;
    rustix::mount::mount("parents", outermost, "tmpfs", MountFlags::empty(), c"size=64k,mode=755")?;
    fs::DirBuilder::new().recursive(true).mode(0o755).create(dir)?;
    tree.attach(dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_sources_keep_the_format_of_older_shims() {
        let mut staged = StagedMounts::default();
        let dir = Path::new("/container");
        assert_eq!(staged.stage(Path::new("/a"), false, dir).expect("not a subpath"), dir.join("parts/0"));
        assert_eq!(serde_json::to_string(&staged).expect("names"), r#"["/a"]"#);
        staged.stage(Path::new("/b"), true, dir).expect("not a subpath");
        let text = serde_json::to_string(&staged).expect("names");
        assert_eq!(serde_json::from_str::<StagedMounts>(&text).expect("as written"), staged);
    }
}
