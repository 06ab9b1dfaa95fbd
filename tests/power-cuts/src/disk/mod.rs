//! An in-memory file system that tracks which data and directory entries are durable.
//!
//! The model guarantees only what POSIX does, which is less than any real file system:
//! - File data is durable only after an fsync or fdatasync of that file. Closing the file has no effect.
//! - A create, unlink or rename is durable only after an fsync of the directory. Unlike on ext4, an fsync of the file
//!   is not enough. A directory's own entry belongs to its parent.
//! - Unsynced changes may still survive a power cut, as described by [`Loss`].
//!
//! A file's owner, mode and type are durable as soon as the file is.

mod crash;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    ffi::{OsStr, OsString},
    fs, io,
    path::Path,
    time::SystemTime,
};

use fuser::Errno;

pub use self::crash::Loss;

/// The inode number of the root directory.
pub const ROOT: u64 = 1;

/// The file system's current state and its durable state.
#[derive(Debug, Clone)]
pub struct Disk {
    inodes: BTreeMap<u64, Inode>,
    /// Unsynced directory operations, oldest first.
    dir_ops: Vec<DirOp>,
    next: u64,
    /// The sequence number of the latest change to any file or directory.
    clock: u64,
}

/// A file or directory with its metadata.
#[derive(Debug, Clone)]
pub struct Inode {
    /// The file type and contents.
    pub kind: Kind,
    /// The permission bits.
    pub mode: u16,
    /// The modification time (mtime).
    pub modified: SystemTime,
}

/// The type and contents of an inode.
#[derive(Debug, Clone)]
pub enum Kind {
    /// A regular file.
    File(File),
    /// A directory.
    Directory(Directory),
}

/// The contents of a regular file.
#[derive(Debug, Clone, Default)]
pub struct File {
    /// The contents that reads return, including unsynced writes.
    pub current: Vec<u8>,
    durable: Vec<u8>,
    /// The unsynced changes that turn `durable` into `current`.
    changes: Vec<Change>,
}

/// The entries of a directory.
#[derive(Debug, Clone, Default)]
pub struct Directory {
    /// The entries that lookups see, including unsynced ones.
    pub current: BTreeMap<OsString, u64>,
    durable: BTreeMap<OsString, u64>,
}

/// An unsynced change to a file, with its sequence number.
#[derive(Debug, Clone)]
struct Change {
    at: u64,
    op: FileOp,
}

#[derive(Debug, Clone)]
enum FileOp {
    Bytes { offset: usize, bytes: Vec<u8> },
    Length(usize),
}

/// An unsynced create, unlink or rename. It atomically removes and adds entries in one or two directories.
#[derive(Debug, Clone)]
struct DirOp {
    at: u64,
    removed: Vec<(u64, OsString)>,
    added: Option<(u64, OsString, u64)>,
}

impl FileOp {
    fn apply(&self, content: &mut Vec<u8>) {
        match self {
            Self::Bytes { offset, bytes } => {
                let end = offset + bytes.len();
                if content.len() < end {
                    content.resize(end, 0);
                }
                content[*offset..end].copy_from_slice(bytes);
            }
            Self::Length(length) => content.resize(*length, 0),
        }
    }
}

impl Default for Disk {
    #[expect(clippy::disallowed_methods, reason = "modification times do not affect a run")]
    fn default() -> Self {
        let root = Inode { kind: Kind::Directory(Directory::default()), mode: 0o700, modified: SystemTime::now() };
        Self { inodes: BTreeMap::from([(ROOT, root)]), dir_ops: Vec::new(), next: ROOT + 1, clock: 0 }
    }
}

impl Disk {
    /// The inode with this number.
    ///
    /// # Errors
    /// `ENOENT` if it does not exist.
    pub fn inode(&self, ino: u64) -> Result<&Inode, Errno> {
        self.inodes.get(&ino).ok_or(Errno::ENOENT)
    }

    fn dir(&self, ino: u64) -> Result<&Directory, Errno> {
        match &self.inode(ino)?.kind {
            Kind::Directory(dir) => Ok(dir),
            Kind::File(_) => Err(Errno::ENOTDIR),
        }
    }

    fn dir_mut(&mut self, ino: u64) -> Result<&mut Directory, Errno> {
        match &mut self.inodes.get_mut(&ino).ok_or(Errno::ENOENT)?.kind {
            Kind::Directory(dir) => Ok(dir),
            Kind::File(_) => Err(Errno::ENOTDIR),
        }
    }

