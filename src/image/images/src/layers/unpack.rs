//! Unpacks a layer's tar entries into a directory.
//!
//! Everything that depends on lower layers is deferred to [`super::finalize`], so layers can be unpacked in parallel.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs::{self, File},
    io::{self, BufReader, Read, Seek, SeekFrom, Write},
    os::{
        fd::OwnedFd,
        unix::{ffi::OsStrExt, fs::PermissionsExt},
    },
    path::{Path, PathBuf},
};

use fs_utils::DiskUsage;
use rustix::{
    fs::{AtFlags, FileType, Mode, OFlags, Timespec},
    io::Errno,
};

use super::{
    LayerError,
    metadata::{apply_metadata, owner, times},
    stream::{LayerDigests, Stream},
    tree::{NodeType, OpenDir, Tree, node_type},
};
use crate::{
    blobs::Scratch,
    files::LAYER_BYTES_MAX,
    tar_reader::{
        entries::{Entries, Entry, Kind},
        malformed,
        path::sanitize_path,
    },
};

/// The largest known layers have a million files.
const ENTRIES_MAX: u64 = 4_000_000;
const BUFFER_BYTES: usize = 128 << 10;
const WHITEOUT: &[u8] = b".wh.";
/// With the whiteout prefix, the name that marks its directory as opaque.
const OPAQUE: &[u8] = b".wh..opq";

/// An unpacked layer that has not been finalized yet.
#[derive(Debug)]
pub struct UnpackedLayer {
    /// The temporary directory with the layer's files.
    pub dir: Scratch,
    /// The layer's disk usage.
    pub usage: DiskUsage,
    pub(super) tree: Tree,
    /// The whiteouts created so far. Finalizing removes those that hide nothing.
    pub(super) whiteouts: Vec<PathBuf>,
    /// Directory mtimes, applied once no more entries are created.
    pub(super) modified: BTreeMap<PathBuf, Timespec>,
}

/// Unpacks a layer into the empty directory `dir`, blocking on `source`. On failure the directory is removed.
///
/// # Errors
/// Fails if the layer is malformed or does not match `expected`, or on an I/O error.
pub fn unpack(source: impl Read, expected: LayerDigests, dir: Scratch) -> Result<UnpackedLayer, LayerError> {
    // The root is always world-searchable, whatever mode the image gives it.
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).map_err(LayerError::at(dir.path()))?;
    let tree = Tree::open(dir.path()).map_err(LayerError::at(dir.path()))?;
    let stream = BufReader::with_capacity(BUFFER_BYTES, Stream::open(source, expected)?);
    let mut entries = Entries::new(stream);
    let unpacked =
        UnpackedLayer { dir, usage: DiskUsage::default(), tree, whiteouts: Vec::new(), modified: BTreeMap::new() };
    let mut unpacker = Unpacker { unpacked, buffer: vec![0; BUFFER_BYTES] };
    let result = unpacker.unpack_all(&mut entries);

    let mut stream = entries.into_source().into_inner();
    let result = result.and_then(|()| stream.finish());
    if matches!(result, Err(LayerError::Invalid(_))) {
        // An altered blob usually fails to parse before its end. That is a fault of the registry, and not of the image.
        stream.verify_blob()?;
    }
    result.map(|()| unpacker.unpacked)
}

struct Unpacker {
    unpacked: UnpackedLayer,
    buffer: Vec<u8>,
}

impl Unpacker {
    fn unpack_all(&mut self, entries: &mut Entries<impl Read>) -> Result<(), LayerError> {
        while let Some(entry) = entries.next_entry()? {
            self.unpack_entry(&entry, entries)?;
        }
        Ok(())
    }

