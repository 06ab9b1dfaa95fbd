//! Provisioned local volumes: one directory per PVC, which outlives the Pods that use it.
//!
//! ```text
//!   <data-dir>/volumes/<id>/pvc-<PVC UID>/
//!   <data-dir>/volumes/<id>/pvc-<PVC UID>.img     with an enforced size
//!   <data-dir>/volumes/<id>/.deleted              the names of the deleted volumes, one per line
//!   <data-dir>/volumes/<id>/.restored             marks an ID that came from a snapshot
//! ```
//!
//! A volume's directory is created empty when its first Pod starts. A restarting database must never get an empty
//! directory because the node lost its disk. A new random ID is therefore generated whenever no ID directory exists,
//! and each volume belongs to the ID under which it was provisioned. Parent directories are ignored, so the data
//! directory can be moved.
//!
//! A restored snapshot brings back PVs without their data. So a volume is also never created if it was deleted, or
//! under a restored ID.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, BufRead, BufReader, Write},
    path::{Path, PathBuf},
};

use component_base::{Entropy, blocking};
use component_helpers::local_volumes::IMAGE_SUFFIX;
use fs_utils::{files, ignore_not_found, untrusted::remove_tree};
use mount_utils::mounts;

use super::{SetupError, ownership};

const ID_LENGTH: usize = 8;
const DELETED_FILE: &str = ".deleted";
pub(super) const RESTORED_FILE: &str = ".restored";
/// The files in an ID directory that are not volumes.
pub const MARKER_FILES: [&str; 2] = [DELETED_FILE, RESTORED_FILE];
/// The extension of the directory into which a volume is restored.
pub(super) const RESTORE_EXTENSION: &str = "restore";

/// The provisioned local volumes of this node.
#[derive(Debug, Clone)]
pub struct LocalVolumes {
    root: PathBuf,
    provisioning_dir: Option<PathBuf>,
}

/// The location of one volume, which need not exist. All methods block.
#[derive(Debug, Clone)]
pub struct LocalVolume {
    pub(super) id_dir: PathBuf,
    name: String,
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
    /// If `provisioning` is enabled, finds or creates the node's own ID directory in `root`.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn open(root: &Path, provisioning: bool, entropy: &dyn Entropy) -> io::Result<Self> {
        let mut provisioning_dir = None;
        if provisioning {
            let own = id_dirs(root)?.into_iter().find(|dir| !dir.join(RESTORED_FILE).exists());
            let dir = own.unwrap_or_else(|| root.join(entropy.suffix(ID_LENGTH)));
            if !dir.exists() {
                files::create_private_dir(&dir)?;
            }
            provisioning_dir = Some(fs::canonicalize(dir)?);
        }
        Ok(Self { root: root.to_owned(), provisioning_dir })
    }

    /// Returns the parent directory for new volumes, or `None` if provisioning is disabled.
    pub fn provisioning_dir(&self) -> Option<&str> {
        self.provisioning_dir.as_ref()?.to_str()
    }

    /// Returns `None` if the ID or the name is invalid.
    pub fn get(&self, id: &str, name: &str) -> Option<LocalVolume> {
        (is_id(id) && is_plain(name)).then(|| LocalVolume { id_dir: self.root.join(id), name: name.to_owned() })
    }

    /// Returns the directories and images of all volumes that have data. This blocks.
    pub fn list(&self) -> io::Result<BTreeSet<PathBuf>> {
        let mut paths = BTreeSet::new();
        for id_dir in id_dirs(&self.root)? {
            for entry in fs::read_dir(id_dir)? {
                let entry = entry?;
                if entry.file_name().to_str().is_some_and(|name| is_plain(name.trim_end_matches(IMAGE_SUFFIX))) {
                    paths.insert(entry.path());
                }
            }
        }
        Ok(paths)
    }

    /// Returns the directory of the volume provisioned at `path`, creating it for the fsGroup `group` on first use.
    pub(super) async fn ensure_dir(&self, path: &str, group: Option<u32>) -> Result<PathBuf, SetupError> {
        let volume = self.find(path).await?;
        let dir = volume.dir();
        let creating = blocking::run(move || {
            ownership::create_dir_atomically(&volume.dir(), group)?;
            // Sync the parent. A database fsyncs its own files, but not the entry of the volume directory.
            File::open(&volume.id_dir)?.sync_all()
        });

        creating.await.map_err(SetupError::io(&dir))?;
        Ok(dir)
    }

    /// Returns the current path of the image that was provisioned at `path`. It need not exist yet.
    pub(super) async fn image_path(&self, path: &str) -> Result<PathBuf, SetupError> {
        Ok(self.find(path).await?.image())
    }

    /// Removes a volume and its contents. Succeeds if the volume does not exist.
    ///
    /// # Errors
    /// Fails if the name is invalid, or on an I/O error.
    pub async fn remove(&self, name: &str) -> Result<(), RemoveError> {
        if !is_plain(name) {
            return Err(RemoveError::Name(name.to_owned()));
        }

        let root = self.root.clone();
        let volume = name.to_owned();
        let removing = blocking::run(move || {
            id_dirs(&root)?.into_iter().try_for_each(|id_dir| LocalVolume { id_dir, name: volume.clone() }.remove())
        });
        removing.await.map_err(|error| RemoveError::Disk(name.to_owned(), error))
    }

    /// Returns the volume that was provisioned at `path`, if it has data or may be created empty.
    async fn find(&self, path: &str) -> Result<LocalVolume, SetupError> {
        let lost = || SetupError::Lost(path.to_owned());
        let mut components = path.trim_end_matches(IMAGE_SUFFIX).rsplit('/');
        let name = components.next().ok_or_else(lost)?;
        let volume = components.next().and_then(|id| self.get(id, name)).ok_or_else(lost)?;

        let found = blocking::run(move || {
            if volume.data().is_none() && !volume.is_new()? {
                return Ok(None);
            }
            io::Result::Ok(Some(LocalVolume { id_dir: fs::canonicalize(&volume.id_dir)?, ..volume }))
        });
        found.await.map_err(SetupError::io(Path::new(path)))?.ok_or_else(lost)
    }
}

