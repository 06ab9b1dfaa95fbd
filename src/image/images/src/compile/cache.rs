//! A directory of machine code for one engine.
//!
//! ```text
//!   ROOT/KEY/HEX                 the code of the binary with this digest
//!   ROOT/KEY/HEX.modules/HEX     the code of each module that was split off it
//! ```

use std::{
    collections::HashMap,
    fs::{self, File},
    io,
    os::unix::fs::{DirBuilderExt, MetadataExt},
    path::{Path, PathBuf},
};

use component_base::blocking;
use fs_utils::repairs;
use oci::Digest;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::{
    CACHE_FORMAT, CompileError, Compiler, Target,
    code_file::{self, Metadata, module_path, modules_dir},
    job::Job,
};
use crate::blobs::{Blobs, Scratch};

/// The code for one [`Target`].
#[derive(Debug)]
pub(crate) struct CodeCache {
    pub target: Target,
    /// The engine key.
    pub key: String,
    pub dir: PathBuf,
    /// The files of each binary whose checksums are known to be right.
    verified: Mutex<HashMap<Digest, Vec<FileVersion>>>,
}

/// Differs after any change to a file.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct FileVersion {
    path: PathBuf,
    inode: u64,
    length: u64,
    changed_at: (i64, i64),
}

impl FileVersion {
    pub fn of(path: &Path) -> Option<Self> {
        let data = fs::symlink_metadata(path).ok()?;
        let changed_at = (data.ctime(), data.ctime_nsec());
        Some(Self { path: path.to_owned(), inode: data.ino(), length: data.len(), changed_at })
    }

    pub fn is_current(&self) -> bool {
        Self::of(&self.path).as_ref() == Some(self)
    }
}

/// A temporary directory for the files of one binary.
pub(super) struct Staging {
    pub dir: Scratch,
    /// The code file to create. Its directory of modules exists.
    pub code: PathBuf,
}

impl Staging {
    pub fn new(blobs: &Blobs) -> Result<Self, CompileError> {
        let dir = blobs.scratch();
        let code = dir.path().join("code");
        create_private_dirs(&modules_dir(&code))?;
        Ok(Self { dir, code })
    }
}

impl CodeCache {
    /// Returns the cache of `target` under `root`, without accessing the disk.
    pub fn new(root: &Path, compiler: &Compiler, target: Target) -> Result<Self, CompileError> {
        let key = compiler.backend.engine_key(&target, CACHE_FORMAT)?;
        Ok(Self { dir: root.join(&key), target, key, verified: Mutex::default() })
    }

    /// Returns the cache of the same target under another root.
    pub fn with_root(&self, root: &Path) -> Self {
        Self {
            dir: root.join(&self.key),
            target: self.target.clone(),
            key: self.key.clone(),
            verified: Mutex::default(),
        }
    }

    pub fn create_dir(&self) -> Result<(), CompileError> {
        create_private_dirs(&self.dir)
    }

    /// Returns the path of a binary's code, whether or not it exists.
    pub fn path(&self, binary: &Digest) -> PathBuf {
        self.dir.join(binary.hex())
    }

    /// Returns the hex digest of the binary that an entry of the directory belongs to.
    pub fn binary_of(name: &str) -> &str {
        name.split_once('.').map_or(name, |(hex, _)| hex)
    }

    /// Returns whether the code of `binary` may be run. Its files are read only the first time, and after one has
    /// changed.
    pub fn contains(&self, binary: &Digest) -> bool {
        let known = self.verified.lock().get(binary).cloned();
        if known.is_some_and(|files| files.iter().all(FileVersion::is_current)) {
            return true;
        }

        let Some((_, files)) = self.verify(&self.path(binary), binary) else { return false };
        self.verified.lock().insert(*binary, files);
        true
    }

