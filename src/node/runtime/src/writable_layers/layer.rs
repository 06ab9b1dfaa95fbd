//! One writable layer: its data, and its preparation for a container.

use std::{
    fs::{self, Metadata},
    io::{self, Read},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use fs_utils::{
    confined_dir::{ConfinedDir, Symlinks, proc_fd_path},
    files::write_private,
    ignore_not_found,
    untrusted::remove_tree,
};
use images::{IdMapping, LinuxImage, Store};
use rustix::{fs::OFlags, io::Errno};
use serde::{Deserialize, Serialize};

use super::{
    Patterns,
    tree::{Copy, DEPTH_MAX, Dir, Entry, open_file},
};

/// The subdirectory of a layer with the container's files.
pub const FILES_DIR: &str = "files";
const WORK_DIR: &str = "work";
const IMAGE_FILE: &str = "image.json";
const IMAGE_FILE_BYTES_MAX: u64 = 1 << 20;
const PREFERRED_FILE: &str = "preferred";
/// Overlayfs sets this attribute on a file that it has copied up.
const ORIGIN_XATTR: &str = "trusted.overlay.origin";
const SQLITE_HEADER: &[u8; 16] = b"SQLite format 3\0";
const SQLITE_JOURNALS: [&str; 3] = ["-journal", "-shm", "-wal"];
/// The files that a summary names.
const PATHS_MAX: usize = 1000;

/// The directory of a writable layer, which need not exist.
#[derive(Debug, Clone)]
pub struct Layer {
    dir: PathBuf,
}

/// The inputs for finding the data in a layer.
#[derive(Clone, Copy)]
pub struct Classifier<'a> {
    pub patterns: &'a Patterns,
    /// Returns the unpacked layers of the Linux image with an ID, lowest first.
    pub image_layers: &'a dyn Fn(&str) -> Vec<PathBuf>,
}

