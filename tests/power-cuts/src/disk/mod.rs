//! A disk with a file system in memory that knows of everything what would outlive a power cut.
//!
//! The model is the strict one of POSIX, stricter than any file system in use:
//! - What was written to a file is durable after an fsync or fdatasync of that file, and not before; closing it means nothing.
//! - A name (made, removed, renamed) is durable after an fsync of its folder, and not before: not by an fsync of the file
//!   behind it, as with ext4. A folder's own name is its parent's.
//! - What is not durable may survive all the same, in the ways of [`Loss`].
//!
//! Owner, mode and kind of a file are durable as soon as the file is.

mod survival;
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

pub use self::survival::Loss;

/// The number of the topmost folder.
pub const ROOT: u64 = 1;

/// The whole file system.
#[derive(Debug, Clone)]
pub struct Disk {
    nodes: BTreeMap<u64, Node>,
    /// Changes of names that are not durable yet, in the order in which they were made.
    renamings: Vec<Renaming>,
    next: u64,
    /// Numbers all changes, of files and of names alike.
    clock: u64,
}

/// A file or a folder.
#[derive(Debug, Clone)]
pub struct Node {
    /// What it is.
    pub kind: Kind,
    /// Its permissions.
    pub mode: u16,
    /// When it was changed last.
    pub modified: SystemTime,
}

/// What a node holds: as programs see it, and as it is on the disk.
#[derive(Debug, Clone)]
pub enum Kind {
    /// A file.
    File(File),
    /// A folder.
    Folder(Folder),
}

/// A file's content.
#[derive(Debug, Clone, Default)]
pub struct File {
    /// What programs read.
    pub now: Vec<u8>,
    durable: Vec<u8>,
    /// What makes the one of the other.
    changes: Vec<Change>,
}

/// A folder's names.
#[derive(Debug, Clone, Default)]
pub struct Folder {
    /// What programs see.
    pub now: BTreeMap<OsString, u64>,
    durable: BTreeMap<OsString, u64>,
}

/// A change of a file that is not durable.
#[derive(Debug, Clone)]
struct Change {
    at: u64,
    what: Written,
}

#[derive(Debug, Clone)]
enum Written {
    Bytes { offset: usize, bytes: Vec<u8> },
    Length(usize),
}

/// A change of names in one or two folders that is not durable: some names go, one comes, at once.
#[derive(Debug, Clone)]
struct Renaming {
    at: u64,
    gone: Vec<(u64, OsString)>,
    come: Option<(u64, OsString, u64)>,
}

impl Written {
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
        let root = Node { kind: Kind::Folder(Folder::default()), mode: 0o700, modified: SystemTime::now() };
        Self { nodes: BTreeMap::from([(ROOT, root)]), renamings: Vec::new(), next: ROOT + 1, clock: 0 }
    }
}

impl Disk {
    /// A node by its number.
    ///
    /// # Errors
    /// When there is none.
    pub fn node(&self, number: u64) -> Result<&Node, Errno> {
        self.nodes.get(&number).ok_or(Errno::ENOENT)
    }

    fn folder(&self, number: u64) -> Result<&Folder, Errno> {
        match &self.node(number)?.kind {
            Kind::Folder(folder) => Ok(folder),
            Kind::File(_) => Err(Errno::ENOTDIR),
        }
    }

    fn folder_mut(&mut self, number: u64) -> Result<&mut Folder, Errno> {
        match &mut self.nodes.get_mut(&number).ok_or(Errno::ENOENT)?.kind {
            Kind::Folder(folder) => Ok(folder),
            Kind::File(_) => Err(Errno::ENOTDIR),
        }
    }

    #[expect(clippy::disallowed_methods, reason = "modification times do not affect a run")]
    fn file_mut(&mut self, number: u64) -> Result<&mut File, Errno> {
        let node = self.nodes.get_mut(&number).ok_or(Errno::ENOENT)?;
        node.modified = SystemTime::now();
        match &mut node.kind {
            Kind::File(file) => Ok(file),
            Kind::Folder(_) => Err(Errno::EISDIR),
        }
    }

    fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    /// The node called `name` in a folder.
    ///
    /// # Errors
    /// When there is none.
    pub fn lookup(&self, folder: u64, name: &OsStr) -> Result<u64, Errno> {
        self.folder(folder)?.now.get(name).copied().ok_or(Errno::ENOENT)
    }

    /// What is in a folder: names with numbers.
    ///
    /// # Errors
    /// When it is none.
    pub fn list(&self, folder: u64) -> Result<Vec<(OsString, u64)>, Errno> {
        Ok(self.folder(folder)?.now.iter().map(|(name, number)| (name.clone(), *number)).collect())
    }

    /// Some bytes of a file; fewer where it ends.
    ///
    /// # Errors
    /// When it is none.
    pub fn read(&self, number: u64, offset: u64, size: u32) -> Result<&[u8], Errno> {
        let Kind::File(file) = &self.node(number)?.kind else { return Err(Errno::EISDIR) };
        let start = usize::try_from(offset).unwrap_or(usize::MAX).min(file.now.len());
        let end = start.saturating_add(size as usize).min(file.now.len());
        Ok(&file.now[start..end])
    }

    /// Makes a file or a folder.
    ///
    /// # Errors
    /// When the name is taken, or its folder none.
    #[expect(clippy::disallowed_methods, reason = "modification times do not affect a run")]
    pub fn make(&mut self, folder: u64, name: &OsStr, mode: u32, kind: Kind) -> Result<u64, Errno> {
        if self.folder(folder)?.now.contains_key(name) {
            return Err(Errno::EEXIST);
        }
        let number = self.next;
        self.next += 1;
        let mode = u16::try_from(mode & 0o7777).expect("twelve bits");
        self.nodes.insert(number, Node { kind, mode, modified: SystemTime::now() });
        self.rename_now(Vec::new(), Some((folder, name.to_owned(), number)))?;
        Ok(number)
    }

    /// Removes a file, or a folder where `of_folder`.
    ///
    /// # Errors
    /// When it is not there, something else, or a folder that is not empty.
    pub fn remove(&mut self, folder: u64, name: &OsStr, of_folder: bool) -> Result<(), Errno> {
        let number = self.lookup(folder, name)?;
        match (&self.node(number)?.kind, of_folder) {
            (Kind::File(_), true) => return Err(Errno::ENOTDIR),
            (Kind::Folder(_), false) => return Err(Errno::EISDIR),
            (Kind::Folder(inner), true) if !inner.now.is_empty() => return Err(Errno::ENOTEMPTY),
            _ => {}
        }
        self.rename_now(vec![(folder, name.to_owned())], None)
    }

    /// Renames a file or folder; what had the new name is replaced.
    ///
    /// # Errors
    /// When there is none, or a folder that is not empty would be replaced.
    pub fn rename(&mut self, from: (u64, &OsStr), to: (u64, &OsStr)) -> Result<(), Errno> {
        let number = self.lookup(from.0, from.1)?;
        if let Ok(replaced) = self.lookup(to.0, to.1)
            && let Kind::Folder(inner) = &self.node(replaced)?.kind
            && !inner.now.is_empty()
        {
            return Err(Errno::ENOTEMPTY);
        }
        self.rename_now(vec![(from.0, from.1.to_owned())], Some((to.0, to.1.to_owned(), number)))
    }

    fn rename_now(&mut self, gone: Vec<(u64, OsString)>, come: Option<(u64, OsString, u64)>) -> Result<(), Errno> {
        for (folder, name) in &gone {
            self.folder_mut(*folder)?.now.remove(name);
        }
        if let Some((folder, name, number)) = &come {
            self.folder_mut(*folder)?.now.insert(name.clone(), *number);
        }
        let at = self.tick();
        self.renamings.push(Renaming { at, gone, come });
        Ok(())
    }