    fn unpack_entry(&mut self, entry: &Entry, content: &mut impl Read) -> Result<(), LayerError> {
        let path = sanitize_path(&entry.path)?;
        // Entries for the root directory are ignored.
        let Some(name) = path.file_name() else { return Ok(()) };
        let usage = &mut self.unpacked.usage;
        usage.inodes += 1;
        if usage.inodes > ENTRIES_MAX {
            return Err(LayerError::Invalid(format!("it has more than {ENTRIES_MAX} files")));
        }

        self.unpacked.dir.check_space(0).map_err(LayerError::at(&path))?;
        let parent = path.parent().unwrap_or(Path::new(""));
        let parent_dir = self.unpacked.tree.create_dir_all(parent).map_err(LayerError::at(&path))?;
        let result = match name.as_bytes().strip_prefix(WHITEOUT) {
            Some(hidden) => self.apply_whiteout(&parent_dir, hidden),
            None => self.create_entry(&parent_dir, name, entry, content),
        };
        result.map_err(LayerError::at(&path))
    }

    /// Applies a `.wh.` entry. Whiteouts affect only lower layers, so their order within this layer does not matter.
    fn apply_whiteout(&mut self, parent_dir: &OpenDir, hidden: &[u8]) -> io::Result<()> {
        if hidden == OPAQUE {
            return self.unpacked.tree.make_opaque(&parent_dir.at);
        }
        if hidden.starts_with(WHITEOUT) {
            // Other `.wh..wh.` names are AUFS metadata.
            return Ok(());
        }
        if matches!(hidden, b"" | b"." | b"..") {
            return Err(malformed("whiteout has no name"));
        }
        self.create_whiteout(parent_dir, OsStr::from_bytes(hidden))
    }

    fn create_whiteout(&mut self, parent_dir: &OpenDir, name: &OsStr) -> io::Result<()> {
        match node_type(&parent_dir.fd, name)? {
            Some(NodeType::Directory) => self.unpacked.tree.make_opaque(&parent_dir.at.join(name)),
            Some(_) => Ok(()),
            None => {
                rustix::fs::mknodat(&parent_dir.fd, name, FileType::CharacterDevice, Mode::empty(), 0)?;
                self.unpacked.whiteouts.push(parent_dir.at.join(name));
                Ok(())
            }
        }
    }

    fn create_entry(
        &mut self,
        parent_dir: &OpenDir,
        name: &OsStr,
        entry: &Entry,
        content: &mut impl Read,
    ) -> io::Result<()> {
        match entry.kind {
            Kind::File => self.create_file(parent_dir, name, entry, content),
            Kind::Directory => self.create_dir(parent_dir, name, entry),
            Kind::HardLink => self.create_hard_link(parent_dir, name, entry),
            Kind::Symlink => {
                let target = OsStr::from_bytes(&entry.link);
                self.create_replacing(parent_dir, name, |fd, name| rustix::fs::symlinkat(target, fd, name))?;
                apply_node_metadata(parent_dir, name, entry)
            }
            // Overlayfs treats character device 0:0 as a whiteout.
            Kind::CharDevice if entry.device == (0, 0) => self.create_whiteout(parent_dir, name),
            Kind::CharDevice | Kind::BlockDevice | Kind::Fifo => {
                let kind = match entry.kind {
                    Kind::CharDevice => FileType::CharacterDevice,
                    Kind::BlockDevice => FileType::BlockDevice,
                    _fifo => FileType::Fifo,
                };
                let device = match kind {
                    FileType::Fifo => 0,
                    _device => rustix::fs::makedev(entry.device.0, entry.device.1),
                };
                self.create_replacing(parent_dir, name, |fd, name| {
                    rustix::fs::mknodat(fd, name, kind, Mode::empty(), device)
                })?;
                apply_node_metadata(parent_dir, name, entry)?;

                // After chown, which clears mode bits. The node was just created, so it cannot be a symlink.
                Ok(rustix::fs::chmodat(&parent_dir.fd, name, Mode::from_raw_mode(entry.mode), AtFlags::empty())?)
            }
        }
    }

    /// Runs `create`, first removing anything that an earlier entry of this layer created under the same name.
    fn create_replacing<T>(
        &self,
        parent_dir: &OpenDir,
        name: &OsStr,
        create: impl Fn(&OwnedFd, &OsStr) -> Result<T, Errno>,
    ) -> io::Result<T> {
        match create(&parent_dir.fd, name) {
            Err(Errno::EXIST) => {
                self.unpacked.tree.clear(parent_dir, name)?;
                Ok(create(&parent_dir.fd, name)?)
            }
            result => Ok(result?),
        }
    }

