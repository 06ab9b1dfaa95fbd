//! Mount fixups that run after libcontainer has set up a container's mounts and before its process starts.
//!
//! libcontainer 0.7.0 ignores per-mount propagation, so every volume inherits that of the root. Volumes that need
//! another mode get it here. A host `/dev` volume is also mounted here, on top of the `/dev` that libcontainer
//! populated, so that libcontainer never modifies the host's.

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
};

use cri::v1::{self, MountPropagation};
use mount_utils::detached_mount::DetachedMount;
use nix::sched::{CloneFlags, setns};
use rustix::mount::MountPropagationFlags;
use serde::{Deserialize, Serialize};

use crate::spec::mounts::{late, root_propagation};

/// The file in the container's directory. It is absent if no fixups are needed.
pub const FILE: &str = "after.json";

/// The mount fixups of one container. The JSON form is read by shims of other versions.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountFixups {
    /// Volumes that are mounted after libcontainer has finished.
    late: Vec<LateMount>,
    /// The propagation mode for each mount point, applied recursively.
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

        let is_inherited =
            |mode| matches!((root, mode), ("private", Propagation::Private) | ("slave", Propagation::HostToContainer));
        let late = late(mounts).into_iter().map(|mount| LateMount {
            host: mount.host_path.clone().into(),
            destination: mount.container_path.clone(),
            read_only: mount.readonly,
        });
        let modes = mounts.iter().map(|mount| (mount.container_path.clone(), mode_of(mount)));
        let fixups =
            Self { late: late.collect(), propagation: modes.filter(|(_, mode)| !is_inherited(*mode)).collect() };
        (fixups != Self::default()).then_some(fixups)
    }

    /// Applies the fixups to the container whose init process is `process`. This enters the container's mount
    /// namespace, so call it in a throwaway child.
    ///
    /// # Errors
    /// Fails if a syscall fails.
    pub fn apply(&self, process: i32) -> Result<(), String> {
        let context = |what: String| move |error: io::Error| format!("failed to {what}: {error}");
        let trees = self.late.iter().map(|late| {
            late.clone_tree().map(|tree| (late, tree)).map_err(context(format!("mount {}", late.host.display())))
        });
        let trees: Vec<(&LateMount, DetachedMount)> = trees.collect::<Result<_, _>>()?;
        let namespace = File::open(format!("/proc/{process}/ns/mnt"))
            .map_err(context("open the container's mount namespace".to_owned()))?;
        setns(&namespace, CloneFlags::CLONE_NEWNS)
            .map_err(|errno| context("enter the container's mount namespace".to_owned())(errno.into()))?;
        for (late, tree) in trees {
            tree.attach(Path::new(&late.destination)).map_err(context(format!("mount {}", late.destination)))?;
        }

        for (destination, mode) in &self.propagation {
            let change = match mode {
                Propagation::Private => MountPropagationFlags::PRIVATE,
                Propagation::HostToContainer => MountPropagationFlags::DOWNSTREAM,
                // A shared mount inherits its propagation from its source.
                Propagation::Bidirectional => continue,
            };
            let changed = rustix::mount::mount_change(destination.as_str(), change | MountPropagationFlags::REC);
            changed.map_err(|errno| context(format!("set the propagation of {destination}"))(errno.into()))?;
        }
        Ok(())
    }
}

impl LateMount {
    /// Clones the mount tree at the source path.
    fn clone_tree(&self) -> io::Result<DetachedMount> {
        let tree = DetachedMount::open(&self.host)?;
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