    #[expect(clippy::disallowed_methods, reason = "modification times do not affect a run")]
    fn file_mut(&mut self, ino: u64) -> Result<&mut File, Errno> {
        let inode = self.inodes.get_mut(&ino).ok_or(Errno::ENOENT)?;
        inode.modified = SystemTime::now();
        match &mut inode.kind {
            Kind::File(file) => Ok(file),
            Kind::Directory(_) => Err(Errno::EISDIR),
        }
    }

    fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    /// The inode number of `name` in a directory.
    ///
    /// # Errors
    /// `ENOENT` or `ENOTDIR`.
    pub fn lookup(&self, dir: u64, name: &OsStr) -> Result<u64, Errno> {
        self.dir(dir)?.current.get(name).copied().ok_or(Errno::ENOENT)
    }

    /// The names and inode numbers in a directory.
    ///
    /// # Errors
    /// `ENOENT` or `ENOTDIR`.
    pub fn list(&self, dir: u64) -> Result<Vec<(OsString, u64)>, Errno> {
        Ok(self.dir(dir)?.current.iter().map(|(name, ino)| (name.clone(), *ino)).collect())
    }

    /// Reads up to `size` bytes; fewer at the end of the file.
    ///
    /// # Errors
    /// `ENOENT` or `EISDIR`.
    pub fn read(&self, ino: u64, offset: u64, size: u32) -> Result<&[u8], Errno> {
        let Kind::File(file) = &self.inode(ino)?.kind else { return Err(Errno::EISDIR) };
        let start = usize::try_from(offset).unwrap_or(usize::MAX).min(file.current.len());
        let end = start.saturating_add(size as usize).min(file.current.len());
        Ok(&file.current[start..end])
    }

    /// Creates a file or directory and returns its inode number.
    ///
    /// # Errors
    /// `EEXIST` if the name is taken; `ENOENT` or `ENOTDIR` for an invalid parent.
    #[expect(clippy::disallowed_methods, reason = "modification times do not affect a run")]
    pub fn create(&mut self, dir: u64, name: &OsStr, mode: u32, kind: Kind) -> Result<u64, Errno> {
        if self.dir(dir)?.current.contains_key(name) {
            return Err(Errno::EEXIST);
        }
        let ino = self.next;
        self.next += 1;
        let mode = u16::try_from(mode & 0o7777).expect("twelve bits");
        self.inodes.insert(ino, Inode { kind, mode, modified: SystemTime::now() });
        self.change_entries(Vec::new(), Some((dir, name.to_owned(), ino)))?;
        Ok(ino)
    }

    /// Unlinks a file, or removes a directory if `is_rmdir` is set.
    ///
    /// # Errors
    /// `ENOENT`, `ENOTDIR`, `EISDIR` or `ENOTEMPTY`, as for unlink(2) and rmdir(2).
    pub fn remove(&mut self, dir: u64, name: &OsStr, is_rmdir: bool) -> Result<(), Errno> {
        let ino = self.lookup(dir, name)?;
        match (&self.inode(ino)?.kind, is_rmdir) {
            (Kind::File(_), true) => return Err(Errno::ENOTDIR),
            (Kind::Directory(_), false) => return Err(Errno::EISDIR),
            (Kind::Directory(inner), true) if !inner.current.is_empty() => return Err(Errno::ENOTEMPTY),
            _ => {}
        }
        self.change_entries(vec![(dir, name.to_owned())], None)
    }

    /// Renames a file or directory, replacing any existing target.
    ///
    /// # Errors
    /// `ENOENT` if the source does not exist; `ENOTEMPTY` if the target is a non-empty directory.
    pub fn rename(&mut self, from: (u64, &OsStr), to: (u64, &OsStr)) -> Result<(), Errno> {
        let ino = self.lookup(from.0, from.1)?;
        if let Ok(replaced) = self.lookup(to.0, to.1)
            && let Kind::Directory(inner) = &self.inode(replaced)?.kind
            && !inner.current.is_empty()
        {
            return Err(Errno::ENOTEMPTY);
        }
        self.change_entries(vec![(from.0, from.1.to_owned())], Some((to.0, to.1.to_owned(), ino)))
    }

    fn change_entries(
        &mut self,
        removed: Vec<(u64, OsString)>,
        added: Option<(u64, OsString, u64)>,
    ) -> Result<(), Errno> {
        for (dir, name) in &removed {
            self.dir_mut(*dir)?.current.remove(name);
        }
        if let Some((dir, name, ino)) = &added {
            self.dir_mut(*dir)?.current.insert(name.clone(), *ino);
        }
        let at = self.tick();
        self.dir_ops.push(DirOp { at, removed, added });
        Ok(())
    }