    fn create_dir(&mut self, parent_dir: &OpenDir, name: &OsStr, entry: &Entry) -> io::Result<()> {
        let at = parent_dir.at.join(name);
        let tree = &mut self.unpacked.tree;
        match node_type(&parent_dir.fd, name)? {
            Some(NodeType::Directory) => {}
            None | Some(NodeType::Whiteout) => tree.create_dir(parent_dir, name)?,
            Some(_) => {
                tree.clear(parent_dir, name)?;
                tree.create_dir(parent_dir, name)?;
            }
        }

        tree.implied.remove(&at);
        apply_metadata(tree.read(&at)?, entry)?;
        self.unpacked.modified.insert(at, entry.modified);
        Ok(())
    }

    fn create_hard_link(&mut self, parent_dir: &OpenDir, name: &OsStr, entry: &Entry) -> io::Result<()> {
        let link_target = || String::from_utf8_lossy(&entry.link).into_owned();
        let missing = || malformed(format!("hard link target {:?} is not a file in this layer", link_target()));
        let path = sanitize_path(&entry.link)?;
        let target = path.file_name().ok_or_else(missing)?;
        let from = self.unpacked.tree.find(path.parent().unwrap_or(Path::new("")))?.ok_or_else(missing)?;
        if from.at == parent_dir.at && target == name {
            return Err(malformed(format!("{:?} is a hard link to itself", link_target())));
        }
        if matches!(node_type(&from.fd, target)?, None | Some(NodeType::Directory | NodeType::Whiteout)) {
            return Err(missing());
        }

        // Owner, mode and times come from the target's own entry.
        self.create_replacing(parent_dir, name, |fd, name| {
            rustix::fs::linkat(&from.fd, target, fd, name, AtFlags::empty())
        })
    }

    fn create_file(
        &mut self,
        parent_dir: &OpenDir,
        name: &OsStr,
        entry: &Entry,
        content: &mut impl Read,
    ) -> io::Result<()> {
        let new = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let mode = Mode::from_raw_mode(0o600);
        let file = self.create_replacing(parent_dir, name, |fd, name| rustix::fs::openat(fd, name, new, mode))?;
        let mut out = self.unpacked.dir.limit(File::from(file));
        let written = match &entry.extents {
            None => self.copy(content, &mut out, u64::MAX)?,
            Some(extents) => {
                let mut written = 0;
                for extent in extents {
                    out.file.seek(SeekFrom::Start(extent.offset))?;
                    written += self.copy(content, &mut out, extent.length)?;
                }
                if entry.size > LAYER_BYTES_MAX {
                    return Err(malformed(format!("sparse file is too large ({} bytes)", entry.size)));
                }
                out.file.set_len(entry.size)?;
                written
            }
        };
        self.unpacked.usage.bytes += written.next_multiple_of(4096);
        apply_metadata(&out.file, entry)?;
        Ok(rustix::fs::futimens(&out.file, &times(entry.modified))?)
    }

    /// Copies at most `limit` bytes of the entry's remaining content.
    fn copy(&mut self, content: &mut impl Read, file: &mut impl Write, limit: u64) -> io::Result<u64> {
        let mut copied = 0;
        while copied < limit {
            let length = usize::try_from(limit - copied).unwrap_or(usize::MAX).min(self.buffer.len());
            match content.read(&mut self.buffer[..length]) {
                Ok(0) => break,
                Ok(count) => {
                    file.write_all(&self.buffer[..count])?;
                    copied += count as u64;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }

        Ok(copied)
    }
}

/// Sets the owner and times by path, for symlinks, devices and FIFOs, which cannot be opened without side effects.
fn apply_node_metadata(parent_dir: &OpenDir, name: &OsStr, entry: &Entry) -> io::Result<()> {
    let (uid, gid) = owner(entry)?;
    rustix::fs::chownat(&parent_dir.fd, name, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW)?;
    rustix::fs::utimensat(&parent_dir.fd, name, &times(entry.modified), AtFlags::SYMLINK_NOFOLLOW)?;
    Ok(())
}

#[cfg(test)]
mod tests;
