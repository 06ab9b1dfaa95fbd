//! Mount fixups that run after libcontainer has set up a container's mounts and before its process starts.
//!
//! **Propagation.** libcontainer 0.7.0 ignores per-mount propagation, so every volume inherits that of the root. With a shared root, a
//! volume that is mounted inside another would appear on the host. The root is therefore private or a slave while mounts are set up.
//! Afterwards, the mounts of private volumes leave their masters, and those of `Bidirectional` volumes join their masters' peer groups.
//! Only what the container itself then mounts or unmounts in a `Bidirectional` volume reaches the host.
//!
//! **A host `/dev` volume** is mounted here, on top of the `/dev` that libcontainer populated, so that libcontainer never modifies the
//! host's. So is a volume at the path of a default device, such as `/dev/random`.

use std::{
    fs::{self, File},
    io::{self, Read},
    path::{Path, PathBuf},
};

use cri::v1::{self, MountPropagation};
use mount_utils::{
    detached_mount::DetachedMount,
    mounts::{MountInfo, parse_table},
    propagation::Mount,
};
use nix::sched::{CloneFlags, setns};
use rustix::mount::MountPropagationFlags;
use serde::{Deserialize, Serialize};

use crate::spec::mounts::{late, root_propagation};

/// The file in the container's directory. It is absent if no fixups are needed.
pub const FILE: &str = "after.json";

