//! Selects the files of a project that its app can read, and divides them into layers.

use std::{
    collections::BTreeMap,
    fs::File,
    io::Read,
    path::{Path, PathBuf},
};

use build_context::{Entry, Filter, Listing, Symlinks};
use sha2::{Digest, Sha256};

use super::with_outputs;
use crate::{Error, Progress, Reporter, build::BuildError, file::FILE_NAME, shipped};

const FILES_MAX: usize = 20_000;
const BYTES_MAX: u64 = 256 << 20;
/// The average uncompressed size of a layer. Larger files get layers of their own, so that an edit does not upload them.
const LAYER_BYTES: u64 = 128 << 10;
/// The number of layers of small files, and that of large ones.
const LAYERS_MAX: u64 = 16;
/// Coracle's own files, and the outputs that have layers of their own.
const SKIPPED_NAMES: [&str; 4] = [FILE_NAME, super::OUTPUT, HIDDEN_OUTPUTS[0], HIDDEN_OUTPUTS[1]];
/// The servers that Next.js and Nitro build. They have packages and symlinks of their own.
pub const HIDDEN_OUTPUTS: [&str; 2] = [".next", ".output"];
/// The magic numbers of ELF, Mach-O and PE.
const EXECUTABLE_HEADERS: [&[u8; 4]; 3] = [b"\x7fELF", b"\xcf\xfa\xed\xfe", b"MZ\x90\0"];
const SQLITE_HEADER: &[u8; 16] = b"SQLite format 3\0";

/// Lists the content of the project, without `assets` and the files of tools. Symlinks are followed. [`screen`] must follow
/// before the files are shipped.
///
/// # Errors
/// Fails if a directory is unreadable, or a limit is exceeded.
pub fn scan(filter: &Filter, assets: Option<&Path>) -> Result<Listing, Error> {
    let assets = assets.and_then(|assets| dunce::canonicalize(assets).ok());
    let mut total_bytes = 0;
    let mut entries = 0;

    with_outputs(filter).walk(&filter.project, Symlinks::Follow, |&Entry { path, host, metadata, omission }| {
        let Some(metadata) = metadata else { return Ok(false) };
        let is_needless = if metadata.is_dir() {
            is_tool_dir(host) || (assets.is_some() && dunce::canonicalize(host).ok() == assets)
        } else {
            path.ends_with('~') || (metadata.len() > LAYER_BYTES && is_executable(host) && !filter.names(host))
        };
        if is_needless || SKIPPED_NAMES.iter().any(|name| host.ends_with(name)) {
            return Ok(false);
        }

        if omission.is_none() {
            entries += 1;
            total_bytes += if metadata.is_file() { metadata.len() } else { 0 };
        }
        if entries > FILES_MAX || total_bytes > BYTES_MAX {
            let limits = format!("{FILES_MAX} files or {} MiB", BYTES_MAX >> 20);
            let fix = format!("list those that the app does not read in `build.exclude` of {FILE_NAME}");
            return Err(BuildError::Settings(format!("the project exceeds {limits} at {path}; {fix}")).into());
        }
        Ok(true)
    })
}

/// Removes the files of credentials from `listing`, and names everything that is left out.
///
/// # Errors
/// Fails if another file has a credential.
pub fn screen(filter: &Filter, listing: &mut Listing, reporter: &Reporter) -> Result<(), Error> {
    filter.screen(listing)?;
    // Nobody expects the repository in an image.
    for omitted in shipped::by_reason(listing.omitted.iter().filter(|(path, _)| *path != ".git")) {
        reporter.report(Progress::NotDeployed(omitted));
    }
    Ok(())
}