impl LocalVolume {
    /// Returns its image or directory, if either exists.
    pub fn data(&self) -> Option<PathBuf> {
        [self.image(), self.dir()].into_iter().find(|path| path.exists())
    }

    pub(super) fn dir(&self) -> PathBuf {
        self.id_dir.join(&self.name)
    }

    pub(super) fn image(&self) -> PathBuf {
        self.id_dir.join(format!("{}{IMAGE_SUFFIX}", self.name))
    }

    /// Returns whether a volume without data has never had any.
    fn is_new(&self) -> io::Result<bool> {
        if !self.id_dir.is_dir() || self.id_dir.join(RESTORED_FILE).try_exists()? {
            return Ok(false);
        }

        let deleted = match File::open(self.id_dir.join(DELETED_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(true),
            file => BufReader::new(file?),
        };
        for line in deleted.split(b'\n') {
            // A power cut may have left a part of an earlier line.
            if line?.ends_with(self.name.as_bytes()) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn remove(&self) -> io::Result<()> {
        // Detach mounts first, so that their contents are not deleted.
        let dir = fs::canonicalize(&self.id_dir)?.join(&self.name);
        mounts::unmount_under(&dir)?;

        let staged = [ownership::STAGING_EXTENSION, RESTORE_EXTENSION].map(|extension| dir.with_extension(extension));
        for path in staged.into_iter().chain([self.image(), dir]) {
            remove_if_exists(&path)?;
        }

        // This comes last, so that it succeeds on a disk that was full. After a crash, the controller repeats the
        // removal.
        let mut deleted = File::options().append(true).create(true).open(self.id_dir.join(DELETED_FILE))?;
        deleted.write_all(format!("{}\n", self.name).as_bytes())?;
        deleted.sync_all()?;
        File::open(&self.id_dir)?.sync_all()
    }
}

pub(super) fn remove_if_exists(path: &Path) -> io::Result<()> {
    ignore_not_found(remove_tree(path))
}

/// There are none if provisioning was never enabled, and several after a restore.
fn id_dirs(root: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found: Vec<PathBuf> = match fs::read_dir(root) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        entries => entries?.map(|entry| Ok(entry?.path())).collect::<io::Result<_>>()?,
    };

    // Ignore other entries, such as `lost+found` on a dedicated disk or an operator's own files.
    found.retain(|path| path.file_name().and_then(|name| name.to_str()).is_some_and(is_id) && path.is_dir());
    found.sort();
    Ok(found)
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
    async fn deleted_volume_is_not_created_again() {
        let data = tempfile::tempdir().expect("a temporary directory");
        let volumes = open(data.path(), true);
        let path = provisioned(&volumes);
        volumes.ensure_dir(&path, None).await.expect("creation succeeds");
        volumes.remove("pvc-1").await.expect("removal succeeds");

        assert!(matches!(volumes.ensure_dir(&path, None).await, Err(SetupError::Lost(_))));
        assert!(matches!(volumes.image_path(&format!("{path}.img")).await, Err(SetupError::Lost(_))));
        volumes.ensure_dir(&format!("{path}2"), None).await.expect("another volume is created");
    }

    #[tokio::test]
    async fn marker_files_of_format_1_are_read() {
        let data = tempfile::tempdir().expect("a temporary directory");
        for (id, marker, content) in [("bbbbbbbb", ".deleted", "pvc-0\npvpvc-1\n"), ("cccccccc", ".restored", "")] {
            fs::create_dir(data.path().join(id)).expect("creation succeeds");
            fs::write(data.path().join(id).join(marker), content).expect("write succeeds");

            let result = open(data.path(), false).ensure_dir(&format!("/{id}/pvc-1"), None).await;
            assert!(matches!(result, Err(SetupError::Lost(_))), "{marker}");
        }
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
