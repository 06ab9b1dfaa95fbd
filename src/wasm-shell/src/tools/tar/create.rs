//! Writes an archive in the GNU format.

use std::{
    fs::{File, Metadata},
    io::{self, Read},
    os::unix::{
        ffi::OsStrExt,
        fs::{FileTypeExt, MetadataExt},
    },
    path::{Component, Path, PathBuf},
};

use tar::{EntryType, Header};

use super::{BLOCK_BYTES, padding, print_name};
use crate::{
    Output,
    fs::{Fs, Visit},
    process::Process,
    stdio::CHUNK_BYTES,
};

/// A file that is ready to be archived.
struct Source {
    headers: Vec<u8>,
    /// A regular file and its size.
    data: Option<(File, u64)>,
}

/// Archives `paths` recursively. Unreadable files are reported and left out.
pub(super) async fn create(
    process: &Process,
    fs: &Fs,
    paths: &[&str],
    archive: &Output,
    log: Option<&Output>,
) -> io::Result<()> {
    for root in paths {
        let mut walk = fs.walk(root);
        while let Some((path, visit)) = walk.next().await {
            let Some(Visit::Enter(metadata)) = process.check(&path, visit).await else { continue };
            // As in other implementations, this is not an error.
            if metadata.file_type().is_socket() {
                continue;
            }

            let name = member_name(&path, metadata.is_dir());
            let Some(source) = process.check(&path, open(fs, &path, &name, metadata)).await else { continue };
            if let Some(log) = log {
                print_name(log, &name).await?;
            }

            archive.send(source.headers).await?;
            if let Some((file, size)) = source.data {
                let result = append_data(archive, file, size).await?;
                process.check(&path, result).await;
            }
        }
    }
    archive.send([0; 2 * BLOCK_BYTES]).await
}

fn open(fs: &Fs, path: &Path, name: &Path, metadata: Metadata) -> io::Result<Source> {
    let (kind, link, metadata, file) = if metadata.is_dir() {
        (EntryType::Directory, PathBuf::new(), metadata, None)
    } else if metadata.is_symlink() {
        (EntryType::Symlink, fs.read_link(path)?, metadata, None)
    } else {
        let file = fs.open(path)?;
        (EntryType::Regular, PathBuf::new(), file.metadata()?, Some(file))
    };
    Ok(Source { headers: encode_headers(kind, name, &link, &metadata), data: file.map(|file| (file, metadata.len())) })
}

/// Writes exactly the `size` bytes that the header announced. The outer error is the archive's and the inner one the
/// file's, whose missing data is replaced by zeros.
async fn append_data(archive: &Output, mut file: File, size: u64) -> io::Result<io::Result<()>> {
    let (mut remaining, mut result) = (size, Ok(()));
    while remaining > 0 {
        let mut chunk = vec![0; usize::try_from(remaining).unwrap_or(usize::MAX).min(CHUNK_BYTES)];
        result = result.and_then(|()| file.read_exact(&mut chunk));
        remaining -= chunk.len() as u64;
        archive.send(chunk).await?;
    }

    if padding(size) > 0 {
        archive.send(&[0; BLOCK_BYTES][..padding(size)]).await?;
    }
    Ok(result.map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => io::Error::other("file shrank while it was read"),
        _ => error,
    }))
}

/// Drops the leading `/` and everything up to the last `..`, so that the member extracts below its destination.
fn member_name(path: &Path, is_dir: bool) -> PathBuf {
    let mut name = PathBuf::new();
    for component in path.components() {
        match component {
            Component::Normal(part) => name.push(part),
            _ => name.clear(),
        }
    }

    if name.as_os_str().is_empty() {
        name.push(".");
    }
    if is_dir { name.join("") } else { name }
}

fn encode_headers(kind: EntryType, name: &Path, link: &Path, metadata: &Metadata) -> Vec<u8> {
    let mut encoded = Vec::new();
    let mut header = Header::new_gnu();
    set_name(&mut header.as_old_mut().name, name, EntryType::GNULongName, &mut encoded);
    set_name(&mut header.as_old_mut().linkname, link, EntryType::GNULongLink, &mut encoded);

    header.set_entry_type(kind);
    header.set_size(if kind.is_file() { metadata.len() } else { 0 });
    header.set_mode(metadata.mode() & 0o7777);
    header.set_uid(metadata.uid().into());
    header.set_gid(metadata.gid().into());
    header.set_mtime(metadata.mtime().try_into().unwrap_or(0));
    header.set_cksum();
    encoded.extend(header.as_bytes());
    encoded
}

/// Fills a name field. A name that does not fit is also appended to `encoded` as an extension of type `kind`.
fn set_name(field: &mut [u8; 100], name: &Path, kind: EntryType, encoded: &mut Vec<u8>) {
    const EXTENSION_NAME: &[u8] = b"././@LongLink";

    let name = name.as_os_str().as_bytes();
    let length = name.len().min(field.len());
    field[..length].copy_from_slice(&name[..length]);
    if name.len() <= field.len() {
        return;
    }

    let size = name.len() as u64 + 1;
    let mut header = Header::new_gnu();
    header.as_old_mut().name[..EXTENSION_NAME.len()].copy_from_slice(EXTENSION_NAME);
    header.set_entry_type(kind);
    header.set_mode(0o644);
    header.set_size(size);
    header.set_cksum();
    encoded.extend([header.as_bytes(), name, &vec![0; 1 + padding(size)]].concat());
}
