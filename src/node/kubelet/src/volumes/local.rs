//! Provisioned local volumes: one directory per PVC, which outlives the Pods that use it.
//!
//! ```text
//!   <data-dir>/volumes/<id>/pvc-<PVC UID>/
//!   <data-dir>/volumes/<id>/pvc-<PVC UID>.img     with an enforced size
//! ```
//!
//! A volume's directory is created empty when its first Pod starts. A restarting database must never get an empty
//! directory because the node lost its disk. A new random ID is therefore generated whenever no ID directory exists,
//! and each volume belongs to the ID under which it was provisioned. Parent directories are ignored, so the data
//! directory can be moved.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use component_base::Entropy;
use component_helpers::local_volumes::IMAGE_SUFFIX;
use fs_utils::files;
use mount_utils::mounts;

use super::{SetupError, ownership};

const ID_LENGTH: usize = 8;

/// The provisioned local volumes of this node.
#[derive(Debug, Clone)]
pub struct LocalVolumes {
    /// The ID directories. There are none if provisioning was never enabled, and several after a late restore of a
    /// backup.
    id_dirs: Arc<[PathBuf]>,
    /// Whether new volumes may be provisioned.
    provisioning: bool,
}

/// An error removing a local volume.
#[derive(Debug, thiserror::Error)]
pub enum RemoveError {
    /// The name is not a valid volume name.
    #[error("invalid volume name {0:?}")]
    Name(String),
    /// The directory could not be removed.
    #[error("failed to remove the directory of volume {0}: {1}")]
    Disk(String, io::Error),
}

impl LocalVolumes {
    /// Finds the ID directories in `root`, and creates one if there is none and `provisioning` is enabled.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn open(root: &Path, provisioning: bool, entropy: &dyn Entropy) -> io::Result<Self> {
        let mut found: Vec<PathBuf> = match fs::read_dir(root) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            entries => entries?.map(|entry| Ok(entry?.path())).collect::<io::Result<_>>()?,
        };

        // Ignore other entries, such as `lost+found` on a dedicated disk or an operator's own files.
        found.retain(|path| path.file_name().and_then(|name| name.to_str()).is_some_and(is_id) && path.is_dir());
        found.sort();
        if found.is_empty() && provisioning {
            found.push(root.join(entropy.suffix(ID_LENGTH)));
            files::create_private_dir(&found[0])?;
        }
        Ok(Self { id_dirs: found.iter().map(fs::canonicalize).collect::<io::Result<_>>()?, provisioning })
    }

    /// Returns the parent directory for new volumes, or `None` if provisioning is disabled.
    pub fn provisioning_dir(&self) -> Option<&str> {
        self.id_dirs.first().filter(|_| self.provisioning)?.to_str()
    }

    /// Returns the directory of the volume provisioned at `path`, creating it for the fsGroup `group` on first use.
    pub(super) async fn ensure_dir(&self, path: &str, group: Option<u32>) -> Result<PathBuf, SetupError> {
        let dir = self.find(Path::new(path)).ok_or_else(|| SetupError::Lost(path.to_owned()))?;
        let path_to_create = dir.clone();
        let creating = tokio::task::spawn_blocking(move || {
            ownership::create_dir_atomically(&path_to_create, group)?;
            // Sync the parent. A database fsyncs its own files, but not the entry of the volume directory.
            path_to_create.parent().map_or(Ok(()), |id_dir| fs::File::open(id_dir)?.sync_all())
        });

        creating.await?.map_err(SetupError::io(&dir))?;
        Ok(dir)
    }

    /// Returns the current path of the image that was provisioned at `path`. It need not exist yet.
    pub(super) fn image_path(&self, path: &str) -> Result<PathBuf, SetupError> {
        let dir = path.strip_suffix(IMAGE_SUFFIX).and_then(|dir| self.find(Path::new(dir)));
        dir.as_deref().map(image_of).ok_or_else(|| SetupError::Lost(path.to_owned()))
    }

    /// Removes a volume and its contents. Succeeds if the volume does not exist.
    ///
    /// # Errors
    /// Fails if the name is invalid, or on an I/O error.
    pub async fn remove(&self, name: &str) -> Result<(), RemoveError> {
        if !is_plain(name) {
            return Err(RemoveError::Name(name.to_owned()));
        }
        let dirs: Vec<PathBuf> = self.id_dirs.iter().map(|id_dir| id_dir.join(name)).collect();
        let removing = tokio::task::spawn_blocking(move || dirs.into_iter().try_for_each(remove_volume));
        let removed = removing.await.unwrap_or_else(|error| Err(io::Error::other(error)));
        removed.map_err(|error| RemoveError::Disk(name.to_owned(), error))
    }

    fn find(&self, provisioned: &Path) -> Option<PathBuf> {
        let id = provisioned.parent()?.file_name()?;
        let id_dir = self.id_dirs.iter().find(|id_dir| id_dir.ends_with(id))?;
        let name = provisioned.file_name()?.to_str().filter(|name| is_plain(name))?;
        // The disk may have been removed since startup.
        id_dir.is_dir().then(|| id_dir.join(name))
    }
}

