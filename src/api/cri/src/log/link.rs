//! The symlinks in `/var/log/containers`, from whose names log collectors read a container's identity.
//!
//! ```text
//!   containers/POD_NAMESPACE_CONTAINER-ID.log -> ../pods/NAMESPACE_POD_UID/CONTAINER/0.log
//! ```
//!
//! The target is relative if the two directories are siblings, so that it resolves wherever a collector mounts their parent.

use std::{
    fs, io,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

const SUFFIX: &str = ".log";
/// `NAME_MAX`. Longer names are truncated, as by the upstream kubelet.
const NAME_BYTES_MAX: usize = 255;

/// The symlink to the log of one container. The rest of its name is derived from the log's path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Link {
    /// The directory of the symlinks.
    pub dir: PathBuf,
    /// The container's ID, without the runtime's name.
    pub container_id: String,
}

impl Link {
    /// Creates or corrects the symlink to `log`.
    ///
    /// # Errors
    /// Fails if `log` is not in the kubelet's layout, or the symlink cannot be created.
    pub fn create(&self, log: &Path) -> io::Result<()> {
        let (path, target) = self.path_and_target(log).ok_or(io::ErrorKind::InvalidFilename)?;
        match fs::read_link(&path) {
            Ok(current) if current == target => return Ok(()),
            // The log has moved, or the truncated name is that of an earlier instance.
            Ok(_outdated) => fs::remove_file(&path)?,
            Err(_missing) => fs::create_dir_all(&self.dir)?,
        }

        match symlink(target, path) {
            // The kubelet and the runtime both create it.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            created => created,
        }
    }

    /// Removes the symlink if it points to `log`.
    ///
    /// # Errors
    /// Fails if the symlink cannot be removed.
    pub fn remove(&self, log: &Path) -> io::Result<()> {
        match self.path_and_target(log) {
            Some((path, target)) if fs::read_link(&path).is_ok_and(|current| current == target) => {
                fs::remove_file(path)
            }
            _ => Ok(()),
        }
    }

    fn path_and_target(&self, log: &Path) -> Option<(PathBuf, PathBuf)> {
        let container_dir = log.parent()?;
        let pod_dir = container_dir.parent()?;
        let container = container_dir.file_name()?.to_str()?;
        let (namespace, rest) = pod_dir.file_name()?.to_str()?.split_once('_')?;
        let (pod, _uid) = rest.split_once('_')?;

        let name = format!("{pod}_{namespace}_{container}-{}", self.container_id);
        let name = name.get(..NAME_BYTES_MAX - SUFFIX.len()).unwrap_or(&name);

        // The kubelet leaves a symlink behind when it moves the logs of a running Pod.
        let pod_dir = fs::read_link(pod_dir).unwrap_or_else(|_| pod_dir.to_owned());
        let log = pod_dir.join(container).join(log.file_name()?);
        let common = self.dir.parent().filter(|parent| pod_dir.ancestors().nth(2) == Some(*parent));
        let relative = common.and_then(|parent| Some(Path::new("..").join(log.strip_prefix(parent).ok()?)));
        Some((self.dir.join(format!("{name}{SUFFIX}")), relative.unwrap_or(log)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn link(dir: &Path, container_id: &str) -> Link {
        Link { dir: dir.join("containers"), container_id: container_id.to_owned() }
    }

    #[test]
    fn link_is_relative() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pods/team_web_uid/app/0.log");
        crate::log::create(&path).unwrap();
        fs::write(&path, "hello").unwrap();

        link(dir.path(), "abc").create(&path).unwrap();
        let symlink = dir.path().join("containers/web_team_app-abc.log");
        assert_eq!(fs::read_link(&symlink).unwrap(), Path::new("../pods/team_web_uid/app/0.log"));
        assert_eq!(fs::read_to_string(&symlink).unwrap(), "hello");
    }

    #[test]
    fn truncated_name_belongs_to_the_newest_instance() {
        let dir = tempfile::tempdir().unwrap();
        let container_dir = PathBuf::from(format!("/data/logs/team_{}_uid/{}", "p".repeat(200), "c".repeat(63)));
        let [old, new] = ["0.log", "1.log"].map(|name| container_dir.join(name));
        let targets = || {
            let links = fs::read_dir(dir.path().join("containers")).unwrap();
            Vec::from_iter(links.map(|entry| fs::read_link(entry.unwrap().path()).unwrap()))
        };

        link(dir.path(), "old").create(&old).unwrap();
        link(dir.path(), "new").create(&new).unwrap();
        link(dir.path(), "old").remove(&old).unwrap();
        assert_eq!(targets(), [new.as_path()]);

        link(dir.path(), "new").remove(&new).unwrap();
        assert!(targets().is_empty());
    }
}
