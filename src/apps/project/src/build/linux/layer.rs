//! Writes the layers of a Linux image. A layer depends only on the paths and the content of its files, and is cached.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, BufWriter, Read, Write},
    path::{Path, PathBuf},
};

use flate2::{Compression, write::GzEncoder};
use oci::{Algorithm, Digest, Hasher};
use rollout::linux_pod::USER;
use serde::{Deserialize, Serialize};
use tar::{EntryType, Header};
use walkdir::WalkDir;

use super::APP_DIR;
use crate::{
    Error,
    build::{BuildError, cache::Cache},
};

const BLOB_FILE: &str = "layer.tar.gz";
const RECORD_FILE: &str = "layer.json";
/// The start of 1990. ZIP archives reject times before 1980.
const EARLIEST_TIME: u64 = 631_152_000;

/// A file of a layer.
pub enum Entry {
    /// A directory with this mode.
    Directory(u32),
    /// A file of this host.
    File(PathBuf),
    /// Like `File`, with a modification time that is a hash of its content. Web frameworks derive a static file's `ETag` from its
    /// time and size, so with a constant time, browsers would miss an edit that keeps the size.
    Source(PathBuf),
    Content(Vec<u8>),
    Symlink(String),
}

/// The files of one layer, by their paths without the leading slash.
#[derive(Default)]
pub struct Tree(BTreeMap<String, Entry>);

/// A compressed layer in the cache.
#[derive(Clone, Serialize, Deserialize)]
pub struct Layer {
    pub digest: Digest,
    /// The digest before compression.
    pub diff_id: Digest,
    pub size: u64,
    #[serde(skip)]
    pub path: PathBuf,
}

/// Computes the digest of the bytes that pass through it.
struct Hashed<W> {
    inner: W,
    hash: Hasher,
}

impl Entry {
    /// Returns a symlink with the target of one on this host.
    pub fn symlink(target: &Path) -> Self {
        Self::Symlink(target.to_string_lossy().replace('\\', "/"))
    }
}

impl Tree {
    /// Adds an entry and its parent directories. `path` is absolute.
    pub fn add(&mut self, path: &str, entry: Entry) {
        let path = path.trim_matches('/');
        for (end, _) in path.match_indices('/') {
            self.0.entry(path[..end].to_owned()).or_insert(Entry::Directory(0o755));
        }
        self.0.insert(path.to_owned(), entry);
    }

    /// Adds the content of the host's directory `dir` at `path`, without following symlinks. `select` gets the path and the host
    /// path of each file and directory, and returns whether to add it.
    pub fn add_dir(&mut self, path: &str, dir: &Path, select: &dyn Fn(&str, &Path) -> bool) -> Result<(), Error> {
        let target = |host: &Path| {
            let relative = host.strip_prefix(dir).unwrap_or(host).to_string_lossy();
            format!("{path}/{}", relative.replace(std::path::MAIN_SEPARATOR, "/"))
        };
        let walk = WalkDir::new(dir).min_depth(1).into_iter();
        for child in walk.filter_entry(|child| select(&target(child.path()), child.path())) {
            let child = child.map_err(|error| Error::file(dir)(error.into()))?;
            let host = child.path();
            if child.file_type().is_symlink() {
                self.add(&target(host), Entry::symlink(&fs::read_link(host).map_err(Error::file(host))?));
            } else if child.file_type().is_file() {
                self.add(&target(host), Entry::File(host.to_owned()));
            }
        }
        Ok(())
    }

    /// Turns each [`Entry::File`] into an [`Entry::Source`].
    pub fn into_sources(self) -> Self {
        let convert = |(path, entry)| match entry {
            Entry::File(host) => (path, Entry::Source(host)),
            other => (path, other),
        };
        Self(self.0.into_iter().map(convert).collect())
    }

    /// Lists the paths and host paths of the files.
    pub fn files(&self) -> impl Iterator<Item = (&str, &Path)> {
        self.0.iter().filter_map(|(path, entry)| match entry {
            Entry::File(host) | Entry::Source(host) => Some((path.as_str(), host.as_path())),
            _ => None,
        })
    }

    /// Returns the layer, which is compressed only if the cache has none with this content.
    pub async fn into_layer(self, cache: &Cache) -> Result<Layer, Error> {
        let diff_id = self.archive(io::sink())?.hash.finish();
        let fill = async |dir: &Path| {
            if self.write(dir).await? != diff_id {
                return Err(BuildError::Settings("a file changed during the build; try again".to_owned()).into());
            }
            Ok(())
        };
        Layer::read(&cache.entry("layers", &[diff_id.to_string().as_bytes()], fill).await?)
    }

    /// Writes the layer into `dir` for [`Layer::read`], and returns its diff ID.
    pub async fn write(self, dir: &Path) -> Result<Digest, Error> {
        let dir = dir.to_owned();
        // On a thread of its own, so that Ctrl-C is still handled.
        let task = tokio::task::spawn_blocking(move || self.compress(&dir));
        task.await.map_err(|error| Error::System { action: "write a layer", source: error.into() })?
    }

