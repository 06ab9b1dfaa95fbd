//! Restores a local volume from an archive. The volume appears only when it is complete, and existing data is replaced
//! only on request.
//!
//! ```text
//!   <id>/pvc-<PVC UID>.restore/archive       grows with each upload
//!   <id>/pvc-<PVC UID>.restore/unpacked/     its content, which is renamed into place
//! ```

use std::{
    fs::{self, File},
    io::{self, ErrorKind, Seek, SeekFrom, Write},
    path::{Path, PathBuf},
};

use fs_utils::{
    disk_budget::{BudgetedFile, DiskBudget, Writer},
    files,
};
use parking_lot::Mutex;
use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::{
    STAGING_EXTENSION,
    local::{LocalVolume, RESTORE_EXTENSION, RESTORED_FILE, remove_if_exists},
};

const ARCHIVE: &str = "archive";
const UNPACKED: &str = "unpacked";
const REPLACED_IMAGE: &str = "replaced";

/// Unpacking continues after its client has disconnected, and the client's next attempt must not delete its files.
static RESTORING: Mutex<()> = Mutex::new(());

impl LocalVolume {
    /// Appends to the archive, which must have `offset` bytes. Offset 0 discards an earlier attempt, and so does an
    /// error.
    ///
    /// # Errors
    /// Fails with [`ErrorKind::AlreadyExists`] if the volume has data.
    pub fn upload(&self, offset: u64, bytes: &[u8], budget: DiskBudget) -> io::Result<()> {
        let _exclusive = RESTORING.lock();
        if self.data().is_some() {
            return Err(io::Error::new(ErrorKind::AlreadyExists, "the volume has data"));
        }
        self.append(offset, bytes, budget)
    }

    /// Like [`Self::upload`], for a volume that may have data.
    pub fn upload_replacement(&self, offset: u64, bytes: &[u8], budget: DiskBudget) -> io::Result<()> {
        let _exclusive = RESTORING.lock();
        self.append(offset, bytes, budget)
    }

    fn append(&self, offset: u64, bytes: &[u8], budget: DiskBudget) -> io::Result<()> {
        if offset == 0 {
            self.create_id_dir()?;
            remove_if_exists(&self.staging())?;
            files::create_private_dir(&self.staging())?;
        }

        let appended = self.open_archive(offset).and_then(|mut archive| {
            archive.seek(SeekFrom::End(0))?;
            BudgetedFile::new(archive, budget, Writer::PodData).write_all(bytes)
        });
        appended.or_else(|error| remove_if_exists(&self.staging()).and(Err(error)))
    }

    /// Makes the uploaded archive, which must have `size` bytes, the volume's data.
    pub fn restore(&self, size: u64) -> io::Result<()> {
        let _exclusive = RESTORING.lock();
        let restored = self.unpack(size).and_then(|(root, target)| self.rename(&root, &target, RenameFlags::NOREPLACE));
        restored.and(remove_if_exists(&self.staging()))
    }

    /// Like [`Self::restore`], but atomically replaces the volume's data. `is_in_use` receives the canonical path of
    /// its directory.
    pub fn replace(&self, size: u64, is_in_use: impl FnOnce(&Path) -> io::Result<bool>) -> io::Result<()> {
        let _exclusive = RESTORING.lock();
        let replaced = self.unpack(size).and_then(|(root, target)| {
            // This comes last, because a Pod may have started during the upload.
            let dir = self.dir();
            if is_in_use(&fs::canonicalize(&self.id_dir)?.join(dir.file_name().unwrap_or_default()))? {
                return Err(io::Error::new(ErrorKind::ResourceBusy, "a Pod uses the volume; stop it first"));
            }

            let flags = if target.try_exists()? { RenameFlags::EXCHANGE } else { RenameFlags::NOREPLACE };
            self.rename(&root, &target, flags)?;
            // An image takes precedence over a directory, so its removal commits. The next mount moves the files into a
            // new one.
            if target == dir && self.image().try_exists()? {
                self.rename(&self.image(), &self.staging().join(REPLACED_IMAGE), RenameFlags::NOREPLACE)?;
            }
            Ok(())
        });
        replaced.and(remove_if_exists(&self.staging()))
    }

    fn rename(&self, from: &Path, to: &Path, flags: RenameFlags) -> io::Result<()> {
        renameat_with(CWD, from, CWD, to, flags)?;
        File::open(&self.id_dir)?.sync_all()
    }

