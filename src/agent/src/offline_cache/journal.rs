//! The offline cache's append-only file.
//!
//! ```text
//!   1 CHECKSUM ["secrets/default/app","default/app",{"data":…}]     the last line for an object wins
//!   1 CHECKSUM ["secrets/default/app","default/app",null]           a tombstone
//! ```
//!
//! To limit flash wear, a change appends only its own line. The file is compacted when half of it is obsolete, or when
//! it contains a Secret that has changed or is no longer needed.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    io::Write,
    path::{Path, PathBuf},
};

use fs_utils::files;
use serde_json::{Value, value::RawValue};
use sha2::{Digest, Sha256};

use super::{request::CacheKey, retention};

/// The format version that starts every line.
const FORMAT_PREFIX: &[u8] = b"1 ";
/// A smaller file is not compacted to save space.
const COMPACTION_MIN_BYTES: u64 = 256 << 10;

/// A cache key, an object's name and the encoded object.
pub type Record = (CacheKey, String, Box<RawValue>);

/// The file and an index of its live lines.
#[derive(Debug)]
pub struct Journal {
    path: PathBuf,
    entries: BTreeMap<CacheKey, BTreeMap<String, Entry>>,
    /// Lines that have not been written yet.
    changes: BTreeMap<(CacheKey, String), Vec<u8>>,
    length: u64,
    /// The number of obsolete bytes.
    obsolete_bytes: u64,
    /// The file contains an obsolete Secret or a damaged line.
    needs_rewrite: bool,
}

#[derive(Debug, Clone)]
struct Entry {
    /// The offset of the line, once it is written.
    offset: Option<u64>,
    length: u64,
    checksum: u64,
    dependencies: Box<[CacheKey]>,
}

impl Journal {
    /// Reads the file, which need not exist. Also returns its records and the number of unreadable lines.
    ///
    /// # Errors
    /// If I/O fails.
    pub fn open(path: &Path) -> io::Result<(Self, Vec<Record>, usize)> {
        let text = match fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            read => read?,
        };

        let mut journal = Self {
            path: path.to_owned(),
            entries: BTreeMap::new(),
            changes: BTreeMap::new(),
            length: text.len() as u64,
            obsolete_bytes: text.len() as u64,
            needs_rewrite: false,
        };

        let (mut records, mut unreadable, mut offset) = (BTreeMap::new(), 0, 0);
        for line in text.split_inclusive(|byte| *byte == b'\n') {
            let length = line.len() as u64;
            if let Some((checksum, (key, name, object))) = decode_line(line) {
                journal.drop_entry(&key, &name);
                if object.get() == "null" {
                    records.remove(&(key, name));
                } else {
                    journal.obsolete_bytes -= length;
                    let dependencies = retention::dependencies(&key, object.get());
                    let entry = Entry { offset: Some(offset), length, checksum, dependencies };
                    journal.entries.entry(key.clone()).or_default().insert(name.clone(), entry);
                    records.insert((key, name), object);
                }
            } else {
                unreadable += 1;
            }

            offset += length;
        }

