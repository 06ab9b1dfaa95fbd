//! Extracts the files of a Wasm image, from tar layers or one-file layers, into a directory. Each container's root is
//! copied from that directory.

use std::{
    ffi::OsStr,
    fs::{self, File},
    io::{self, BufReader, Read},
    os::unix::ffi::OsStrExt,
    path::Path,
};

use rustix::fs::{AtFlags, Mode, OFlags};

use crate::{
    ImageError,
    blobs::Scratch,
    files::{FILES_BYTES_MAX, FILES_COUNT_MAX, open_maybe_compressed},
    layers::{
        metadata::times,
        tree::{NodeType, Tree, node_type},
    },
    tar_reader::{
        entries::{Entries, Entry, Kind},
        path::sanitize_path,
    },
};

const NEW_FILE: OFlags = OFlags::WRONLY.union(OFlags::CREATE).union(OFlags::EXCL).union(OFlags::CLOEXEC);

/// Copies a layer that is a single file to `path` below `dir`.
pub fn copy_layer(layer: &Path, path: &str, dir: &Scratch) -> Result<(), ImageError> {
    let copy = || -> io::Result<()> {
        let path = sanitize_path(path.as_bytes())?;
        let name = path.file_name().ok_or(io::ErrorKind::InvalidFilename)?;
        dir.check_space(fs::metadata(layer)?.len())?;
        let mut tree = Tree::open(dir.path())?;
        let parent_dir = tree.create_dir_all(path.parent().unwrap_or(Path::new("")))?;
        tree.clear(&parent_dir, name)?;
        let mut file = File::from(rustix::fs::openat(&parent_dir.fd, name, NEW_FILE, Mode::from_raw_mode(0o644))?);
        io::copy(&mut File::open(layer)?, &mut file).map(drop)
    };
    copy().map_err(ImageError::io("extract", path))
}

/// Unpacks one layer on top of the earlier layers in `dir`. Only files, directories and links are extracted, because
/// WASI has no owners or devices.
pub fn unpack_layer(layer: &Path, dir: &Scratch) -> Result<(), ImageError> {
    let failed =
        |action: &'static str| move |source: io::Error| ImageError::Io { action, path: layer.to_owned(), source };
    let source = open_maybe_compressed(layer).map_err(failed("open layer"))?;
    let mut entries = Entries::new(BufReader::new(source.take(FILES_BYTES_MAX)));
    let mut tree = Tree::open(dir.path()).map_err(ImageError::io("open", dir.path()))?;
    let mut count = 0;
    while let Some(entry) = entries.next_entry().map_err(failed("read layer"))? {
        count += 1;
        if count > FILES_COUNT_MAX {
            return Err(ImageError::TooLarge { subject: "number of files".to_owned(), limit: FILES_COUNT_MAX as u64 });
        }
        dir.check_space(entry.size).map_err(failed("unpack layer"))?;
        unpack_entry(&entry, &mut entries, &mut tree).map_err(failed("unpack layer"))?;
    }

    Ok(())
}

fn unpack_entry(entry: &Entry, content: &mut impl Read, tree: &mut Tree) -> io::Result<()> {
    let path = sanitize_path(&entry.path)?;
    let Some(name) = path.file_name() else { return Ok(()) };
    let parent_dir = tree.create_dir_all(path.parent().unwrap_or(Path::new("")))?;
    if let Some(hidden) = name.as_bytes().strip_prefix(b".wh.") {
        return match hidden {
            b".wh..opq" => tree.clear_all(&parent_dir),
            b"" | b"." | b".." => Ok(()),
            hidden => tree.clear(&parent_dir, OsStr::from_bytes(hidden)),
        };
    }

    if entry.kind == Kind::Directory && node_type(&parent_dir.fd, name)? == Some(NodeType::Directory) {
        return Ok(());
    }

    let mode = Mode::from_raw_mode(entry.mode & 0o777);
    match entry.kind {
        Kind::File => {
            tree.clear(&parent_dir, name)?;
            let mut file = File::from(rustix::fs::openat(&parent_dir.fd, name, NEW_FILE, mode)?);
            io::copy(content, &mut file)?;
            rustix::fs::futimens(&file, &times(entry.modified))?;
        }
        Kind::Directory => {
            tree.clear(&parent_dir, name)?;
            tree.create_dir(&parent_dir, name)?;
        }
        Kind::Symlink => {
            tree.clear(&parent_dir, name)?;
            rustix::fs::symlinkat(OsStr::from_bytes(&entry.link), &parent_dir.fd, name)?;
        }
        Kind::HardLink => {
            let target = sanitize_path(&entry.link)?;
            let parent = tree.find(target.parent().unwrap_or(Path::new("")))?;
            if let Some((from, target)) = parent.zip(target.file_name())
                && (&from.at, target) != (&parent_dir.at, name)
            {
                tree.clear(&parent_dir, name)?;
                rustix::fs::linkat(&from.fd, target, &parent_dir.fd, name, AtFlags::empty())?;
            }
        }
        Kind::CharDevice | Kind::BlockDevice | Kind::Fifo => {}
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;
    use crate::files::strip_root;

    fn scratch_dir(dir: &Path) -> Scratch {
        crate::blobs::Blobs::open(dir).and_then(|blobs| blobs.scratch_dir()).expect("a directory")
    }

    fn layer(dir: &Path, name: &str, entries: &[(&str, &str)]) -> PathBuf {
        let path = dir.join(name);
        let mut builder = tar::Builder::new(File::create(&path).expect("a file"));
        for (path, content) in entries {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            header.set_mode(0o644);
            header.set_cksum();
            builder.append_data(&mut header, path, content.as_bytes()).expect("an entry");
        }
        builder.finish().expect("an archive");
        path
    }

    #[test]
    fn upper_layers_replace_and_white_out_files() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let scratch = scratch_dir(dir.path());
        let root = scratch.path();
        let first = layer(dir.path(), "1", &[("app.wasm", "old"), ("etc/a", "a"), ("etc/b", "b"), ("x/y", "y")]);
        let second = layer(dir.path(), "2", &[("app.wasm", "new"), ("etc/.wh.a", ""), ("x/.wh..wh..opq", "")]);
        unpack_layer(&first, &scratch).expect("unpacking succeeds");
        unpack_layer(&second, &scratch).expect("unpacking succeeds");
        assert_eq!(fs::read_to_string(root.join("app.wasm")).expect("a file"), "new");
        assert!(!root.join("etc/a").exists() && root.join("etc/b").exists() && !root.join("x/y").exists());
    }

    #[test]
    fn symlink_out_of_image_is_not_followed() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let root = scratch_dir(dir.path());
        let outside = dir.path().join("outside");
        fs::create_dir(&outside).expect("a directory");
        fs::write(outside.join("kept"), "kept").expect("write succeeds");
        std::os::unix::fs::symlink(&outside, root.path().join("link")).expect("a link");

        let bad = layer(dir.path(), "bad", &[("link/new", "new")]);
        let _ = unpack_layer(&bad, &root);
        let bad = layer(dir.path(), "worse", &[("link/.wh.kept", "")]);
        let _ = unpack_layer(&bad, &root);
        assert!(!outside.join("new").exists() && outside.join("kept").exists());
        assert_eq!(strip_root(Path::new("../x")), None);
    }
}
