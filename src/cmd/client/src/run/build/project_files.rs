//! Selects the files of a project that its app can read, and divides them into layers.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::Read,
    path::{Path, PathBuf},
};

use glob::Pattern;
use sha2::{Digest, Sha256};

use crate::{CliError, project_file::FILE_NAME, run::BuildError};

const FILES_MAX: usize = 20_000;
const BYTES_MAX: u64 = 256 << 20;
/// The average uncompressed size of a layer. Larger files get layers of their own, so that an edit does not upload them.
const LAYER_BYTES: u64 = 128 << 10;
/// The number of layers of small files, and that of large ones.
const LAYERS_MAX: u64 = 16;
const SKIPPED_NAMES: [&str; 4] = [FILE_NAME, "node_modules", "__pycache__", "app.wasm"];
/// The magic numbers of ELF, Mach-O and PE.
const EXECUTABLE_HEADERS: [&[u8; 4]; 3] = [b"\x7fELF", b"\xcf\xfa\xed\xfe", b"MZ\x90\0"];

#[derive(Clone)]
pub struct ProjectFile {
    /// Relative to the project, with `/` as the separator.
    pub path: String,
    pub bytes: u64,
}

/// The content of a project that its app can read.
#[derive(Default)]
pub struct Listing {
    pub files: Vec<ProjectFile>,
    /// The directories with no listed entry, such as a `logs` that has only a `.gitkeep`.
    pub empty_dirs: Vec<String>,
}

/// Returns only the files of [`scan`].
///
/// # Errors
/// Fails like it.
pub fn list(dir: &Path, assets: Option<&Path>, exclude: &[Pattern]) -> Result<Vec<ProjectFile>, CliError> {
    Ok(scan(dir, assets, exclude)?.files)
}

/// Lists the content of `dir`, with the files in order. Symlinks are followed.
///
/// # Errors
/// Fails if a directory is unreadable, or a limit is exceeded.
pub fn scan(dir: &Path, assets: Option<&Path>, exclude: &[Pattern]) -> Result<Listing, CliError> {
    let assets = assets.and_then(|assets| dunce::canonicalize(assets).ok());
    let mut files = Vec::new();
    let mut empty_dirs = Vec::new();
    let mut total_bytes = 0;
    let mut entries = 0;
    // Each directory comes with its resolved ancestors, which end a cycle of symlinks.
    let mut pending = vec![(String::new(), vec![dir.to_owned()])];

    while let Some((prefix, ancestors)) = pending.pop() {
        let current = dir.join(&prefix);
        let earlier_entries = entries;
        for entry in fs::read_dir(&current).map_err(CliError::file(&current))? {
            let entry = entry.map_err(CliError::file(&current))?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let path = format!("{prefix}{name}");
            if is_skipped(&name) || exclude.iter().any(|pattern| pattern.matches(&path)) {
                continue;
            }

            // A dangling symlink has no content.
            let Ok(metadata) = fs::metadata(entry.path()) else { continue };
            if metadata.is_dir() {
                let resolved = dunce::canonicalize(entry.path()).map_err(CliError::file(&entry.path()))?;
                if !ancestors.contains(&resolved) && assets.as_ref() != Some(&resolved) && !is_tool_dir(&resolved) {
                    pending.push((format!("{path}/"), [ancestors.as_slice(), &[resolved]].concat()));
                }
            } else if metadata.is_file() && !(metadata.len() > LAYER_BYTES && is_executable(&entry.path())) {
                total_bytes += metadata.len();
                files.push(ProjectFile { path: path.clone(), bytes: metadata.len() });
            }

            entries += 1;
            if entries > FILES_MAX || total_bytes > BYTES_MAX {
                let limits = format!("{FILES_MAX} files or {} MiB", BYTES_MAX >> 20);
                let fix = format!("list those that the app does not read in `build.exclude` of {FILE_NAME}");
                return Err(BuildError::Settings(format!("the project exceeds {limits} at {path}; {fix}")).into());
            }
        }
        if entries == earlier_entries {
            empty_dirs.extend(prefix.strip_suffix('/').map(str::to_owned));
        }
    }

    files.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(Listing { files, empty_dirs })
}