    fn compress(&self, dir: &Path) -> Result<Digest, Error> {
        let path = dir.join(BLOB_FILE);
        let file = File::create(&path).map_err(Error::file(&path))?;
        let archive = self.archive(GzEncoder::new(Hashed::new(BufWriter::new(file)), Compression::new(3)))?;
        let diff_id = archive.hash.finish();

        let finish = || {
            let blob = archive.inner.finish()?;
            let digest = blob.hash.finish();
            let file = blob.inner.into_inner()?;
            file.sync_all()?;

            let layer = Layer { digest, diff_id, size: file.metadata()?.len(), path: PathBuf::new() };
            fs::write(dir.join(RECORD_FILE), serde_json::to_vec(&layer)?)
        };
        finish().map_err(Error::file(&path))?;
        Ok(diff_id)
    }

    fn archive<W: Write>(&self, output: W) -> Result<Hashed<W>, Error> {
        let mut archive = tar::Builder::new(Hashed::new(output));
        for (path, entry) in &self.0 {
            let named = match entry {
                Entry::File(host) | Entry::Source(host) => host,
                _ => Path::new(path),
            };
            append(&mut archive, path, entry).map_err(Error::file(named))?;
        }
        archive.into_inner().map_err(|source| Error::System { action: "write a layer", source })
    }
}

impl Layer {
    /// Reads the record of the layer in `dir`.
    pub fn read(dir: &Path) -> Result<Self, Error> {
        let record = dir.join(RECORD_FILE);
        let layer = fs::read(&record).and_then(|text| Ok(serde_json::from_slice::<Self>(&text)?));
        Ok(Self { path: dir.join(BLOB_FILE), ..layer.map_err(Error::file(&record))? })
    }
}

fn append(archive: &mut tar::Builder<impl Write>, path: &str, entry: &Entry) -> io::Result<()> {
    // The app may write into its own directories, as it does on a developer's host.
    let is_own = [APP_DIR, super::HOME_DIR].iter().any(|dir| Path::new("/").join(path).starts_with(dir));
    let owner = if is_own { USER.into() } else { 0 };
    let mut header = Header::new_gnu();
    header.set_uid(owner);
    header.set_gid(owner);
    header.set_mode(0o644);
    header.set_mtime(0);
    header.set_size(0);

    match entry {
        Entry::Directory(mode) => {
            header.set_entry_type(EntryType::Directory);
            header.set_mode(*mode);
            archive.append_data(&mut header, path, io::empty())
        }
        Entry::Symlink(target) => {
            header.set_entry_type(EntryType::Symlink);
            header.set_mode(0o777);
            archive.append_link(&mut header, path, target)
        }
        Entry::Content(content) => {
            header.set_size(content.len() as u64);
            archive.append_data(&mut header, path, content.as_slice())
        }
        Entry::File(host) | Entry::Source(host) => {
            if let Entry::Source(_) = entry {
                header.set_mtime(time_of_content(host)?);
            }

            let mut file = File::open(host)?;
            let size = file.metadata()?.len();
            let mut start = Vec::new();
            (&mut file).take(4).read_to_end(&mut start)?;
            // Windows has no executable bit.
            if start.starts_with(b"#!") || start == b"\x7fELF" {
                header.set_mode(0o755);
            }
            header.set_size(size);
            archive.append_data(&mut header, path, start.as_slice().chain(file).take(size))
        }
    }
}

/// Returns a time in the 17 years after [`EARLIEST_TIME`].
fn time_of_content(path: &Path) -> io::Result<u64> {
    let digest = Algorithm::Sha256.digest_file(path)?;
    let hash = digest.as_bytes();
    Ok(EARLIEST_TIME + u64::from(u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]) >> 3))
}

impl<W> Hashed<W> {
    fn new(inner: W) -> Self {
        Self { inner, hash: Algorithm::Sha256.hasher() }
    }
}

impl<W: Write> Write for Hashed<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.inner.write(bytes)?;
        self.hash.update(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the archive of one source file.
    fn archive_of(content: &str) -> Vec<u8> {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("file"), content).unwrap();

        let mut tree = Tree::default();
        tree.add("/app/bin/run", Entry::Source(dir.path().join("file")));
        tree.add("/application", Entry::Symlink("/app".to_owned()));
        tree.archive(Vec::new()).unwrap().inner
    }

    fn headers(archive: &[u8]) -> Vec<Header> {
        tar::Archive::new(archive).entries().unwrap().map(|entry| entry.unwrap().header().clone()).collect()
    }

    #[test]
    fn layer_depends_only_on_content() {
        assert_eq!(archive_of("one"), archive_of("one"));
    }

    #[test]
    fn edit_that_keeps_the_size_changes_the_time() {
        let time = |content| headers(&archive_of(content))[2].mtime().unwrap();
        assert_ne!(time("one"), time("two"));
    }

    #[test]
    fn app_owns_its_directory_and_scripts_are_executable() {
        let describe = |header: &Header| {
            format!("{} {:o} {}", header.path().unwrap().display(), header.mode().unwrap(), header.uid().unwrap())
        };
        let entries = Vec::from_iter(headers(&archive_of("#!/bin/sh")).iter().map(describe));
        assert_eq!(entries, ["app 755 65534", "app/bin 755 65534", "app/bin/run 755 65534", "application 777 0"]);
    }
}