        journal.needs_rewrite |= unreadable > 0;
        let records = records.into_iter().map(|((key, name), object)| (key, name, object)).collect();
        Ok((journal, records, unreadable))
    }

    /// Whether anything is cached under `key`.
    pub fn contains(&self, key: &str) -> bool {
        self.entries.contains_key(key)
    }

    /// The names of the objects under `key`.
    pub fn names(&self, key: &str) -> Vec<String> {
        self.entries.get(key).into_iter().flat_map(BTreeMap::keys).cloned().collect()
    }

    /// Stores an object. Returns whether the change should trigger a write.
    pub fn set(&mut self, key: &str, name: &str, object: &Value) -> bool {
        let object = serde_json::value::to_raw_value(object).expect("a `Value` serializes");
        let (checksum, line) = encode_line(key, name, &object);
        let known = self.entries.get(key).and_then(|objects| objects.get(name));
        if known.is_some_and(|entry| entry.checksum == checksum) {
            return false;
        }

        let is_urgent = known.is_none() || !retention::can_wait(key);
        self.drop_entry(key, name);

        let entry = Entry {
            offset: None,
            length: line.len() as u64,
            checksum,
            dependencies: retention::dependencies(key, object.get()),
        };
        self.entries.entry(key.to_owned()).or_default().insert(name.to_owned(), entry);
        self.changes.insert((key.to_owned(), name.to_owned()), line);
        is_urgent
    }

    /// Removes an object. Returns whether it existed.
    pub fn remove(&mut self, key: &str, name: &str) -> bool {
        let was_there = self.drop_entry(key, name);
        if was_there {
            let (_, line) = encode_line(key, name, RawValue::NULL);
            self.changes.insert((key.to_owned(), name.to_owned()), line);
        }
        was_there
    }

    fn drop_entry(&mut self, key: &str, name: &str) -> bool {
        let Some(objects) = self.entries.get_mut(key) else { return false };
        let Some(entry) = objects.remove(name) else { return false };
        if objects.is_empty() {
            self.entries.remove(key);
        }
        if entry.offset.is_some() {
            self.obsolete_bytes += entry.length;
            self.needs_rewrite |= retention::is_secret(key);
        }
        true
    }

    /// Evicts the dependencies of deleted Pods, except for keys that are still watched.
    pub fn evict_orphans(&mut self, is_watched: impl Fn(&str) -> bool) {
        let needed: BTreeSet<&str> = self
            .entries
            .values()
            .flat_map(BTreeMap::values)
            .flat_map(|entry| &entry.dependencies)
            .map(String::as_str)
            .collect();
        let is_orphan =
            |key: &&CacheKey| retention::is_pod_dependency(key) && !needed.contains(key.as_str()) && !is_watched(key);
        let orphans: Vec<CacheKey> = self.entries.keys().filter(is_orphan).cloned().collect();
        for key in orphans {
            for name in self.names(&key) {
                self.remove(&key, &name);
            }
        }
    }

    /// Writes the pending changes durably.
    ///
    /// # Errors
    /// If I/O fails. The next call retries.
    pub fn write(&mut self) -> io::Result<()> {
        if self.changes.is_empty() {
            return Ok(());
        }
        let is_stale = self.length > COMPACTION_MIN_BYTES && self.obsolete_bytes > self.length / 2;
        let written = if self.length == 0 || self.needs_rewrite || is_stale { self.rewrite() } else { self.append() };
        // A failed write may have left a partial line.
        self.needs_rewrite = written.is_err();
        written
    }

    fn append(&mut self) -> io::Result<()> {
        let text: Vec<u8> = self.changes.values().flatten().copied().collect();
        let mut file = fs::File::options().append(true).open(&self.path)?;
        file.write_all(&text)?;
        file.sync_data()?;

        for ((key, name), line) in std::mem::take(&mut self.changes) {
            let length = line.len() as u64;
            match self.entries.get_mut(&key).and_then(|objects| objects.get_mut(&name)) {
                Some(entry) => entry.offset = Some(self.length),
                None => self.obsolete_bytes += length,
            }
            self.length += length;
        }

        Ok(())
    }

    fn rewrite(&mut self) -> io::Result<()> {
        let old = match fs::read(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            read => read?,
        };

        let (mut text, mut entries) = (Vec::new(), self.entries.clone());
        for (key, objects) in &mut entries {
            objects.retain(|name, entry| {
                let changed = self.changes.get(&(key.clone(), name.clone())).map(Vec::as_slice);
                // The file may have been truncated externally. A later response restores the entry.
                let Some(line) = changed.or_else(|| slice(&old, entry.offset?, entry.length)) else { return false };
                entry.offset = Some(text.len() as u64);
                text.extend_from_slice(line);
                true
            });
        }

        entries.retain(|_, objects| !objects.is_empty());
        files::write_private(&self.path, &text)?;
        self.entries = entries;
        self.changes.clear();
        (self.length, self.obsolete_bytes) = (text.len() as u64, 0);
        Ok(())
    }
}

fn slice(text: &[u8], offset: u64, length: u64) -> Option<&[u8]> {
    text.get(usize::try_from(offset).ok()?..usize::try_from(offset + length).ok()?)
}

fn encode_line(key: &str, name: &str, object: &RawValue) -> (u64, Vec<u8>) {
    let text = serde_json::to_vec(&(key, name, object)).expect("strings and JSON serialize");
    let checksum = checksum(&text);
    (checksum, [FORMAT_PREFIX, format!("{checksum:016x} ").as_bytes(), text.as_slice(), b"\n".as_slice()].concat())
}

fn decode_line(line: &[u8]) -> Option<(u64, Record)> {
    let (head, text) = line.strip_prefix(FORMAT_PREFIX)?.strip_suffix(b"\n")?.split_at_checked(17)?;
    let written = u64::from_str_radix(std::str::from_utf8(head).ok()?.strip_suffix(' ')?, 16).ok()?;
    if written != checksum(text) {
        return None;
    }
    Some((written, serde_json::from_slice(text).ok()?))
}

