//! Helpers for the files that images are made from, and the limits on their size.

use std::{
    fs::{self, File},
    io::{self, BufReader, Read},
    panic::resume_unwind,
    path::{Component, Path, PathBuf},
    thread,
};

use flate2::bufread::MultiGzDecoder;
use walkdir::WalkDir;

/// Maximum size of a Wasm binary.
pub const PROGRAM_BYTES_MAX: u64 = 512 << 20;
/// The largest known layers are models of some 50 GB.
pub const LAYER_BYTES_MAX: u64 = 128 << 30;
/// Maximum uncompressed size of one layer, and of the files of a Spin application.
pub const FILES_BYTES_MAX: u64 = 2 << 30;
/// Maximum number of entries in one layer, and of files in a Spin application.
pub const FILES_COUNT_MAX: usize = 200_000;
/// Concurrent fsyncs share journal commits and cache flushes.
const SYNC_THREADS: usize = 16;

/// Opens a file and decompresses it if its magic number is that of gzip or zstd.
pub fn open_maybe_compressed(path: &Path) -> io::Result<Box<dyn Read>> {
    let mut magic = [0; 4];
    let length = File::open(path)?.read(&mut magic)?;
    let file = BufReader::with_capacity(128 * 1024, File::open(path)?);
    Ok(match &magic[..length] {
        [0x1f, 0x8b, ..] => Box::new(MultiGzDecoder::new(file)),
        [0x28, 0xb5, 0x2f, 0xfd] => Box::new(zstd::Decoder::with_buffer(file)?),
        _plain => Box::new(file),
    })
}

/// Reads a regular file of at most `limit` bytes.
pub fn read_bounded(path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    let too_large = || io::Error::new(io::ErrorKind::FileTooLarge, format!("the file is larger than {limit} bytes"));
    let metadata = fs::metadata(path)?;
    // Opening a FIFO would block.
    if !metadata.is_file() {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file"));
    }
    if metadata.len() > limit {
        return Err(too_large());
    }

    let mut content = Vec::new();
    File::open(path)?.take(limit + 1).read_to_end(&mut content)?;
    if content.len() as u64 > limit { Err(too_large()) } else { Ok(content) }
}

/// Fsyncs the files and directories below `root`. Unlike `syncfs`, this does not wait for other writers on the disk.
pub fn sync_tree(root: &Path) -> io::Result<()> {
    let mut paths = Vec::new();
    for entry in WalkDir::new(root) {
        let entry = entry?;
        if entry.file_type().is_dir() || entry.file_type().is_file() {
            paths.push(entry.into_path());
        }
    }

    thread::scope(|scope| {
        let chunks = paths.chunks(paths.len().div_ceil(SYNC_THREADS));
        let spawned = chunks.map(|chunk| thread::Builder::new().spawn_scoped(scope, || sync_all(chunk)));
        let threads = spawned.collect::<io::Result<Vec<_>>>()?;
        threads.into_iter().try_for_each(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic)))
    })
}

fn sync_all(paths: &[PathBuf]) -> io::Result<()> {
    for path in paths {
        match File::open(path) {
            // Without root, a file whose mode denies reading cannot be opened here or by a guest.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
            file => file?.sync_all()?,
        }
    }
    Ok(())
}

/// Makes `path` relative to the root. Returns `None` if it contains `..`.
pub fn strip_root(path: &Path) -> Option<PathBuf> {
    let mut below = PathBuf::new();
    for component in path.components() {
        match component {
            Component::Normal(name) => below.push(name),
            Component::RootDir | Component::CurDir => {}
            Component::ParentDir | Component::Prefix(_) => return None,
        }
    }
    Some(below)
}
