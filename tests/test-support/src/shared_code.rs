//! Shares the machine code of guests between tests, which would otherwise each compile them.

use std::{
    fs, io,
    os::unix::fs::{DirBuilderExt, MetadataExt},
    path::{Path, PathBuf},
};

use sha2::{Digest, Sha256};
use tempfile::NamedTempFile;

/// The machine code of one guest, shared between an image store and all other tests of the same build.
///
/// The store verifies the code and compiles the guest if it is missing, so a failed copy only costs time.
pub struct SharedCode {
    /// The shared file and the store's file, for each engine key.
    files: Vec<(PathBuf, PathBuf)>,
}

impl SharedCode {
    /// Copies the code of `guest` into the image store at `store`, if a test has saved it. `compiler` is the executable
    /// that compiles guests. Call this before importing the guest.
    pub fn restore(compiler: &Path, guest: &Path, store: &Path) -> Self {
        let digest = hex::encode(Sha256::digest(fs::read(guest).expect("read guest")));
        let Ok(shared_dir) = shared_dir(compiler) else { return Self { files: Vec::new() } };

        let engines = fs::read_dir(store.join("compiled")).into_iter().flatten().flatten();
        let files = Vec::from_iter(engines.map(|engine| {
            (shared_dir.join(format!("{}-{digest}", engine.file_name().display())), engine.path().join(&digest))
        }));
        for (shared, stored) in &files {
            let _ = copy_with_modules(shared, stored);
        }
        Self { files }
    }

    /// Saves the store's code for other tests. Call this after importing the guest.
    pub fn save(self) {
        for (shared, stored) in &self.files {
            let _ = copy_with_modules(stored, shared);
        }
    }
}

/// Returns the directory for this build of `compiler`, and removes those of earlier builds.
fn shared_dir(compiler: &Path) -> io::Result<PathBuf> {
    let metadata = fs::metadata(compiler)?;
    let builds = compiler.with_extension("guest-code");
    let dir = builds.join(format!("{}.{}", metadata.mtime(), metadata.mtime_nsec()));
    fs::create_dir_all(&dir)?;

    for build in fs::read_dir(builds)?.flatten().filter(|build| build.path() != dir) {
        // Another test may be removing it too.
        let _ = fs::remove_dir_all(build.path());
    }
    Ok(dir)
}

/// The code of a split component is incomplete without its modules, so it is copied last.
fn copy_with_modules(from: &Path, to: &Path) -> io::Result<()> {
    // Another test may be saving it.
    fs::metadata(from)?;

    let modules = to.with_added_extension("modules");
    for module in fs::read_dir(from.with_added_extension("modules")).into_iter().flatten().flatten() {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&modules)?;
        copy_if_missing(&module.path(), &modules.join(module.file_name()))?;
    }
    copy_if_missing(from, to)
}

/// Copies a file atomically.
fn copy_if_missing(from: &Path, to: &Path) -> io::Result<()> {
    if to.exists() {
        return Ok(());
    }
    let mut source = fs::File::open(from)?;
    let mut copy = NamedTempFile::new_in(to.parent().expect("a file has a directory"))?;
    io::copy(&mut source, &mut copy)?;
    copy.persist(to)?;
    Ok(())
}