    /// Opens the code of `binary` if it and its modules are intact. With `module`, opens only that module's code.
    pub(super) fn open(&self, binary: &Digest, module: Option<&Digest>) -> Option<File> {
        let path = self.path(binary);
        let (file, _) = match module {
            Some(module) => self.verify(&module_path(&path, module), module)?,
            None => self.verify(&path, binary)?,
        };
        Some(file)
    }

    /// Checks the code at `path` and that of its modules. Returns the open file, and the versions that all had before.
    fn verify(&self, path: &Path, binary: &Digest) -> Option<(File, Vec<FileVersion>)> {
        let mut files = vec![FileVersion::of(path)?];
        let (file, metadata) = self.open_file(path, binary)?;
        for module in metadata.modules() {
            let module_path = module_path(path, module);
            files.push(FileVersion::of(&module_path)?);
            self.open_file(&module_path, module)?;
        }
        Some((file, files))
    }

    /// Opens a file of code for this engine after verifying it.
    pub(super) fn open_file(&self, path: &Path, binary: &Digest) -> Option<(File, Metadata)> {
        blocking::in_place(|| code_file::open_verified(path, &self.key, binary))
    }

    /// Verifies the synced files of `binary` and moves them into the cache.
    pub(super) fn insert(&self, binary: &Digest, staging: &Staging) -> Result<(), CompileError> {
        let (_, files) = self.verify(&staging.code, binary).ok_or(CompileError::Mismatch)?;
        let has_modules = files.len() > 1;
        let path = self.path(binary);
        let sync = |dir: &Path| File::open(dir).and_then(|dir| dir.sync_all()).map_err(CompileError::io("sync", dir));

        if path.exists() && !self.contains(binary) {
            repairs::record(&path, "it is corrupt, or belongs to another binary, engine or user", "compiled it again");
        }

        let modules = modules_dir(&path);
        let _ = fs::remove_dir_all(&modules);
        if has_modules {
            fs::rename(modules_dir(&staging.code), &modules).map_err(CompileError::io("rename to", &modules))?;
            sync(&modules)?;
        }
        fs::rename(&staging.code, &path).map_err(CompileError::io("rename to", &path))?;
        sync(&self.dir)
    }

    /// Removes the files of `binary`, as far as possible.
    pub fn remove(&self, binary: &Digest) {
        self.verified.lock().remove(binary);
        remove_entry(&self.path(binary));
    }

    /// Waits until no other holder on this host, in any process, is compiling a large binary for this cache. Dropping
    /// the file releases the lock. A compiler uses all cores and many times its input in memory, and the next one may
    /// share its modules.
    pub async fn lock(&self) -> io::Result<File> {
        let dir = File::open(&self.dir)?;
        if dir.try_lock().is_ok() {
            return Ok(dir);
        }

        // A blocking task would delay the shutdown of the async runtime.
        let (locked, on_locked) = oneshot::channel();
        std::thread::Builder::new().name("compile-lock".to_owned()).spawn(move || {
            // If the caller is gone, this releases the lock.
            let _ = locked.send(dir.lock().map(|()| dir));
        })?;
        on_locked.await.map_err(io::Error::other)?
    }

    /// Compiles a stored blob into the cache. It reuses the modules in this cache and in `other`.
    pub async fn compile(
        &self,
        compiler: &Compiler,
        blobs: &Blobs,
        binary: &Digest,
        other: Option<&Self>,
    ) -> Result<(), CompileError> {
        let staging = Staging::new(blobs)?;
        let input = blobs.path(binary);
        let job = Job {
            compiler,
            input: &input,
            output: &staging.code,
            target: &self.target,
            engine_key: &self.key,
            caches: [self].into_iter().chain(other).map(|cache| cache.dir.clone()).collect(),
        };

        job.run().await?;
        self.insert(binary, &staging)
    }
}

/// Removes a code file and its modules, as far as possible.
pub(super) fn remove_entry(code: &Path) {
    let _ = fs::remove_file(code);
    let _ = fs::remove_dir_all(modules_dir(code));
}

fn create_private_dirs(path: &Path) -> Result<(), CompileError> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(CompileError::io("create", path))
}
