//! Extracts an untrusted member below the destination directory.

use std::{
    io::{self, Write},
    path::{Component, Path, PathBuf},
};

use rustix::io::Errno;
use tar::EntryType;

use super::reader::{Member, Reader};
use crate::fs::{Fs, PATH_BYTES_MAX};

/// Extracts into the working directory of `fs`. The outer error is the archive's, and ends the extraction.
pub(super) async fn extract(
    fs: &Fs,
    member: &Member,
    reader: &mut Reader,
    restore_mtime: bool,
) -> io::Result<io::Result<()>> {
    let path = match destination(fs, &member.path, true) {
        Ok(path) => path,
        Err(error) => return Ok(Err(error)),
    };

    Ok(match member.kind {
        EntryType::Regular | EntryType::Continuous => {
            let written = extract_file(fs, &path, member.mode, reader).await?;
            written.and_then(|()| if restore_mtime { fs.set_times(&path, Some(member.mtime)) } else { Ok(()) })
        }
        EntryType::Directory => ensure_dir(fs, &path, Some(member.mode | 0o700)),
        EntryType::Symlink => fs.symlink(&member.link, &path),
        EntryType::Link => destination(fs, &member.link, false).and_then(|target| fs.hard_link(&target, &path)),
        _ => Err(io::Error::other("devices, FIFOs and sparse files are not supported")),
    })
}

/// An existing file is replaced only once the new one is complete.
async fn extract_file(fs: &Fs, path: &Path, mode: u32, reader: &mut Reader) -> io::Result<io::Result<()>> {
    let mut staged = fs.stage(path, mode | 0o600);
    while let Ok(target) = &mut staged {
        let chunk = reader.read_data().await?;
        if chunk.is_empty() {
            break;
        }
        if let Err(error) = target.file.write_all(&chunk) {
            staged = Err(error);
        }
    }
    Ok(staged.and_then(|staged| staged.commit()))
}

/// Returns the path for a member's name, after checking that neither `..` nor a symlink leads it elsewhere.
fn destination(fs: &Fs, name: &Path, create_parents: bool) -> io::Result<PathBuf> {
    if name.as_os_str().len() > PATH_BYTES_MAX {
        return Err(Errno::NAMETOOLONG.into());
    }
    if name.components().any(|component| component == Component::ParentDir) {
        return Err(io::Error::other("member name contains '..'"));
    }

    let mut path = PathBuf::from(".");
    for component in name.components().filter(|component| matches!(component, Component::Normal(_))) {
        if path != Path::new(".") {
            ensure_dir(fs, &path, create_parents.then_some(0o777))?;
        }
        path.push(component);
    }
    Ok(path)
}

/// Checks that `path` is a directory and not a symlink. Given a `mode`, a missing directory is created.
fn ensure_dir(fs: &Fs, path: &Path, mode: Option<u32>) -> io::Result<()> {
    // The destination itself is the user's choice, and may be a symlink.
    let metadata = if path == Path::new(".") { fs.metadata(path) } else { fs.symlink_metadata(path) };
    match (metadata, mode) {
        (Ok(metadata), _) if metadata.is_dir() => Ok(()),
        (Ok(metadata), _) if metadata.is_symlink() => Err(io::Error::other("refusing to extract through a symlink")),
        (Ok(_), _) => Err(Errno::NOTDIR.into()),
        (Err(error), Some(mode)) if error.kind() == io::ErrorKind::NotFound => fs.create_dir(path, mode),
        (Err(error), _) => Err(error),
    }
}