fn checksum(text: &[u8]) -> u64 {
    let hash = Sha256::digest(text);
    u64::from_be_bytes(std::array::from_fn(|index| hash[index]))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    struct Disk(tempfile::TempDir);

    impl Disk {
        fn new() -> Self {
            Self(tempfile::tempdir().expect("a temporary directory"))
        }

        fn path(&self) -> PathBuf {
            self.0.path().join("file")
        }

        fn text(&self) -> String {
            String::from_utf8(fs::read(self.path()).expect("it is there")).expect("text")
        }

        /// Reopens the journal. Also returns its records as `KEY NAME VALUE`, and the number of unreadable lines.
        fn open(&self) -> (Journal, Vec<String>, usize) {
            let (journal, found, unreadable) = Journal::open(&self.path()).expect("it is read");
            (journal, found.iter().map(|(key, name, value)| format!("{key} {name} {value}")).collect(), unreadable)
        }
    }

    #[test]
    fn only_changes_are_appended() {
        let disk = Disk::new();
        let (mut journal, found, _) = disk.open();
        assert!(found.is_empty());
        assert!(journal.set("services//", "n/a", &json!(1)) && journal.set("services//", "n/b", &json!(2)));
        journal.write().expect("write succeeds");
        let before = disk.text();
        assert!(!journal.set("services//", "n/a", &json!(1)), "it is known");

        journal.write().expect("nothing to write");
        assert_eq!(disk.text(), before);
        assert!(journal.set("services//", "n/a", &json!(3)) && journal.remove("services//", "n/b"));
        assert!(!journal.remove("services//", "n/c"));
        journal.write().expect("write succeeds");
        assert!(disk.text().starts_with(&before), "changes are appended");

        let (mut journal, found, unreadable) = disk.open();
        assert_eq!((found, unreadable), (vec!["services// n/a 3".to_owned()], 0));
        assert!(!journal.set("services//", "n/a", &json!(3)), "a restart is no reason to write");
        let mode = std::os::unix::fs::PermissionsExt::mode(&fs::metadata(disk.path()).expect("there").permissions());
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn damaged_and_newer_lines_are_skipped() {
        let disk = Disk::new();
        let (mut journal, ..) = disk.open();
        for name in ["a", "b", "c"] {
            journal.set("services//", name, &json!(name));
        }

        journal.write().expect("write succeeds");
        let newer = format!("2{}", &disk.text().lines().next().expect("a line")[1..]);
        fs::write(disk.path(), format!("{}{newer}\n1 00", disk.text().replace("\"b\"]", "\"x\"]")))
            .expect("write succeeds");
        let (mut journal, found, unreadable) = disk.open();
        assert_eq!((found.len(), unreadable), (2, 3));

        journal.set("services//", "d", &json!("d"));
        journal.write().expect("write succeeds");
        let (_, found, unreadable) = disk.open();
        assert_eq!((found.len(), unreadable), (3, 0), "the next write removes them");
    }

    #[test]
    fn secrets_are_erased_with_the_pods_that_use_them() {
        let disk = Disk::new();
        let (mut journal, ..) = disk.open();
        let pod = |secret: &str| {
            let volumes = json!([{"name": "v", "secret": {"secretName": secret}}]);
            json!({"metadata": {"namespace": "n", "uid": "u"}, "spec": {"containers": [], "volumes": volumes}})
        };
        journal.set("pods//here", "n/one", &pod("old"));
        journal.set("pods//here", "n/two", &pod("key"));
        journal.set("secrets/n/old", "n/old", &json!("hidden"));
        journal.set("secrets/n/key", "n/key", &json!("first"));
        journal.write().expect("write succeeds");
        journal.set("secrets/n/key", "n/key", &json!("second"));
        journal.remove("pods//here", "n/one");
        journal.evict_orphans(|key| key == "secrets/n/old");
        journal.write().expect("write succeeds");
        assert!(disk.text().contains("hidden") && !disk.text().contains("first"), "it is still watched");

        journal.evict_orphans(|_| false);
        journal.write().expect("write succeeds");
        assert!(!disk.text().contains("hidden") && disk.text().contains("second"));
        assert_eq!(disk.open().1.len(), 2);
    }

    #[test]
    fn compaction_bounds_the_file_size() {
        let disk = Disk::new();
        let (mut journal, ..) = disk.open();
        let padding = "x".repeat(1 << 14);
        for number in 0..200 {
            journal.set("services//", "n/a", &json!([number, padding]));
            journal.write().expect("write succeeds");
        }
        assert!(disk.text().len() < 2 * usize::try_from(COMPACTION_MIN_BYTES).expect("small"), "{}", disk.text().len());
        assert_eq!(disk.open().1.len(), 1);
    }
}
