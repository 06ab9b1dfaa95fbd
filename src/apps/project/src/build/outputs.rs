//! Observes which files a project's build writes. Those are shipped, although ignore files usually list them.
//!
//! An incremental build leaves most of its outputs as they are. So the cache has a record of them, in which a file stays until
//! something other than a build changes it.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::Read,
    path::Path,
    time::SystemTime,
};

use build_context::Filter;
use walkdir::{DirEntry, WalkDir};

use super::{cache::Cache, project_files::is_tool_dir};
use crate::Error;

const RECORD_FILE: &str = "outputs.json";
/// The first build that is observed may find these up to date.
const USUAL_DIRS: [&str; 2] = ["build", "dist"];
const SQLITE_MAGIC: &[u8; 16] = b"SQLite format 3\0";

/// The size and modification time of each file, by its path in the project.
type Snapshot = BTreeMap<String, (u64, SystemTime)>;

/// Runs a build of the project in `dir`, and records its outputs, even if it fails.
pub async fn observe<T>(dir: &Path, build: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let filter = Filter::new(dir);
    let cache = Cache::open()?;
    let earlier = read(&cache, &filter).unwrap_or_default();
    let before = snapshot(&filter);
    let result = build.await;

    let mut outputs = snapshot(&filter);
    outputs.retain(|path, state| match before.get(path) {
        None => true,
        Some(old) if earlier.get(path) == Some(old) => true,
        // A build that migrates or opens the developer's database has not made it.
        Some(old) => old != state && !is_database(&dir.join(path)),
    });

    let record = cache.outputs(&filter.project);
    let write = || {
        fs::create_dir_all(&record)?;
        let file = tempfile::NamedTempFile::new_in(&record)?;
        fs::write(&file, serde_json::to_vec(&outputs)?)?;
        file.persist(record.join(RECORD_FILE)).map(drop).map_err(|error| error.error)
    };
    write().map_err(Error::file(&record))?;
    result
}

/// Adds the outputs of the project's builds so far to `filter`.
pub fn with_outputs(filter: &Filter) -> Filter {
    let mut filter = filter.clone();
    let Some(record) = Cache::open().ok().and_then(|cache| read(&cache, &filter)) else { return filter };

    let project = &filter.project;
    let unchanged = record.into_iter().filter(|(path, state)| state_of(&project.join(path)) == Some(*state));
    filter.outputs.extend(unchanged.map(|(path, _)| project.join(path)));
    filter.output_dirs.extend(USUAL_DIRS.map(|dir| project.join(dir)));
    filter
}

fn read(cache: &Cache, filter: &Filter) -> Option<Snapshot> {
    serde_json::from_slice(&fs::read(cache.outputs(&filter.project).join(RECORD_FILE)).ok()?).ok()
}

fn snapshot(filter: &Filter) -> Snapshot {
    // The dot directories at the top are the caches of tools.
    let is_candidate = |entry: &DirEntry| {
        let is_cache = entry.depth() == 1 && entry.file_name().as_encoded_bytes().starts_with(b".");
        !(entry.file_type().is_dir() && (is_cache || is_tool_dir(entry.path())))
    };
    let entries = WalkDir::new(&filter.project).min_depth(1).into_iter().filter_entry(is_candidate).flatten();
    let files = entries.filter(|entry| !entry.file_type().is_dir());
    files.filter_map(|entry| Some((filter.name(entry.path()), state_of(entry.path())?))).collect()
}

fn state_of(path: &Path) -> Option<(u64, SystemTime)> {
    let metadata = fs::symlink_metadata(path).ok()?;
    // JSON has no times before 1970.
    Some((metadata.len(), metadata.modified().ok()?.max(SystemTime::UNIX_EPOCH)))
}

fn is_database(path: &Path) -> bool {
    let mut header = [0; SQLITE_MAGIC.len()];
    File::open(path).and_then(|mut file| file.read_exact(&mut header)).is_ok() && header == *SQLITE_MAGIC
}
