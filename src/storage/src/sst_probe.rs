//! Finds an SST file whose properties block cannot be parsed.
//!
//! RocksDB parses that block before it verifies the checksum. The resulting error does not name the SST file, and blames
//! the manifest that lists it.

use std::{
    fs,
    path::{Path, PathBuf},
};

use rocksdb::DB;

const SCRATCH_DIR: &str = "probe";

/// Returns the file in the closed database `dir` that causes the error `message`, if that is about table properties.
pub(crate) fn find_culprit(dir: &Path, message: &str) -> Option<PathBuf> {
    let (cause, _manifest) = message.split_once(" The file ")?;
    if !cause.to_ascii_lowercase().contains("properties") {
        return None;
    }

    // Ingestion is the bindings' only way to open a single file. The missing second file makes it fail before it copies
    // an intact one.
    let scratch = dir.join(SCRATCH_DIR);
    let culprit = DB::open_default(&scratch).ok().and_then(|db| {
        let fails_alike = |file: &PathBuf| {
            let ingested = db.ingest_external_file(vec![file, &scratch.join("missing")]);
            ingested.is_err_and(|error| error.as_ref() == cause.trim_end())
        };
        let files = fs::read_dir(dir).ok()?.flatten().map(|entry| entry.path());
        files.filter(|file| file.extension().is_some_and(|extension| extension == "sst")).find(fails_alike)
    });

    // RocksDB ignores a directory that remains.
    let _ = fs::remove_dir_all(&scratch);
    culprit
}