    /// Writes bytes, and makes the file longer where they go beyond its end.
    ///
    /// # Errors
    /// When it is none.
    pub fn write(&mut self, number: u64, offset: u64, bytes: &[u8]) -> Result<(), Errno> {
        let offset = usize::try_from(offset).map_err(|_| Errno::EFBIG)?;
        self.change(number, Written::Bytes { offset, bytes: bytes.to_vec() })
    }

    /// Makes a file longer or shorter.
    ///
    /// # Errors
    /// When it is none.
    pub fn set_length(&mut self, number: u64, length: u64) -> Result<(), Errno> {
        self.change(number, Written::Length(usize::try_from(length).map_err(|_| Errno::EFBIG)?))
    }

    /// Makes a file at least so long.
    ///
    /// # Errors
    /// When it is none.
    pub fn lengthen(&mut self, number: u64, length: u64) -> Result<(), Errno> {
        let Kind::File(file) = &self.node(number)?.kind else { return Err(Errno::EISDIR) };
        if file.now.len() as u64 >= length { Ok(()) } else { self.set_length(number, length) }
    }

    fn change(&mut self, number: u64, what: Written) -> Result<(), Errno> {
        let at = self.tick();
        let file = self.file_mut(number)?;
        what.apply(&mut file.now);
        file.changes.push(Change { at, what });
        Ok(())
    }

    /// Changes permissions.
    ///
    /// # Errors
    /// When there is no such node.
    pub fn set_mode(&mut self, number: u64, mode: u32) -> Result<(), Errno> {
        let node = self.nodes.get_mut(&number).ok_or(Errno::ENOENT)?;
        node.mode = u16::try_from(mode & 0o7777).expect("twelve bits");
        Ok(())
    }

    /// The number of the last change: what a sync that begins now makes durable.
    pub fn clock(&self) -> u64 {
        self.clock
    }

    /// Makes durable what was written to a file, or the names in a folder, up to change `upto`.
    ///
    /// # Errors
    /// When there is no such node.
    pub fn sync(&mut self, number: u64, upto: u64) -> Result<(), Errno> {
        match &mut self.nodes.get_mut(&number).ok_or(Errno::ENOENT)?.kind {
            Kind::File(file) => {
                let later = file.changes.iter().position(|change| change.at > upto).unwrap_or(file.changes.len());
                for change in file.changes.drain(..later) {
                    change.what.apply(&mut file.durable);
                }
            }
            Kind::Folder(_) => {
                let (durable, rest) = std::mem::take(&mut self.renamings)
                    .into_iter()
                    .partition(|renaming| renaming.at <= upto && renaming.touches(number));
                self.renamings = rest;
                self.keep(durable);
            }
        }
        Ok(())
    }

    /// Makes changes of names durable.
    fn keep(&mut self, renamings: Vec<Renaming>) {
        for Renaming { gone, come, .. } in renamings {
            for (folder, name) in gone {
                if let Ok(folder) = self.folder_mut(folder) {
                    folder.durable.remove(&name);
                }
            }
            if let Some((folder, name, number)) = come
                && let Ok(folder) = self.folder_mut(folder)
            {
                folder.durable.insert(name, number);
            }
        }
    }

    /// Copies everything into a real folder, for people to look at.
    ///
    /// # Errors
    /// When that cannot be written.
    pub fn copy_to(&self, target: &Path) -> io::Result<()> {
        self.copy_folder(ROOT, target)
    }

    fn copy_folder(&self, number: u64, target: &Path) -> io::Result<()> {
        fs::create_dir_all(target)?;
        for (name, number) in self.list(number).unwrap_or_default() {
            let target = target.join(name);
            match self.nodes.get(&number).map(|node| &node.kind) {
                Some(Kind::File(file)) => fs::write(target, &file.now)?,
                Some(Kind::Folder(_)) => self.copy_folder(number, &target)?,
                None => {}
            }
        }
        Ok(())
    }
}

impl Renaming {
    fn touches(&self, folder: u64) -> bool {
        self.folders().any(|touched| touched == folder)
    }

    fn folders(&self) -> impl Iterator<Item = u64> {
        self.gone.iter().map(|(folder, _)| *folder).chain(self.come.iter().map(|(folder, ..)| *folder))
    }
}
