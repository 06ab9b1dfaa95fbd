//! Writes an archive, and detects whether the volume changed meanwhile.
//!
//! The volume is walked a second time. If no entry has changed since it was first opened, the archive equals the volume at the
//! moment between the two walks.

use std::{
    collections::{HashMap, HashSet},
    ffi::OsStr,
    fs::File,
    hash::{DefaultHasher, Hash, Hasher},
    io::{self, Read, Write},
    os::unix::{ffi::OsStrExt, fs::MetadataExt},
    path::{Path, PathBuf},
};

use tar::{Builder, EntryType, Header};

use crate::{
    Outcome, Scratch, sqlite,
    walk::{Entry, wait_for_next_tick, walk},
};

/// Holes are archived as zeros, so without a limit one sparse file could stall every backup.
const HOLE_BYTES_MAX: u64 = 16 << 30;
const STAT_BLOCK_BYTES: u64 = 512;

/// Archives the directory or image at `volume`. This blocks.
pub fn pack(volume: &Path, scratch: &Scratch, out: impl Write) -> Outcome {
    let packer = Packer {
        builder: Builder::new(out),
        scratch,
        hard_links: HashMap::new(),
        databases: HashSet::new(),
        versions: DefaultHasher::new(),
        hole_bytes: 0,
    };
    packer.run(volume).unwrap_or_else(|error| Outcome::Failed(error.to_string()))
}

struct Packer<'a, W: Write> {
    builder: Builder<W>,
    scratch: &'a Scratch,
    /// The first path of each device and inode that has several.
    hard_links: HashMap<(u64, u64), PathBuf>,
    /// The SQLite databases that were copied between two transactions, and the files that belong to them.
    databases: HashSet<PathBuf>,
    /// Covers all other entries.
    versions: DefaultHasher,
    hole_bytes: u64,
}

impl<W: Write> Packer<'_, W> {
    fn run(mut self, volume: &Path) -> io::Result<Outcome> {
        walk(volume, |entry, parent| self.visit(entry, parent))?;

        let mut versions = DefaultHasher::new();
        walk(volume, |entry, _| {
            if !self.databases.contains(&entry.path) {
                hash_version(entry, &mut versions);
            }
            Ok(())
        })?;

        self.builder.into_inner()?.flush()?;
        Ok(if versions.finish() == self.versions.finish() { Outcome::Consistent } else { Outcome::Changed })
    }

    fn visit(&mut self, entry: &Entry, parent: Option<&Entry>) -> io::Result<()> {
        // A journal or WAL sorts after its database, with which it was copied.
        if self.databases.contains(&entry.path) {
            return Ok(());
        }

        if entry.metadata.is_file() {
            self.visit_file(entry, parent)?;
        } else if entry.metadata.is_dir() {
            self.builder.append_data(&mut header(entry, EntryType::Directory, 0), &entry.path, io::empty())?;
        } else if entry.metadata.is_symlink() {
            let target = rustix::fs::readlinkat(&entry.fd, "", Vec::new())?;
            let target = OsStr::from_bytes(target.as_bytes());
            self.builder.append_link(&mut header(entry, EntryType::Symlink, 0), &entry.path, target)?;
        }

        if !self.databases.contains(&entry.path) {
            hash_version(entry, &mut self.versions);
        }
        Ok(())
    }

    fn visit_file(&mut self, entry: &Entry, parent: Option<&Entry>) -> io::Result<()> {
        let metadata = &entry.metadata;
        if metadata.nlink() > 1 {
            let first = self.hard_links.entry((metadata.dev(), metadata.ino())).or_insert_with(|| entry.path.clone());
            if *first != entry.path {
                return self.builder.append_link(&mut header(entry, EntryType::Link, 0), &entry.path, first);
            }
        }

        wait_for_next_tick((metadata.ctime(), metadata.ctime_nsec()));
        let file = entry.open()?;
        let Some(parent) = parent else { return self.append_file(entry, file, metadata.len()) };
        self.hole_bytes += metadata.len().saturating_sub(metadata.blocks() * STAT_BLOCK_BYTES);
        if self.hole_bytes > HOLE_BYTES_MAX {
            return Err(io::Error::other(format!("the holes of sparse files exceed {} GiB", HOLE_BYTES_MAX >> 30)));
        }

        // Without a consistent copy, or the space for one, a database is a file like any other.
        if let Some(mode) = sqlite::journal_mode(&file)
            && let Ok(copy) = sqlite::copy(entry, parent, mode, self.scratch)
        {
            return self.append_database(entry, copy);
        }
        self.append_file(entry, file, metadata.len())
    }

    fn append_database(&mut self, entry: &Entry, copy: sqlite::DatabaseCopy) -> io::Result<()> {
        self.databases.insert(entry.path.clone());
        for suffix in sqlite::SUFFIXES {
            let mut path = entry.path.clone();
            path.as_mut_os_string().push(suffix);
            self.databases.insert(path);
        }

        self.append_copy(entry, copy.database)?;
        for (entry, copy) in copy.companions {
            match copy {
                Some(copy) => self.append_copy(&entry, copy)?,
                None => self.append_file(&entry, io::empty(), 0)?,
            }
        }
        Ok(())
    }

    fn append_copy(&mut self, entry: &Entry, copy: File) -> io::Result<()> {
        let size = copy.metadata()?.len();
        self.append_file(entry, copy, size)
    }

    /// Writes exactly `size` bytes, even if the file grows or shrinks.
    fn append_file(&mut self, entry: &Entry, file: impl Read, size: u64) -> io::Result<()> {
        let content = file.chain(io::repeat(0)).take(size);
        self.builder.append_data(&mut header(entry, EntryType::Regular, size), &entry.path, content)
    }
}

fn header(entry: &Entry, kind: EntryType, size: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_metadata(&entry.metadata);
    header.set_mtime(entry.metadata.mtime().try_into().unwrap_or(0));
    header.set_entry_type(kind);
    header.set_size(size);
    header
}

/// The times of a directory do not count, because each SQLite transaction changes them.
fn hash_version(Entry { path, metadata, .. }: &Entry, hasher: &mut DefaultHasher) {
    if metadata.is_dir() {
        (path, metadata.ino()).hash(hasher);
    } else if metadata.is_file() || metadata.is_symlink() {
        (path, metadata.ino(), metadata.len(), metadata.ctime(), metadata.ctime_nsec()).hash(hasher);
    }
}