/// A failure to apply [`MountFixups`].
#[derive(Debug, thiserror::Error)]
pub enum FixupError {
    #[error("failed to {action} {path}: {source}")]
    Io { action: &'static str, path: PathBuf, source: io::Error },
    #[error("failed to enter the container's mount namespace: {0}")]
    EnterNamespace(#[source] nix::Error),
    #[error("failed to read a mount table: {0}")]
    MountTable(#[source] io::Error),
}

/// The mount fixups of one container. The JSON form is read by shims of other versions.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountFixups {
    /// Volumes that are mounted after libcontainer has finished.
    late: Vec<LateMount>,
    /// The propagation mode of each volume, by its path in the container.
    #[serde(rename = "seen")]
    propagation: Vec<(String, Propagation)>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct LateMount {
    host: PathBuf,
    #[serde(rename = "place")]
    destination: String,
    read_only: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Propagation {
    #[serde(rename = "Nowhere")]
    Private,
    #[serde(rename = "FromTheNode")]
    HostToContainer,
    #[serde(rename = "BothWays")]
    Bidirectional,
}

impl MountFixups {
    /// Computes the fixups for `mounts`. Returns `None` if there are none, which is the common case.
    pub fn for_mounts(mounts: &[v1::Mount]) -> Option<Self> {
        let root = root_propagation(mounts);
        let mode_of = |mount: &v1::Mount| match mount.propagation() {
            MountPropagation::PropagationPrivate => Propagation::Private,
            MountPropagation::PropagationHostToContainer => Propagation::HostToContainer,
            MountPropagation::PropagationBidirectional => Propagation::Bidirectional,
        };

        let late = late(mounts).into_iter().map(|mount| LateMount {
            host: mount.host_path.clone().into(),
            destination: mount.container_path.clone(),
            read_only: mount.readonly,
        });
        let propagation = mounts.iter().map(|mount| (mount.container_path.clone(), mode_of(mount)));
        let fixups = Self { late: late.collect(), propagation: propagation.collect() };

        let is_inherited =
            |mode| matches!((root, mode), ("private", Propagation::Private) | ("slave", Propagation::HostToContainer));
        let is_needed = !fixups.late.is_empty() || fixups.propagation.iter().any(|(_, mode)| !is_inherited(*mode));
        is_needed.then_some(fixups)
    }

    /// Returns whether a volume is `Bidirectional`. The container must then be created with a slave root.
    pub fn has_bidirectional(&self) -> bool {
        self.propagation.iter().any(|(_, mode)| *mode == Propagation::Bidirectional)
    }

    /// Applies the fixups to the container whose init process is `init`. `shim` is a process in the host's mount namespace. This enters
    /// the container's mount namespace, so call it in a throwaway child.
    ///
    /// # Errors
    /// Fails if a syscall fails.
    pub fn apply(&self, init: i32, shim: i32) -> Result<(), FixupError> {
        // The host's paths, including its `/proc`, are unreachable from the container's namespace.
        let trees = self.late.iter().map(|late| late.clone_tree().map_err(failed("mount", &late.host)));
        let trees: Vec<DetachedMount> = trees.collect::<Result<_, _>>()?;
        let mut host = MountNamespace::of_process(shim)?;
        let mut container = MountNamespace::of_process(init)?;
        let namespace = open(format!("/proc/{init}/ns/mnt"))?;
        setns(&namespace, CloneFlags::CLONE_NEWNS).map_err(FixupError::EnterNamespace)?;

        for (late, tree) in self.late.iter().zip(trees) {
            let destination = Path::new(&late.destination);
            tree.attach(destination).map_err(failed("mount", destination))?;
        }
        self.set_propagation(&mut container, &mut host)
    }

    fn set_propagation(&self, container: &mut MountNamespace, host: &mut MountNamespace) -> Result<(), FixupError> {
        // The mount table has no symlinks, such as `/var/run`.
        let resolve = |path: &String| fs::canonicalize(path).unwrap_or_else(|_| path.into());
        let volumes: Vec<_> = self.propagation.iter().map(|(path, mode)| (resolve(path), *mode)).collect();
        let mounts = container.read_table()?;
        let host_mounts = if self.has_bidirectional() { host.read_table()? } else { Vec::new() };

        // A mount without a master is private on the host too.
        for info in mounts.iter().filter(|info| info.master.is_some()) {
            let enclosing = volumes.iter().filter(|(path, _)| info.mount_point.starts_with(path));
            let innermost = enclosing.max_by_key(|(path, _)| path.as_os_str().len());
            let changed = match innermost.map(|(_, mode)| mode) {
                Some(Propagation::Private) => container.open(info).map(|mount| mount.make_private()),
                Some(Propagation::Bidirectional) => {
                    let is_master =
                        |peer: &&MountInfo| peer.peer_group == info.master && info.root.starts_with(&peer.root);
                    let master = host_mounts.iter().filter(is_master).find_map(|peer| host.open(peer));
                    container.open(info).zip(master).map(|(mount, master)| mount.join_peer_group(&master))
                }
                Some(Propagation::HostToContainer) | None => None,
            };
            // A mount that is covered or was just unmounted cannot be opened, and stays a slave.
            changed.transpose().map_err(failed("set the propagation of", &info.mount_point))?;
        }

        if self.has_bidirectional() {
            // As with runc, the root is shared, in a peer group of its own.
            let shared = rustix::mount::mount_change("/", MountPropagationFlags::SHARED);
            shared.map_err(io::Error::from).map_err(failed("set the propagation of", Path::new("/")))?;
        }
        Ok(())
    }
}

/// The mounts that a process sees.
struct MountNamespace {
    root: File,
    mountinfo: File,
}

impl MountNamespace {
    fn of_process(process: i32) -> Result<Self, FixupError> {
        Ok(Self {
            root: open(format!("/proc/{process}/root"))?,
            mountinfo: open(format!("/proc/{process}/mountinfo"))?,
        })
    }

    /// Reads the current mount table. This works once.
    fn read_table(&mut self) -> Result<Vec<MountInfo>, FixupError> {
        let mut text = Vec::new();
        self.mountinfo.read_to_end(&mut text).map_err(FixupError::MountTable)?;
        Ok(parse_table(&text))
    }

    fn open(&self, info: &MountInfo) -> Option<Mount> {
        Mount::open(&self.root, info)
    }
}

fn open(path: String) -> Result<File, FixupError> {
    File::open(&path).map_err(failed("open", Path::new(&path)))
}

fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> FixupError {
    move |source| FixupError::Io { action, path: path.to_owned(), source }
}

impl LateMount {
    /// Clones the mount tree at the source path as a slave, so that later mounts on it stay in the container.
    fn clone_tree(&self) -> io::Result<DetachedMount> {
        let tree = DetachedMount::open(&self.host)?;
        tree.make_slave()?;
        if self.read_only {
            tree.set_read_only()?;
        }
        Ok(tree)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mount(destination: &str, propagation: MountPropagation) -> v1::Mount {
        let [container_path, host_path] = [destination, "/v"].map(str::to_owned);
        v1::Mount { container_path, host_path, propagation: propagation as i32, ..Default::default() }
    }

    #[test]
    fn common_volumes_need_no_fixups() {
        use MountPropagation::{
            PropagationBidirectional as Both, PropagationHostToContainer as In, PropagationPrivate as None,
        };
        assert_eq!(MountFixups::for_mounts(&[mount("/a", None), mount("/b", None)]), Option::None);
        assert_eq!(MountFixups::for_mounts(&[mount("/a", In)]), Option::None);
        let mixed = MountFixups::for_mounts(&[mount("/a", None), mount("/b", In), mount("/c", Both)]).expect("fixups");
        assert_eq!(mixed.propagation.len(), 3);
        let dev = MountFixups::for_mounts(&[mount("/dev/x", None), mount("/dev", None)]).expect("fixups");
        assert_eq!(dev.late.iter().map(|late| late.destination.as_str()).collect::<Vec<_>>(), ["/dev", "/dev/x"]);
    }
}