    /// Writes `bytes` at `offset`, extending the file if necessary.
    ///
    /// # Errors
    /// `ENOENT`, `EISDIR` or `EFBIG`.
    pub fn write(&mut self, ino: u64, offset: u64, bytes: &[u8]) -> Result<(), Errno> {
        let offset = usize::try_from(offset).map_err(|_| Errno::EFBIG)?;
        self.change(ino, FileOp::Bytes { offset, bytes: bytes.to_vec() })
    }

    /// Truncates or extends a file to `length`.
    ///
    /// # Errors
    /// `ENOENT`, `EISDIR` or `EFBIG`.
    pub fn set_length(&mut self, ino: u64, length: u64) -> Result<(), Errno> {
        self.change(ino, FileOp::Length(usize::try_from(length).map_err(|_| Errno::EFBIG)?))
    }

    /// Extends a file to at least `length`, as fallocate(2) does.
    ///
    /// # Errors
    /// `ENOENT`, `EISDIR` or `EFBIG`.
    pub fn allocate(&mut self, ino: u64, length: u64) -> Result<(), Errno> {
        let Kind::File(file) = &self.inode(ino)?.kind else { return Err(Errno::EISDIR) };
        if file.current.len() as u64 >= length { Ok(()) } else { self.set_length(ino, length) }
    }

    fn change(&mut self, ino: u64, op: FileOp) -> Result<(), Errno> {
        let at = self.tick();
        let file = self.file_mut(ino)?;
        op.apply(&mut file.current);
        file.changes.push(Change { at, op });
        Ok(())
    }

    /// Sets the permission bits.
    ///
    /// # Errors
    /// `ENOENT` if the inode does not exist.
    pub fn set_mode(&mut self, ino: u64, mode: u32) -> Result<(), Errno> {
        let inode = self.inodes.get_mut(&ino).ok_or(Errno::ENOENT)?;
        inode.mode = u16::try_from(mode & 0o7777).expect("twelve bits");
        Ok(())
    }

    /// The sequence number of the latest change. An fsync that starts now covers the changes up to it.
    pub fn clock(&self) -> u64 {
        self.clock
    }

    /// Makes a file's data or a directory's entries durable, up to sequence number `upto`.
    ///
    /// # Errors
    /// `ENOENT` if the inode does not exist.
    pub fn sync(&mut self, ino: u64, upto: u64) -> Result<(), Errno> {
        match &mut self.inodes.get_mut(&ino).ok_or(Errno::ENOENT)?.kind {
            Kind::File(file) => {
                let later = file.changes.iter().position(|change| change.at > upto).unwrap_or(file.changes.len());
                for change in file.changes.drain(..later) {
                    change.op.apply(&mut file.durable);
                }
            }
            Kind::Directory(_) => {
                let (durable, rest) = std::mem::take(&mut self.dir_ops)
                    .into_iter()
                    .partition(|dir_op| dir_op.at <= upto && dir_op.touches(ino));
                self.dir_ops = rest;
                self.persist(durable);
            }
        }

        Ok(())
    }

    /// Applies directory operations to the durable state.
    fn persist(&mut self, dir_ops: Vec<DirOp>) {
        for DirOp { removed, added, .. } in dir_ops {
            for (dir, name) in removed {
                if let Ok(dir) = self.dir_mut(dir) {
                    dir.durable.remove(&name);
                }
            }
            if let Some((dir, name, ino)) = added
                && let Ok(dir) = self.dir_mut(dir)
            {
                dir.durable.insert(name, ino);
            }
        }
    }

    /// Copies the current contents to a real directory for debugging.
    ///
    /// # Errors
    /// Fails if `target` cannot be written.
    pub fn copy_to(&self, target: &Path) -> io::Result<()> {
        self.copy_dir(ROOT, target)
    }

    fn copy_dir(&self, ino: u64, target: &Path) -> io::Result<()> {
        fs::create_dir_all(target)?;
        for (name, ino) in self.list(ino).unwrap_or_default() {
            let target = target.join(name);
            match self.inodes.get(&ino).map(|inode| &inode.kind) {
                Some(Kind::File(file)) => fs::write(target, &file.current)?,
                Some(Kind::Directory(_)) => self.copy_dir(ino, &target)?,
                None => {}
            }
        }
        Ok(())
    }
}

impl DirOp {
    fn touches(&self, dir: u64) -> bool {
        self.dirs().any(|touched| touched == dir)
    }

    fn dirs(&self) -> impl Iterator<Item = u64> {
        self.removed.iter().map(|(dir, _)| *dir).chain(self.added.iter().map(|(dir, ..)| *dir))
    }
}
