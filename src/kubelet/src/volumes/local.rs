//! Volumes that the node makes by itself: a folder for each claim, which outlives the pods that have it.
//!
//! ```text
//!   <data-dir>/volumes/<id>/pvc-<uid of the claim>/
//! ```
//!
//! The first pod that has a volume finds an empty folder, made as it needs it. A database that comes back must never find
//! one because its node lost the disk: so the id is drawn anew where there are no volumes at all, and a volume belongs to
//! the id under which it was promised. The folders above do not matter, and the data directory may be moved.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use component_base::{Entropy, files, mounts};

use super::owned;

const ID_LENGTH: usize = 8;

/// The volumes of this node.
#[derive(Debug, Clone)]
pub struct LocalVolumes {
    /// Where they are, with the id. A node that never made any has none, and one whose backup was put back late has several.
    folders: Arc<[PathBuf]>,
    /// Whether there may be more.
    makes_more: bool,
}

/// Why a volume is not removed.
#[derive(Debug, thiserror::Error)]
pub enum RemoveError {
    /// It cannot be one of ours.
    #[error("{0:?} is no name of a volume")]
    Name(String),
    /// The disk refuses.
    #[error("remove the folder of volume {0}: {1}")]
    Disk(String, io::Error),
}

impl LocalVolumes {
    /// Those in `root`; where there are none and `makes_more` holds, there will be.
    ///
    /// # Errors
    /// When the disk refuses.
    pub fn open(root: &Path, makes_more: bool, entropy: &dyn Entropy) -> io::Result<Self> {
        let mut found: Vec<PathBuf> = match fs::read_dir(root) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            entries => entries?.map(|entry| Ok(entry?.path())).collect::<io::Result<_>>()?,
        };
        // A disk of its own has a `lost+found`, and people keep their things there.
        found.retain(|path| path.file_name().and_then(|name| name.to_str()).is_some_and(is_id) && path.is_dir());
        found.sort();
        if found.is_empty() && makes_more {
            found.push(root.join(entropy.suffix(ID_LENGTH)));
            files::make_private_folder(&found[0])?;
        }
        Ok(Self { folders: found.iter().map(fs::canonicalize).collect::<io::Result<_>>()?, makes_more })
    }

    /// Where new ones would be, if there may be any.
    pub fn offered(&self) -> Option<&str> {
        self.folders.first().filter(|_| self.makes_more)?.to_str()
    }

    /// The folder of the volume that was promised at `path`; made, if nobody had it yet, for a pod whose files are that group's.
    pub(super) async fn folder(&self, path: &str, group: Option<u32>) -> Result<PathBuf, String> {
        let folder = self.find(Path::new(path)).ok_or_else(|| {
            format!(
                "{path} is not on this node any more: the disk or the data directory that it was on has been replaced"
            )
        })?;
        let made = folder.clone();
        let making = tokio::task::spawn_blocking(move || {
            owned::make(&made, group)?;
            // A database makes its files durable, but not the name of the folder that they are in.
            made.parent().map_or(Ok(()), |all| fs::File::open(all)?.sync_all())
        });
        match making.await {
            Ok(Ok(())) => Ok(folder),
            Ok(Err(error)) => Err(format!("{}: {error}", folder.display())),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Removes a volume with all that is in it; one that is not there is removed.
    ///
    /// # Errors
    /// When the name is no plain one, or the disk refuses.
    pub async fn remove(&self, name: &str) -> Result<(), RemoveError> {
        if !is_plain(name) {
            return Err(RemoveError::Name(name.to_owned()));
        }
        let folders: Vec<PathBuf> = self.folders.iter().map(|all| all.join(name)).collect();
        let removing = tokio::task::spawn_blocking(move || folders.into_iter().try_for_each(remove_folder));
        let removed = removing.await.unwrap_or_else(|error| Err(io::Error::other(error)));
        removed.map_err(|error| RemoveError::Disk(name.to_owned(), error))
    }

    fn find(&self, promised: &Path) -> Option<PathBuf> {
        let id = promised.parent()?.file_name()?;
        let all = self.folders.iter().find(|all| all.ends_with(id))?;
        let name = promised.file_name()?.to_str().filter(|name| is_plain(name))?;
        // The disk may have gone since the start.
        all.is_dir().then(|| all.join(name))
    }
}

fn remove_folder(folder: PathBuf) -> io::Result<()> {
    // What a container mounted in it is not in it.
    mounts::detach_below(&folder)?;
    [folder.with_extension(owned::FRESH), folder].iter().try_for_each(|folder| match fs::remove_dir_all(folder) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    })
}