/// Checks a shipped file that would become the first content of the app's database.
///
/// # Errors
/// Fails if it is an SQLite database that the project does not declare. Such a file has a developer's rows and users.
pub fn check_seed(filter: &Filter, path: &str) -> Result<(), Error> {
    let host = filter.project.join(path);
    if header(&host).as_ref() != Some(SQLITE_HEADER) || filter.declares(&host)? {
        return Ok(());
    }

    let fix = format!("list it in `build.exclude` of {FILE_NAME}, or in `build.include` if the app needs its rows");
    Err(BuildError::Settings(format!("the local database {path} would seed the app's database; {fix}")).into())
}

/// Assigns each file to a layer by a hash of its path, so that an edit changes one small layer.
pub fn layers(files: &BTreeMap<String, build_context::File>) -> Vec<BTreeMap<String, PathBuf>> {
    let (large, small): (Vec<_>, Vec<_>) = files.iter().partition(|(_, file)| file.bytes > LAYER_BYTES);
    let divide = |files: Vec<(&String, &build_context::File)>| {
        let bytes: u64 = files.iter().map(|(_, file)| file.bytes).sum();
        let count = bytes.div_ceil(LAYER_BYTES).next_power_of_two().min(LAYERS_MAX) as usize;
        let mut layers = vec![BTreeMap::new(); count];
        for (path, file) in files {
            layers[usize::from(Sha256::digest(path)[0]) % count].insert(format!("app/{path}"), file.host.clone());
        }
        layers
    };
    [large, small].into_iter().flat_map(divide).collect()
}

/// Whether a file of a Go project is read only by the compiler.
pub fn is_go_source(path: &str) -> bool {
    path.ends_with(".go") || path.starts_with("vendor/") || matches!(path, "go.mod" | "go.sum")
}

/// Whether `dir` has installed packages or a cache.
pub fn is_tool_dir(dir: &Path) -> bool {
    ["node_modules", "__pycache__"].iter().any(|name| dir.ends_with(name))
        || ["pyvenv.cfg", "conda-meta", "CACHEDIR.TAG"].iter().any(|marker| dir.join(marker).exists())
}

/// Whether a file is a native binary, such as the output of `go build`.
fn is_executable(path: &Path) -> bool {
    header(path).is_some_and(|header| EXECUTABLE_HEADERS.contains(&&header))
}

fn header<const BYTES: usize>(path: &Path) -> Option<[u8; BYTES]> {
    let mut header = [0; BYTES];
    File::open(path).ok()?.read_exact(&mut header).ok()?;
    Some(header)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use build_context::Pattern;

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
        let filter = Filter { exclude: exclude.into(), ..Filter::new(&dir) };
        let listing = scan(&filter, Some(&dir.join("public"))).unwrap();
        assert_eq!(Vec::from_iter(listing.files.keys()), ["app.py", "templates/é a.html"]);
    }

    #[test]
    fn database_is_a_seed_only_if_it_is_tracked_or_included() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().canonicalize().unwrap();
        for path in ["local.db", "tracked.db", "included.db"] {
            write(&dir, path, SQLITE_HEADER);
        }
        write(&dir, "other.db", b"another format than SQLite");
        for arguments in [&["init", "--quiet"][..], &["add", "tracked.db"]] {
            assert!(std::process::Command::new("git").args(arguments).current_dir(&dir).status().unwrap().success());
        }

        let filter = Filter { include: vec![Pattern::new("included.db").unwrap()], ..Filter::new(&dir) };
        assert!(check_seed(&filter, "local.db").is_err());
        for path in ["tracked.db", "included.db", "other.db"] {
            check_seed(&filter, path).unwrap();
        }
    }

    #[test]
    fn layer_of_a_source_file_stays_small() {
        let file = |bytes| build_context::File { host: PathBuf::new(), bytes };
        let sources = (0..200).map(|index| (format!("{index}.py"), file(8 << 10)));
        let layers = layers(&sources.chain([("model.bin".to_owned(), file(9 << 20))]).collect());

        assert_eq!(layers.iter().map(BTreeMap::len).sum::<usize>(), 201);
        assert!(layers.iter().all(|layer| layer.len() <= if layer.contains_key("app/model.bin") { 1 } else { 25 }));
    }
}