    /// Returns the unpacked directory or image, and the path that it must get.
    fn unpack(&self, size: u64) -> io::Result<(PathBuf, PathBuf)> {
        // Unpacking erases the archive, so a crash must not leave it for another attempt.
        let archive = self.open_archive(size)?;
        fs::remove_file(self.staging().join(ARCHIVE))?;
        let unpacked = self.staging().join(UNPACKED);
        fs::create_dir(&unpacked)?;
        volume_archive::unpack(archive, &unpacked)?;

        let root = unpacked.join(volume_archive::ROOT);
        let target = match root.symlink_metadata()? {
            metadata if metadata.is_dir() => self.dir(),
            metadata if metadata.is_file() => self.image(),
            _ => return Err(io::Error::other("the archive has neither a directory nor an image")),
        };
        Ok((root, target))
    }

    fn open_archive(&self, expected_size: u64) -> io::Result<File> {
        let path = self.staging().join(ARCHIVE);
        let archive = File::options().read(true).write(true).create(expected_size == 0).truncate(false).open(path)?;
        if archive.metadata()?.len() != expected_size {
            return Err(io::Error::other("another client is restoring the volume"));
        }
        Ok(archive)
    }

    /// The directory appears with its marker, or a waiting Pod could get an empty volume.
    fn create_id_dir(&self) -> io::Result<()> {
        if self.id_dir.exists() {
            return Ok(());
        }

        let new = self.id_dir.with_extension(STAGING_EXTENSION);
        files::create_private_dir(&new)?;
        files::write_private(&new.join(RESTORED_FILE), b"")?;
        fs::rename(new, &self.id_dir)
    }

    fn staging(&self) -> PathBuf {
        self.dir().with_extension(RESTORE_EXTENSION)
    }
}

#[cfg(test)]
mod tests {
    use component_base::OsEntropy;
    use volume_archive::Scratch;

    use super::*;
    use crate::LocalVolumes;

    const ID: &str = "22222222";

    #[tokio::test]
    async fn volume_is_usable_only_after_a_complete_restore() {
        let source = tempfile::tempdir().unwrap();
        fs::write(source.path().join("file"), "kept").unwrap();
        let root = tempfile::tempdir().unwrap();
        let budget = DiskBudget::default();
        let mut archive = Vec::new();
        volume_archive::pack(source.path(), &Scratch { dir: root.path().to_owned(), budget }, &mut archive);
        let volumes = LocalVolumes::open(root.path(), true, &OsEntropy).unwrap();
        let volume = volumes.get(ID, "pvc-1").unwrap();
        let mount = async |name| volumes.ensure_dir(&format!("/old/{ID}/{name}"), None).await;

        volume.upload(0, &archive[..512], budget).unwrap();
        assert!(volume.restore(archive.len() as u64).is_err());
        assert!(mount("pvc-1").await.is_err());

        volume.upload(0, &archive[..512], budget).unwrap();
        volume.upload(512, &archive[512..], budget).unwrap();
        volume.restore(archive.len() as u64).unwrap();
        assert_eq!(fs::read(mount("pvc-1").await.unwrap().join("file")).unwrap(), b"kept");
        assert_eq!(volume.upload(0, &archive, budget).unwrap_err().kind(), ErrorKind::AlreadyExists);

        assert!(mount("pvc-2").await.is_err(), "the other volumes of the lost disk stay missing");
        let restarted = LocalVolumes::open(root.path(), true, &OsEntropy).unwrap();
        assert_eq!(restarted.provisioning_dir(), volumes.provisioning_dir());
    }

    #[test]
    fn data_is_replaced_only_by_a_complete_archive_and_while_it_is_unused() {
        let source = tempfile::tempdir().unwrap();
        fs::write(source.path().join("saved"), "").unwrap();
        let root = tempfile::tempdir().unwrap();
        let budget = DiskBudget::default();
        let mut archive = Vec::new();
        volume_archive::pack(source.path(), &Scratch { dir: root.path().to_owned(), budget }, &mut archive);
        let volume = LocalVolumes::open(root.path(), true, &OsEntropy).unwrap().get(ID, "pvc-1").unwrap();
        let replace = |bytes: &[u8], is_in_use| {
            volume.upload_replacement(0, bytes, budget)?;
            volume.replace(archive.len() as u64, |_| Ok(is_in_use))
        };

        fs::create_dir_all(volume.dir()).unwrap();
        for current in [volume.dir().join("newer"), volume.image()] {
            fs::write(&current, "").unwrap();
            assert!(replace(&archive[..512], false).is_err());
            assert_eq!(replace(&archive, true).unwrap_err().kind(), ErrorKind::ResourceBusy);
            assert!(current.exists());

            replace(&archive, false).unwrap();
            assert!(volume.dir().join("saved").exists() && !current.exists() && !volume.staging().exists());
        }
    }
}