/// Whether a name may have been drawn: generated names have no vowels, nor digits that look like some, so no word or date is one.
fn is_id(name: &str) -> bool {
    name.len() == ID_LENGTH && is_plain(name) && !name.contains(|letter: char| "aeiou013-".contains(letter))
}

/// Whether a name is of one folder, and cannot lead anywhere else.
fn is_plain(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-')
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, symlink};

    use component_base::OsEntropy;

    use super::*;

    fn open(root: &Path, makes_more: bool) -> LocalVolumes {
        LocalVolumes::open(root, makes_more, &OsEntropy).expect("volumes")
    }

    fn promised(volumes: &LocalVolumes) -> String {
        format!("{}/pvc-1", volumes.offered().expect("it makes some"))
    }

    #[tokio::test]
    async fn a_volume_is_kept_until_it_is_removed_and_its_data_directory_may_move() {
        let data = tempfile::tempdir().expect("a temporary folder");
        let [before, after] = ["before", "after"].map(|name| data.path().join(name));
        let volumes = open(&before, true);
        let promised = promised(&volumes);
        let folder = volumes.folder(&promised, None).await.expect("made");
        assert_eq!((folder.to_str(), fs::metadata(&folder).expect("it").mode() & 0o7777), (Some(&*promised), 0o777));
        fs::write(folder.join("file"), "kept").expect("written");
        fs::rename(&before, &after).expect("moved");
        // It makes no more, but keeps what is there.
        let volumes = open(&after, false);
        assert_eq!(volumes.offered(), None);
        let folder = volumes.folder(&promised, None).await.expect("found");
        assert_eq!(fs::read_to_string(folder.join("file")).expect("the file"), "kept");
        for _ in 0..2 {
            volumes.remove("pvc-1").await.expect("removed");
            assert!(!folder.exists());
        }
    }

    #[tokio::test]
    async fn a_volume_whose_disk_was_replaced_is_not_an_empty_one() {
        let data = tempfile::tempdir().expect("a temporary folder");
        let root = data.path().join("volumes");
        let running = open(&root, true);
        let promised = promised(&running);
        fs::remove_dir_all(&root).expect("lost");
        assert!(running.folder(&promised, None).await.is_err());
        fs::create_dir_all(root.join("lost+found")).expect("another disk");
        let volumes = open(&root, true);
        let why = volumes.folder(&promised, None).await.expect_err("it is lost");
        assert!(why.contains("not on this node any more"), "{why}");
        assert!(open(&data.path().join("none"), false).folder(&promised, None).await.is_err());
    }

    #[tokio::test]
    async fn volumes_are_found_beside_those_of_a_backup_and_what_people_keep_there_is_let_be() {
        let data = tempfile::tempdir().expect("a temporary folder");
        let [kept, first, second] =
            ["20261225", "bbbbbbbb", "cccccccc"].map(|name| data.path().join(name).join("pvc-1"));
        [&kept, &first, &second].iter().for_each(|folder| fs::create_dir_all(folder).expect("made"));
        let volumes = open(data.path(), true);
        for folder in [&first, &second] {
            assert_eq!(volumes.folder(&folder.to_string_lossy(), None).await.as_ref(), Ok(folder));
        }
        volumes.remove("pvc-1").await.expect("removed");
        assert!(kept.exists() && !second.exists());
    }

    #[tokio::test]
    async fn nothing_but_a_volume_is_found_or_removed() {
        let data = tempfile::tempdir().expect("a temporary folder");
        let volumes = open(&data.path().join("volumes"), true);
        let all = volumes.offered().expect("it makes some").to_owned();
        for name in ["", ".", "..", "a/b", "../x", "a.new", "A"] {
            assert!(matches!(volumes.remove(name).await, Err(RemoveError::Name(_))), "{name:?}");
            assert!(volumes.folder(&format!("{all}/{name}"), None).await.is_err(), "{name:?}");
        }
        let canary = data.path().join("canary");
        fs::write(&canary, "sings").expect("written");
        symlink(data.path(), volumes.folder(&promised(&volumes), None).await.expect("made").join("link"))
            .expect("a link");
        volumes.remove("pvc-1").await.expect("removed");
        assert!(canary.exists());
    }
}