/// Assigns each file to a layer by a hash of its path, so that an edit changes one small layer.
pub fn layers(dir: &Path, files: Vec<ProjectFile>) -> Vec<BTreeMap<String, PathBuf>> {
    let (large, small): (Vec<_>, Vec<_>) = files.into_iter().partition(|file| file.bytes > LAYER_BYTES);
    let divide = |files: Vec<ProjectFile>| {
        let bytes: u64 = files.iter().map(|file| file.bytes).sum();
        let count = bytes.div_ceil(LAYER_BYTES).next_power_of_two().min(LAYERS_MAX) as usize;
        let mut layers = vec![BTreeMap::new(); count];
        for ProjectFile { path, .. } in files {
            layers[usize::from(Sha256::digest(&path)[0]) % count].insert(format!("app/{path}"), dir.join(path));
        }
        layers
    };
    [large, small].into_iter().flat_map(divide).collect()
}

/// Whether a file of a Go project is read only by the compiler.
pub fn is_go_source(path: &str) -> bool {
    path.ends_with(".go") || path.starts_with("vendor/") || matches!(path, "go.mod" | "go.sum")
}

/// Dot files and `.env` files often hold credentials.
fn is_skipped(name: &str) -> bool {
    name.starts_with('.') || name.ends_with(".env") || name.ends_with('~') || SKIPPED_NAMES.contains(&name)
}

/// Whether `dir` is a virtual environment, a conda environment or a cache.
fn is_tool_dir(dir: &Path) -> bool {
    ["pyvenv.cfg", "conda-meta", "CACHEDIR.TAG"].iter().any(|marker| dir.join(marker).exists())
}

/// Whether a file is a native binary, such as the output of `go build`.
fn is_executable(path: &Path) -> bool {
    let mut header = [0; 4];
    File::open(path).and_then(|mut file| file.read_exact(&mut header)).is_ok() && EXECUTABLE_HEADERS.contains(&&header)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(dir: &Path, path: &str, content: &[u8]) {
        fs::create_dir_all(dir.join(path).parent().unwrap()).unwrap();
        fs::write(dir.join(path), content).unwrap();
    }

    #[test]
    fn credentials_environments_assets_and_excluded_files_are_skipped() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().canonicalize().unwrap();
        let skipped = [".env", "prod.env", ".git/HEAD", "py/pyvenv.cfg", "py/a.py", "public/a", "docs/a/b", "x/a.csv"];
        for path in ["app.py", "templates/é a.html"].iter().chain(&skipped) {
            write(&dir, path, b"");
        }
        write(&dir, "server", &[b"\x7fELF".as_slice(), &[0; 1 << 18]].concat());
        #[cfg(unix)]
        std::os::unix::fs::symlink(&dir, dir.join("templates/cycle")).unwrap();

        let exclude = ["docs", "*.csv"].map(|pattern| Pattern::new(pattern).unwrap());
        let files = list(&dir, Some(&dir.join("public")), &exclude).unwrap();
        assert_eq!(Vec::from_iter(files.iter().map(|file| &file.path)), ["app.py", "templates/é a.html"]);
    }

    #[test]
    fn layer_of_a_source_file_stays_small() {
        let sources = (0..200).map(|index| ProjectFile { path: format!("{index}.py"), bytes: 8 << 10 });
        let files = sources.chain([ProjectFile { path: "model.bin".to_owned(), bytes: 9 << 20 }]);
        let layers = layers(Path::new("/shop"), files.collect());

        assert_eq!(layers.iter().map(BTreeMap::len).sum::<usize>(), 201);
        assert!(layers.iter().all(|layer| layer.len() <= if layer.contains_key("app/model.bin") { 1 } else { 25 }));
    }
}
