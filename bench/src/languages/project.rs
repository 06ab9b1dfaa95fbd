//! Creates and builds the projects. Builds take minutes, so their binaries are cached by the digest of the sources.

use std::{
    env, fs, io,
    path::{Path, PathBuf},
};

use sha2::{Digest, Sha256};
use tempfile::TempDir;
use tokio::process::Command;

use super::{COMPILE_TIMEOUT, Language};
use crate::{Arguments, command, error::BenchError, report::progress};

/// Every project responds with this text. The second version differs only in it.
const GREETING: &str = "Hello from";
const CHANGED_GREETING: &str = "Hi from";
const GUESTBOOK_DIR: &str = "wasm-examples/testing/guestbook";
const GUESTBOOK_FILES: [&str; 4] = ["Cargo.toml", "spin.toml", "schema.sql", "src/lib.rs"];
/// `scripts/setup.sh` installs Go here if the host's is too old.
const GO_DIR: &str = ".tools/go/bin";

/// One version of a project, in a temporary directory.
pub struct Project {
    pub language: Language,
    /// A string that only this version's responses contain.
    pub greeting: &'static str,
    temp_dir: TempDir,
}

impl Project {
    /// Returns the original and the changed version, both built.
    pub async fn build_versions(arguments: &Arguments, language: Language) -> Result<[Self; 2], BenchError> {
        let original = Self::create(arguments, language, GREETING).await?;
        let changed = Self::create(arguments, language, CHANGED_GREETING).await?;

        // Both are built in one directory, so that the second build reuses the dependencies.
        let workspace = Self::create(arguments, language, GREETING).await?;
        for version in [&original, &changed] {
            let cached = version.cache_entry(arguments)?;
            if !cached.exists() {
                progress(&format!("languages: building {}", cached.display()));
                copy(&version.source(), &workspace.source())?;
                workspace.build(arguments).await?;
                copy(&workspace.binary(), &cached)?;
            }
            copy(&cached, &version.binary())?;
        }
        Ok([original, changed])
    }

    pub fn dir(&self) -> PathBuf {
        self.temp_dir.path().join("app")
    }

    pub fn source(&self) -> PathBuf {
        self.dir().join(self.language.source())
    }

    pub fn binary(&self) -> PathBuf {
        self.dir().join(self.language.binary())
    }

    /// The path for the output of `wasmtime compile`.
    pub fn precompiled(&self) -> PathBuf {
        self.temp_dir.path().join("app.cwasm")
    }

    /// Adds the arguments with which `coracle run` deploys the binary without building it.
    pub fn add_run_arguments(&self, run: &mut Command) {
        let manifest = self.dir().join("spin.toml");
        run.arg(if manifest.exists() { manifest } else { self.binary() }).arg("--no-build");

        let schema = self.dir().join("schema.sql");
        if schema.exists() {
            run.arg("--sqlite-schema").arg(schema);
        }
    }

    async fn create(arguments: &Arguments, language: Language, greeting: &'static str) -> Result<Self, BenchError> {
        let project = Self { language, greeting, temp_dir: arguments.temp_dir()? };
        if let Some(template) = language.template() {
            let mut new = Command::new(&arguments.coracle);
            command::output(new.args(["new", "--template", template]).arg(project.dir())).await?;
            // Its health check would apply only to the languages that are deployed from a Spin manifest.
            let _ = fs::remove_file(project.dir().join("coracle.toml"));
        } else {
            for file in GUESTBOOK_FILES {
                copy(&Path::new(GUESTBOOK_DIR).join(file), &project.dir().join(file))?;
            }
        }

        edit(&project.source(), &project.source(), &[(GREETING, greeting)])?;
        Ok(project)
    }

    /// Runs the same build as a user's `coracle run`.
    async fn build(&self, arguments: &Arguments) -> Result<(), BenchError> {
        let mut build = with_go(Command::new(&arguments.coracle))?;
        build.args(["run", "--dry-run"]).arg(self.dir()).env_remove("CARGO_TARGET_DIR");
        command::output_within(COMPILE_TIMEOUT, &mut build).await.map(drop)
    }

    /// The path of the cached binary. The project must not contain build output yet.
    fn cache_entry(&self, arguments: &Arguments) -> Result<PathBuf, BenchError> {
        let mut digest = Sha256::new();
        hash_dir(&self.dir(), &mut digest).map_err(BenchError::file(self.dir()))?;
        Ok(arguments.build_cache.join(format!("{}-{}.wasm", self.language, hex::encode(&digest.finalize()[..8]))))
    }
}

/// Puts the Go toolchain first in the `PATH` of `command`.
pub fn with_go(mut command: Command) -> Result<Command, BenchError> {
    let mut path = std::path::absolute(GO_DIR).map_err(BenchError::file(GO_DIR))?.into_os_string();
    path.push(":");
    path.push(env::var_os("PATH").unwrap_or_default());
    command.env("PATH", path);
    Ok(command)
}

/// Writes the text of `from` to `to`, with replacements. Fails if a string to replace is missing, as it may be after a template changes.
pub fn edit(from: &Path, to: &Path, replacements: &[(&str, &str)]) -> Result<(), BenchError> {
    let mut text = fs::read_to_string(from).map_err(BenchError::file(from))?;
    for (old, new) in replacements {
        if !text.contains(old) {
            return Err(BenchError::Other(format!("failed to find {old:?} in {}", from.display())));
        }
        text = text.replace(old, new);
    }
    fs::write(to, text).map_err(BenchError::file(to))
}

/// Replaces `to` atomically, so that an interrupted run leaves no truncated cache entry. Creates its directory.
fn copy(from: &Path, to: &Path) -> Result<(), BenchError> {
    let partial = to.with_extension(format!("{}.partial", std::process::id()));
    to.parent().map_or(Ok(()), fs::create_dir_all).map_err(BenchError::file(to))?;
    fs::copy(from, &partial).map_err(BenchError::file(from))?;
    fs::rename(partial, to).map_err(BenchError::file(to))
}

/// Hashes the names and contents of all files under `dir`, in sorted order.
fn hash_dir(dir: &Path, digest: &mut Sha256) -> io::Result<()> {
    let mut entries = fs::read_dir(dir)?.collect::<io::Result<Vec<_>>>()?;
    entries.sort_by_key(fs::DirEntry::file_name);
    for entry in entries {
        digest.update(Sha256::digest(entry.file_name().as_encoded_bytes()));
        if entry.file_type()?.is_dir() {
            hash_dir(&entry.path(), digest)?;
        } else {
            digest.update(Sha256::digest(fs::read(entry.path())?));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest_of(file: &str, content: &str) -> Vec<u8> {
        let dir = tempfile::tempdir().expect("a temporary directory");
        fs::create_dir(dir.path().join("src")).expect("the directory is created");
        fs::write(dir.path().join("src").join(file), content).expect("the file is written");

        let mut digest = Sha256::new();
        hash_dir(dir.path(), &mut digest).expect("the directory is readable");
        digest.finalize().to_vec()
    }

    #[test]
    fn cache_key_depends_on_names_and_contents_but_not_on_location() {
        assert_eq!(digest_of("lib.rs", "a"), digest_of("lib.rs", "a"));
        assert_ne!(digest_of("lib.rs", "a"), digest_of("lib.rs", "b"));
        assert_ne!(digest_of("lib.rs", "a"), digest_of("main.rs", "a"));
    }
}