fn image_of(dir: &Path) -> PathBuf {
    dir.with_extension(IMAGE_SUFFIX.trim_start_matches('.'))
}

fn remove_volume(dir: PathBuf) -> io::Result<()> {
    // Detach mounts first, so that their contents are not deleted.
    mounts::unmount_under(&dir)?;

    for path in [dir.with_extension(ownership::STAGING_EXTENSION), image_of(&dir), dir] {
        match if path.is_file() { fs::remove_file(path) } else { fs::remove_dir_all(path) } {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _removed => {}
        }
    }
    Ok(())
}

/// Returns whether `name` could be a generated ID. IDs contain no vowels or vowel-like digits, which rules out words
/// and dates.
fn is_id(name: &str) -> bool {
    name.len() == ID_LENGTH && is_plain(name) && !name.contains(|letter: char| "aeiou013-".contains(letter))
}

/// Returns whether `name` is a single path component that cannot escape its parent.
fn is_plain(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-')
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, symlink};

    use component_base::OsEntropy;

    use super::*;

    fn open(root: &Path, provisioning: bool) -> LocalVolumes {
        LocalVolumes::open(root, provisioning, &OsEntropy).expect("volumes")
    }

    fn provisioned(volumes: &LocalVolumes) -> String {
        format!("{}/pvc-1", volumes.provisioning_dir().expect("provisioning is enabled"))
    }

    #[tokio::test]
    async fn volume_persists_across_data_directory_move_until_removed() {
        let data = tempfile::tempdir().expect("a temporary directory");
        let [before, after] = ["before", "after"].map(|name| data.path().join(name));
        let volumes = open(&before, true);
        let provisioned = provisioned(&volumes);
        let dir = volumes.ensure_dir(&provisioned, None).await.expect("creation succeeds");
        assert_eq!((dir.to_str(), fs::metadata(&dir).expect("exists").mode() & 0o7777), (Some(&*provisioned), 0o777));

        fs::write(dir.join("file"), "kept").expect("write succeeds");
        fs::rename(&before, &after).expect("move succeeds");

        // With provisioning disabled, existing volumes remain usable.
        let volumes = open(&after, false);
        assert_eq!(volumes.provisioning_dir(), None);

        let dir = volumes.ensure_dir(&provisioned, None).await.expect("found");
        assert_eq!(fs::read_to_string(dir.join("file")).expect("the file"), "kept");
        for _ in 0..2 {
            volumes.remove("pvc-1").await.expect("removal succeeds");
            assert!(!dir.exists());
        }
    }

    #[tokio::test]
    async fn replaced_disk_does_not_yield_empty_volume() {
        let data = tempfile::tempdir().expect("a temporary directory");
        let root = data.path().join("volumes");
        let running = open(&root, true);
        let provisioned = provisioned(&running);
        fs::remove_dir_all(&root).expect("lost");
        assert!(running.ensure_dir(&provisioned, None).await.is_err());
        fs::create_dir_all(root.join("lost+found")).expect("another disk");
        let volumes = open(&root, true);
        let cause = volumes.ensure_dir(&provisioned, None).await.expect_err("the volume is lost");
        assert!(cause.to_string().contains("no longer exists on this node"), "{cause}");
        assert!(open(&data.path().join("none"), false).ensure_dir(&provisioned, None).await.is_err());
    }

    #[tokio::test]
    async fn restored_id_directories_are_used_and_foreign_ones_ignored() {
        let data = tempfile::tempdir().expect("a temporary directory");
        let [foreign, first, second] =
            ["20261225", "bbbbbbbb", "cccccccc"].map(|name| data.path().join(name).join("pvc-1"));
        [&foreign, &first, &second].iter().for_each(|dir| fs::create_dir_all(dir).expect("creation succeeds"));
        let volumes = open(data.path(), true);
        for dir in [&first, &second] {
            assert_eq!(&volumes.ensure_dir(&dir.to_string_lossy(), None).await.expect("found"), dir);
        }
        volumes.remove("pvc-1").await.expect("removal succeeds");
        assert!(foreign.exists() && !second.exists());
    }

    #[tokio::test]
    async fn invalid_names_and_symlinks_cannot_escape_volume_root() {
        let data = tempfile::tempdir().expect("a temporary directory");
        let volumes = open(&data.path().join("volumes"), true);
        let id_dir = volumes.provisioning_dir().expect("provisioning is enabled").to_owned();
        for name in ["", ".", "..", "a/b", "../x", "a.new", "A"] {
            assert!(matches!(volumes.remove(name).await, Err(RemoveError::Name(_))), "{name:?}");
            assert!(volumes.ensure_dir(&format!("{id_dir}/{name}"), None).await.is_err(), "{name:?}");
        }

        let canary = data.path().join("canary");
        fs::write(&canary, "sings").expect("write succeeds");
        symlink(
            data.path(),
            volumes.ensure_dir(&provisioned(&volumes), None).await.expect("creation succeeds").join("link"),
        )
        .expect("a link");
        volumes.remove("pvc-1").await.expect("removal succeeds");
        assert!(canary.exists());
    }
}
