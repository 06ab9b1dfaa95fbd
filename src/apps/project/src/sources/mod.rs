//! Waits for a project's source files to change.
//!
//! An event only triggers a scan, and the scan decides whether anything changed. So it does not matter how an editor
//! saves a file or whether the event queue overflowed, and a build that regenerates a file does not trigger itself.

#[cfg_attr(target_os = "linux", path = "linux.rs")]
#[cfg_attr(not(target_os = "linux"), path = "recursive.rs")]
mod events;

use std::{
    collections::BTreeMap,
    fs,
    hash::{DefaultHasher, Hash, Hasher},
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use glob::{MatchOptions, Pattern};
use walkdir::{DirEntry, WalkDir};

use self::events::Events;

/// The delay between an event and the scan, in which an editor finishes the steps of one save.
const DEBOUNCE: Duration = Duration::from_millis(25);
/// Larger files are compared by size and modification time instead of by content.
const HASHED_BYTES_MAX: u64 = 1 << 20;

/// A set of files to watch.
#[derive(Debug)]
pub enum Source {
    /// A file, or all files below a directory. It need not exist.
    Path(PathBuf),
    /// The files below a directory, except hidden files, dependencies and build outputs.
    Project(PathBuf),
    /// The files below a directory whose relative paths match.
    Glob(PathBuf, Pattern),
}

impl Source {
    /// Parses a glob relative to `dir`. An invalid one is taken literally.
    pub fn glob(dir: &Path, glob: &str) -> Self {
        let Some(wildcard) = glob.find(['*', '?', '[']) else { return Self::Path(dir.join(glob)) };
        let (prefix, rest) = glob.split_at(glob[..wildcard].rfind('/').map_or(0, |slash| slash + 1));
        match Pattern::new(rest) {
            Ok(pattern) => Self::Glob(dir.join(prefix), pattern),
            Err(_) => Self::Path(dir.join(glob)),
        }
    }

    fn root(&self) -> &Path {
        let (Self::Path(root) | Self::Project(root) | Self::Glob(root, _)) = self;
        root
    }

    fn includes(&self, relative: &Path, is_dir: bool) -> bool {
        let name = relative.file_name().unwrap_or_default().to_string_lossy();
        match self {
            Self::Path(_) => true,
            _ if name.starts_with('.') => false,
            _ if is_dir => !is_generated_dir(&name) || self.root().ends_with("src") || relative.starts_with("src"),
            Self::Project(_) => !is_generated_file(&name),
            Self::Glob(_, pattern) => {
                let options = MatchOptions { require_literal_separator: true, ..MatchOptions::new() };
                pattern.matches_path_with(relative, options)
            }
        }
    }
}

fn is_generated_dir(name: &str) -> bool {
    matches!(name, "target" | "dist" | "build" | "node_modules" | "venv" | "__pycache__")
}

fn is_generated_file(name: &str) -> bool {
    let suffixes = ["~", "#", ".tmp", ".log", ".out", ".wasm", ".lock", "-lock.json"];
    suffixes.iter().any(|suffix| name.ends_with(suffix))
}

/// Watches the sources that `list` returns, which may differ after each change.
pub struct SourceWatcher<F> {
    list: F,
    events: Events,
    checksums: BTreeMap<PathBuf, u64>,
}

impl<F: Fn() -> Vec<Source>> SourceWatcher<F> {
    /// Records the current state of the sources and starts watching.
    ///
    /// # Errors
    /// Fails if the limit on watches is reached.
    pub fn new(list: F) -> io::Result<Self> {
        let mut watcher = Self { list, events: Events::new()?, checksums: BTreeMap::new() };
        watcher.checksums = watcher.scan()?;
        Ok(watcher)
    }

    /// Waits until the sources differ from their state at the last call.
    ///
    /// # Errors
    /// Fails if the limit on watches is reached.
    pub async fn changed(&mut self) -> io::Result<()> {
        loop {
            self.events.wait().await?;
            tokio::time::sleep(DEBOUNCE).await;
            self.events.discard()?;

            let checksums = self.scan()?;
            if checksums != self.checksums {
                self.checksums = checksums;
                return Ok(());
            }
        }
    }

    /// Discards the changes below `dir` so far. A build calls it before it reads a directory that it may have written.
    ///
    /// # Errors
    /// Fails if the limit on watches is reached.
    pub fn skip_changes(&mut self, dir: &Path) -> io::Result<()> {
        let current = self.scan()?;
        self.checksums.retain(|path, _| !path.starts_with(dir));
        self.checksums.extend(current.into_iter().filter(|(path, _)| path.starts_with(dir)));
        Ok(())
    }

    /// Watches each directory before it reads it, so that no change is missed.
    fn scan(&self) -> io::Result<BTreeMap<PathBuf, u64>> {
        let mut checksums = BTreeMap::new();
        for source in (self.list)() {
            // A rename replaces a file's inode, and the root may not exist yet, so watch the closest directory.
            let root = source.root();
            if let Some(dir) = root.ancestors().find(|ancestor| ancestor.is_dir()) {
                self.events.watch(dir)?;
            }

            let is_included = |entry: &DirEntry| {
                let relative = entry.path().strip_prefix(root).unwrap_or(entry.path());
                entry.depth() == 0 || source.includes(relative, entry.file_type().is_dir())
            };
            // An unsorted walk yields a directory before it reads the entries.
            for entry in WalkDir::new(root).into_iter().filter_entry(is_included).flatten() {
                if !entry.file_type().is_dir() {
                    checksums.extend(checksum(entry.path()).map(|checksum| (entry.into_path(), checksum)));
                } else if !Events::IS_RECURSIVE {
                    self.events.watch(entry.path())?;
                }
            }
        }
        Ok(checksums)
    }
}

/// Returns `None` for anything but a readable regular file.
fn checksum(path: &Path) -> Option<u64> {
    let metadata = fs::metadata(path).ok().filter(fs::Metadata::is_file)?;
    let mut hasher = DefaultHasher::new();
    if metadata.len() <= HASHED_BYTES_MAX {
        fs::read(path).ok()?.hash(&mut hasher);
    } else {
        (metadata.len(), metadata.modified().ok()).hash(&mut hasher);
    }
    Some(hasher.finish())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(dir: &Path, file: &str, content: &str) {
        let path = dir.join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    async fn expect_change(watcher: &mut SourceWatcher<impl Fn() -> Vec<Source>>) {
        tokio::time::timeout(Duration::from_secs(60), watcher.changed()).await.expect("a change").unwrap();
    }

    fn scanned(dir: &Path, source: impl Fn() -> Source) -> Vec<String> {
        let watcher = SourceWatcher::new(|| vec![source()]).unwrap();
        watcher.checksums.keys().map(|path| path.strip_prefix(dir).unwrap().display().to_string()).collect()
    }

    #[tokio::test]
    async fn every_save_by_rename_is_a_change() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), "app.wasm", "0");
        let mut watcher = SourceWatcher::new(|| vec![Source::Path(dir.path().join("app.wasm"))]).unwrap();

        for content in ["1", "2"] {
            write(dir.path(), "next", content);
            fs::rename(dir.path().join("next"), dir.path().join("app.wasm")).unwrap();
            expect_change(&mut watcher).await;
        }
    }

    #[tokio::test]
    async fn new_and_recreated_directories_are_watched() {
        let dir = tempfile::tempdir().unwrap();
        let mut watcher = SourceWatcher::new(|| vec![Source::glob(dir.path(), "src/**/*.rs")]).unwrap();

        for _ in 0..2 {
            for content in ["1", "2"] {
                write(dir.path(), "src/a/b.rs", content);
                expect_change(&mut watcher).await;
            }
            fs::remove_dir_all(dir.path().join("src")).unwrap();
            expect_change(&mut watcher).await;
        }
    }

    #[tokio::test]
    async fn rewriting_the_same_content_is_not_a_change() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), "generated.rs", "same");
        let watcher = SourceWatcher::new(|| vec![Source::Project(dir.path().to_owned())]).unwrap();

        write(dir.path(), "generated.rs", "same");
        assert_eq!(watcher.scan().unwrap(), watcher.checksums);
    }

    #[tokio::test]
    async fn skipping_generated_assets_keeps_other_changes() {
        let dir = tempfile::tempdir().unwrap();
        let mut watcher = SourceWatcher::new(|| vec![Source::Project(dir.path().to_owned())]).unwrap();

        write(dir.path(), "out/index.html", "generated");
        watcher.skip_changes(&dir.path().join("out")).unwrap();
        assert_eq!(watcher.scan().unwrap(), watcher.checksums);

        write(dir.path(), "main.js", "edited during the build");
        watcher.skip_changes(&dir.path().join("out")).unwrap();
        expect_change(&mut watcher).await;
    }

    #[tokio::test]
    async fn build_outputs_and_editor_files_are_not_sources() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        let ignored = ["target/a.rs", "web/node_modules/a.js", ".git/HEAD", "src/.a.rs.swp", "src/a.rs~", "app.wasm"];
        for file in ignored.iter().chain(&["Cargo.lock", "Cargo.toml", "src/a.rs", "src/build/b.rs"]) {
            write(dir, file, "");
        }

        assert_eq!(scanned(dir, || Source::Project(dir.to_owned())), ["Cargo.toml", "src/a.rs", "src/build/b.rs"]);
        assert_eq!(scanned(dir, || Source::glob(dir, "src/*.rs")), ["src/a.rs"]);
        assert_eq!(scanned(dir, || Source::glob(dir, "src/**/*.rs")), ["src/a.rs", "src/build/b.rs"]);
    }
}
