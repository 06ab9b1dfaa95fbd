//! The user's cache of adapters, toolchains, engines and build outputs. Each entry is a directory `GROUP/KIND/KEY`, whose
//! modification time is its last use.

use std::{
    env, fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use sha2::{Digest, Sha256};
use tempfile::TempDir;

use super::adapter::embedded::FILES;
use crate::Error;

pub const DIR_VARIABLE: &str = "CORACLE_CACHE_DIR";
const UNUSED_AGE_MAX: Duration = Duration::from_secs(30 * 24 * 60 * 60);

pub struct Cache {
    root: PathBuf,
}

impl Cache {
    /// Locates the cache, and deletes the entries that have expired.
    pub fn open() -> Result<Self, Error> {
        let given = env::var_os(DIR_VARIABLE).and_then(|dir| std::path::absolute(dir).ok());
        let cache = Self { root: given.or_else(images::user_cache_dir).ok_or(Error::NoCacheDirectory)?.join("builds") };
        cache.prune();
        Ok(cache)
    }

    /// Returns the directory with the files of `adapters`, which it extracts on first use.
    pub fn adapters(&self) -> Result<PathBuf, Error> {
        let parent = self.root.join("client/adapters");
        let dir = parent.join(key(FILES.iter().flat_map(|(path, content)| [path.as_bytes(), content])));
        let extract = || {
            let temp = temp_dir(&parent)?;
            for (path, content) in FILES {
                let path = temp.path().join(path);
                path.parent().map_or(Ok(()), fs::create_dir_all)?;
                fs::write(path, content)?;
            }
            publish(&temp, &dir)
        };

        if dir.is_dir() { touch(&dir) } else { extract() }.map_err(Error::file(&dir))?;
        Ok(dir)
    }

    /// Returns the directory for the outputs of one app's builds.
    pub fn project(&self, dir: &Path, name: &str) -> Result<PathBuf, Error> {
        let output = self.root.join("client/projects").join(key([dir.as_os_str().as_encoded_bytes(), name.as_bytes()]));
        fs::create_dir_all(&output).and_then(|()| touch(&output)).map_err(Error::file(&output))?;
        Ok(output)
    }

    /// Returns the directory for the record of the files that the builds in `dir` have written. It need not exist.
    pub fn outputs(&self, dir: &Path) -> PathBuf {
        self.root.join("client/outputs").join(key([dir.as_os_str().as_encoded_bytes()]))
    }

    /// Returns the directory that a language's builder fills.
    pub fn language(&self, name: &str) -> Result<PathBuf, Error> {
        let dir = self.root.join(name);
        fs::create_dir_all(&dir).map_err(Error::file(&dir))?;
        Ok(dir)
    }

    /// Returns an entry of the Linux target. If it is missing, `fill` gets an empty directory, which is then renamed.
    pub async fn entry(
        &self,
        kind: &str,
        inputs: &[&[u8]],
        fill: impl AsyncFnOnce(&Path) -> Result<(), Error>,
    ) -> Result<PathBuf, Error> {
        let parent = self.root.join("linux").join(kind);
        let dir = parent.join(key(inputs.iter().copied()));
        if dir.is_dir() {
            touch(&dir).map_err(Error::file(&dir))?;
            return Ok(dir);
        }

        let temp = temp_dir(&parent).map_err(Error::file(&parent))?;
        fill(temp.path()).await?;
        publish(&temp, &dir).map_err(Error::file(&dir))?;
        Ok(dir)
    }

    fn prune(&self) {
        let children = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
        for entry in children(self.root.clone()).flat_map(children).flat_map(children) {
            let age = fs::symlink_metadata(&entry).and_then(|metadata| metadata.modified()).map(|time| time.elapsed());
            if !age.is_ok_and(|age| age.is_ok_and(|age| age > UNUSED_AGE_MAX)) {
                continue;
            }

            // An interrupted deletion must not leave a partial entry under its key. A later build tries again.
            let expired = entry.with_extension("expired");
            let _ = fs::rename(&entry, &expired);
            let _ = fs::remove_dir_all(expired);
        }
    }
}

fn key<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> String {
    let hash = parts.into_iter().fold(Sha256::new(), |hash, part| hash.chain_update(part).chain_update([0]));
    hex::encode(&hash.finalize()[..8])
}

fn temp_dir(parent: &Path) -> io::Result<TempDir> {
    fs::create_dir_all(parent)?;
    tempfile::tempdir_in(parent)
}

/// Renames `temp` to `dir`, unless a concurrent build has been faster.
fn publish(temp: &TempDir, dir: &Path) -> io::Result<()> {
    fs::rename(temp.path(), dir).or_else(|error| if dir.is_dir() { Ok(()) } else { Err(error) })
}

/// Updates the modification time of a directory, also on Windows, where `File::open` rejects one.
fn touch(dir: &Path) -> io::Result<()> {
    tempfile::NamedTempFile::new_in(dir).map(drop)
}

#[cfg(test)]
mod tests {
    use std::{fs::File, time::UNIX_EPOCH};

    use super::*;

    #[test]
    fn only_unused_entries_are_pruned() {
        let root = tempfile::tempdir().unwrap();
        let cache = Cache { root: root.path().to_owned() };
        let [used, unused] = ["used", "unused"].map(|name| cache.project(Path::new("/shop"), name).unwrap());
        let adapters = cache.adapters().unwrap();
        for dir in [&used, &unused, &adapters] {
            File::open(dir).unwrap().set_modified(UNIX_EPOCH).unwrap();
        }

        cache.project(Path::new("/shop"), "used").unwrap();
        cache.adapters().unwrap();
        cache.prune();
        assert_eq!([used.exists(), unused.exists(), adapters.join("wit/world.wit").exists()], [true, false, true]);
    }
}
