//! Searches files and stores for a Secret's value, in every form that it could leak in.

use std::{
    fs,
    os::unix::fs::FileTypeExt,
    path::{Path, PathBuf},
};

use base64::{Engine, engine::general_purpose::STANDARD};
use storage::rocksdb::{DB, IteratorMode, Options};

/// The length of the fragments that are searched for. A compressor may split a value, but not everywhere.
const FRAGMENT_BYTES: usize = 14;

/// A value that must not be readable. It has to be long and random, so that no fragment occurs by chance.
pub struct Plaintext {
    fragments: Vec<Vec<u8>>,
}

impl Plaintext {
    /// Covers the raw value, its base64 at each of the three alignments, and the hex and `Debug` forms of its bytes.
    pub fn new(value: &str) -> Self {
        let mut forms = vec![value.to_owned(), STANDARD.encode(STANDARD.encode(value))];
        forms.extend((0..3).map(|offset| STANDARD.encode(&value[offset..])));
        let fragments =
            forms.iter().flat_map(|form| form.as_bytes().as_chunks::<FRAGMENT_BYTES>().0).map(|chunk| chunk.as_slice());

        let mut fragments: Vec<Vec<u8>> = fragments.map(<[u8]>::to_vec).collect();
        for form in [value.to_owned(), STANDARD.encode(value)] {
            let start = &form.as_bytes()[..FRAGMENT_BYTES];
            fragments.extend([hex::encode(start).into(), format!("{start:?}").trim_matches(['[', ']']).into()]);
        }
        Self { fragments }
    }

    /// Whether `bytes` contains the value.
    pub fn is_in(&self, bytes: &[u8]) -> bool {
        self.fragments.iter().any(|fragment| memchr::memmem::find(bytes, fragment).is_some())
    }

    /// Returns the files at or under `path` that contain the value.
    pub fn files(&self, path: &Path) -> Vec<PathBuf> {
        if path.is_dir() {
            let entries =
                fs::read_dir(path).expect("list directory").map(|entry| entry.expect("list directory").path());
            // The ballast is large and holds no data.
            return entries.filter(|path| !path.ends_with("ballast")).flat_map(|path| self.files(&path)).collect();
        }
        // A socket, such as the placeholder of a container's device, has no content and cannot be opened.
        if fs::metadata(path).is_ok_and(|metadata| metadata.file_type().is_socket()) {
            return Vec::new();
        }

        let bytes = fs::read(path).unwrap_or_else(|error| panic!("failed to read {}: {error}", path.display()));
        Vec::from_iter(self.is_in(&bytes).then(|| path.to_owned()))
    }

    /// Returns the column families of a stopped server's store that contain the value. This sees through compression.
    pub fn column_families(&self, data_dir: &Path) -> Vec<String> {
        // Opening changes the store, and RocksDB's read-only mode crashes on some stores.
        let copy = tempfile::tempdir().expect("create directory");
        for entry in fs::read_dir(data_dir.join("server/store/db")).expect("list directory") {
            let file = entry.expect("list directory").path();
            if file.is_file() && !file.ends_with("ballast") {
                fs::copy(&file, copy.path().join(file.file_name().expect("a file has a name"))).expect("copy file");
            }
        }

        let path = copy.path();
        let options = Options::default();
        let mut names = DB::list_cf(&options, path).expect("list column families");
        let db = DB::open_cf(&options, path, &names).expect("open store");
        names.retain(|name| {
            let mut records = db.iterator_cf(db.cf_handle(name).expect("column family is open"), IteratorMode::Start);
            records.any(|record| self.is_in(&record.expect("read record").1))
        });
        names
    }

    /// Asserts that the value is neither in the files nor in the store of a stopped server.
    pub fn assert_not_on_server(&self, data_dir: &Path) {
        assert_eq!(self.files(&data_dir.join("server")), Vec::<PathBuf>::new());
        assert_eq!(self.column_families(data_dir), Vec::<String>::new());
    }
}