/// The content of [`IMAGE_FILE`].
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ImageRecord {
    /// The ID of a Linux image.
    id: String,
    /// The mount paths. For a mounted file, a Linux container leaves an empty file in the layer, and a Wasm container a copy.
    mounts: Vec<PathBuf>,
    /// The mtime of the files that are copies of a Wasm image's, in Unix seconds.
    copied_at: Option<i64>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Class {
    Data,
    /// A temporary file or directory, or an unchanged file of the image.
    Replaceable,
}

impl Layer {
    pub fn new(dir: PathBuf) -> Self {
        Self { dir }
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Counts the data, and names the first files.
    pub fn summarize(&self, classifier: Classifier<'_>) -> io::Result<runtime_ipc::written_files::Layer> {
        let host_path = self.dir.join(FILES_DIR).to_string_lossy().into_owned();
        let mut summary = runtime_ipc::written_files::Layer { host_path, ..Default::default() };
        self.classify(classifier, |entry, class| {
            if class == Class::Data {
                summary.files += 1;
                summary.bytes = summary.bytes.saturating_add(entry.metadata.len());
                if summary.paths.len() < PATHS_MAX {
                    summary.paths.push(format!("/{}", entry.path.display()));
                }
            }
            Ok(())
        })?;
        summary.paths.sort();
        Ok(summary)
    }

    /// Deletes the temporary files and the unchanged files of the image. Returns whether the layer has data. No container may use it.
    pub fn prune(&self, classifier: Classifier<'_>) -> io::Result<bool> {
        let mut has_data = false;
        self.classify(classifier, |entry, class| {
            has_data |= class == Class::Data;
            if class == Class::Replaceable { remove_tree(&entry.host) } else { Ok(()) }
        })?;
        Ok(has_data)
    }

    /// Prunes a layer that no container uses, and deletes it unless it has data. Returns whether it remains.
    pub fn release(&self, classifier: Classifier<'_>) -> io::Result<bool> {
        let has_data = self.prune(classifier)?;
        if !has_data {
            self.remove()?;
        }
        Ok(has_data)
    }

    pub fn remove(&self) -> io::Result<()> {
        ignore_not_found(remove_tree(&self.dir))
    }

    /// Moves all of `other` into this layer, unless the two have different data at one path. Both must be pruned.
    ///
    /// A part of a layer is never moved, because a database is corrupt beside the journal of another. An interrupted call can be repeated.
    pub fn adopt(&self, other: &Self, classifier: Classifier<'_>) -> io::Result<()> {
        let files = Dir::create(&self.dir.join(FILES_DIR))?;
        let confined = ConfinedDir::open(&files.path(), Symlinks::Reject)?;
        let mut has_conflict = false;
        other.classify(classifier, |entry, class| {
            has_conflict |= class == Class::Data
                && match confined.open_at(&entry.path, OFlags::PATH | OFlags::NOFOLLOW) {
                    Ok(file) => !is_copy(&fs::metadata(proc_fd_path(&file))?, &entry.metadata),
                    Err(errno) => errno != Errno::NOENT,
                };
            Ok(())
        })?;
        if has_conflict {
            return Ok(());
        }

        Dir::open(&other.dir.join(FILES_DIR))?.move_to(&files, Path::new(""))?;
        files.sync_filesystem()?;
        other.remove()
    }

    /// Mounts a pruned layer above `image`, as the root file system of the container in `container_dir`.
    pub fn mount(
        &self,
        images: &Store,
        image: &LinuxImage,
        container_dir: &Path,
        mounts: &[&Path],
        owners: Option<IdMapping<'_>>,
    ) -> io::Result<PathBuf> {
        let mounts = mounts.iter().map(|path| path.to_path_buf()).collect();
        fs::create_dir_all(&self.dir)?;
        self.write_record(&ImageRecord { id: image.record.id.to_string(), mounts, copied_at: None })?;

        let [upper, work] = [FILES_DIR, WORK_DIR].map(|name| self.dir.join(name));
        ignore_not_found(remove_tree(&work))?;
        let opened = [Dir::create(&upper)?, Dir::create(&work)?];
        // An ID-mapped overlay is mounted in another mount namespace, in which these descriptors are invalid. It is never on a volume.
        let [upper, work] = if owners.is_some() { [upper, work] } else { opened.each_ref().map(Dir::path) };
        images.mount_durable_root(image, container_dir, [&upper, &work], owners).map_err(io::Error::other)
    }

    /// Completes a pruned layer to the root of a Wasm container. Its worker adds copies of the mounted files, `file_mounts`.
    pub fn populate(&self, image_files: Option<&Path>, file_mounts: &[PathBuf], now_seconds: i64) -> io::Result<Dir> {
        fs::create_dir_all(&self.dir)?;
        let root = Dir::create(&self.dir.join(FILES_DIR))?;

        // No write can give a file this time, also where times have a resolution of two seconds.
        let copied_at = (now_seconds - 2) & !1;
        if image_files.is_some() || !file_mounts.is_empty() {
            self.write_record(&ImageRecord {
                id: String::new(),
                mounts: file_mounts.to_vec(),
                copied_at: Some(copied_at),
            })?;
        }
        if let Some(image_files) = image_files {
            Dir::open(image_files)?.copy_to(&root, Path::new(""), Copy::Image(copied_at))?;
        }
        Ok(root)
    }

    pub fn is_preferred(&self) -> bool {
        self.dir.join(PREFERRED_FILE).exists()
    }

    pub fn set_preferred(&self, is_preferred: bool) -> io::Result<()> {
        let marker = self.dir.join(PREFERRED_FILE);
        if is_preferred { write_private(&marker, b"") } else { ignore_not_found(fs::remove_file(marker)) }
    }

    /// Calls `visit` for the data and for everything that is replaceable. Logs, other directories, whiteouts and sockets are neither.
    fn classify(
        &self,
        classifier: Classifier<'_>,
        mut visit: impl FnMut(&Entry, Class) -> io::Result<()>,
    ) -> io::Result<()> {
        let Some(files) = ignore_not_found(Dir::open(&self.dir.join(FILES_DIR)).map(Some))? else { return Ok(()) };
        let record = self.read_record();
        let image_layers = if record.id.is_empty() { Vec::new() } else { (classifier.image_layers)(&record.id) };

        files.walk(Path::new(""), &mut |entry| {
            let Entry { path, metadata, .. } = entry;
            let is_file = metadata.is_file() || metadata.is_symlink();
            // The content of such a directory is unknown.
            let is_too_deep = metadata.is_dir() && path.components().count() >= DEPTH_MAX;

            if classifier.patterns.is_temporary(path, metadata.is_dir())
                || (classifier.patterns.is_scratch(path, metadata.is_dir()) && !has_database(entry)?)
                || (is_file && record.is_unchanged(entry, &image_layers))
            {
                visit(entry, Class::Replaceable)?;
                return Ok(false);
            }
            if is_too_deep || (is_file && !classifier.patterns.is_incidental(path)) {
                visit(entry, Class::Data)?;
            }
            Ok(!is_too_deep)
        })
    }

    /// Without a valid record, every file counts as data.
    fn read_record(&self) -> ImageRecord {
        let file = open_file(&self.dir.join(IMAGE_FILE)).ok();
        let reader = file.map(|file| io::BufReader::new(file.take(IMAGE_FILE_BYTES_MAX)));
        reader.and_then(|reader| serde_json::from_reader(reader).ok()).unwrap_or_default()
    }

    fn write_record(&self, record: &ImageRecord) -> io::Result<()> {
        write_private(&self.dir.join(IMAGE_FILE), &serde_json::to_vec(record)?)
    }
}

impl ImageRecord {
    /// Whether the container has not written to a file. Overlayfs already copies a file up when it is opened for writing.
    fn is_unchanged(&self, entry: &Entry, image_layers: &[PathBuf]) -> bool {
        let Entry { host, path, metadata } = entry;
        let is_wasm_copy = self.copied_at == Some(metadata.mtime()) && metadata.mtime_nsec() == 0;
        let is_mount_point =
            (metadata.len() == 0 || self.copied_at.is_some()) && self.mounts.contains(&Path::new("/").join(path));
        let is_copied_up = || {
            let original = || image_layers.iter().rev().find_map(|layer| layer.join(path).symlink_metadata().ok());
            rustix::fs::lgetxattr(host, ORIGIN_XATTR, &mut [0; 0]).is_ok()
                && original().is_some_and(|original| is_copy(&original, metadata))
        };
        is_wasm_copy || is_mount_point || is_copied_up()
    }
}

/// Whether an entry is a SQLite database or one of its journals, or may be a directory with a database.
fn has_database(entry: &Entry) -> io::Result<bool> {
    if !entry.metadata.is_dir() {
        let host = entry.host.to_string_lossy();
        let database = SQLITE_JOURNALS.iter().find_map(|suffix| host.strip_suffix(suffix));
        return Ok(is_database(&entry.host) || database.is_some_and(|path| is_database(Path::new(path))));
    }

    let mut is_found = entry.path.components().count() >= DEPTH_MAX;
    if !is_found {
        Dir::open(&entry.host)?.walk(&entry.path, &mut |child| {
            is_found |= child.path.components().count() >= DEPTH_MAX || is_database(&child.host);
            Ok(!is_found)
        })?;
    }
    Ok(is_found)
}

fn is_database(host: &Path) -> bool {
    let mut header = [0; SQLITE_HEADER.len()];
    open_file(host).and_then(|mut file| file.read_exact(&mut header)).is_ok() && header == *SQLITE_HEADER
}

fn is_copy(one: &Metadata, other: &Metadata) -> bool {
    let key = |metadata: &Metadata| (metadata.file_type(), metadata.len(), metadata.mtime(), metadata.mtime_nsec());
    key(one) == key(other)
}
