use std::sync::Arc;

use component_base::OsEntropy;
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

    fn key_file(&self) -> PathBuf {
        self.0.path().join("keys")
    }

    fn codec(&self) -> LineCodec {
        LineCodec::open(self.key_file(), Arc::new(OsEntropy))
    }

    fn text(&self) -> String {
        String::from_utf8(fs::read(self.path()).expect("it is there")).expect("text")
    }

    /// Returns the texts of all lines, including obsolete ones.
    fn decrypted(&self) -> String {
        let decode = |line: &str| self.codec().decode(line.as_bytes()).expect("the line is readable");
        String::from_utf8(self.text().split_inclusive('\n').flat_map(decode).collect()).expect("text")
    }

    /// Reopens the journal. Also returns its records as `KEY NAME VALUE`, and the number of unreadable lines.
    fn open(&self) -> (Journal, Vec<String>, usize) {
        let (journal, found, unreadable) = Journal::open(&self.path(), self.codec()).expect("it is read");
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
    let newer = format!("3{}", &disk.text().lines().next().expect("a line")[1..]);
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
    assert!(disk.decrypted().contains("hidden") && !disk.decrypted().contains("first"), "it is still watched");

    journal.evict_orphans(|_| false);
    journal.write().expect("write succeeds");
    assert!(!disk.decrypted().contains("hidden") && disk.decrypted().contains("second"));
    assert_eq!(disk.open().1.len(), 2);
}

/// The records of the samples in `testdata`, which must never change.
const SAMPLE_RECORDS: [&str; 3] = ["secrets/n/key n/key \"hidden\"", "services// n/a 1", "tokens/u {} \"bearer\""];

fn encrypted_sample() -> Disk {
    let disk = Disk::new();
    fs::write(disk.path(), include_bytes!("../../../testdata/offline-cache-2")).expect("write succeeds");
    fs::write(disk.key_file(), include_bytes!("../../../testdata/offline-cache-2.keys")).expect("write succeeds");
    disk
}

#[test]
fn plaintext_of_format_1_is_encrypted_on_open() {
    let disk = Disk::new();
    fs::write(disk.path(), include_bytes!("../../../testdata/offline-cache-1")).expect("write succeeds");
    assert_eq!(disk.open().1, SAMPLE_RECORDS);

    let text = disk.text();
    assert!(!text.contains("hidden") && !text.contains("bearer"), "{text}");
    assert_eq!(disk.open().1, SAMPLE_RECORDS);
    assert_eq!(disk.text(), text, "a restart is no reason to write");
}

#[test]
fn changed_secret_rotates_the_key() {
    let disk = encrypted_sample();
    let ((mut journal, found, _), old_text) = (disk.open(), disk.text());
    assert_eq!(found, SAMPLE_RECORDS);

    journal.set("secrets/n/key", "n/key", &json!("changed"));
    journal.write().expect("write succeeds");
    assert_eq!(disk.open().1, ["secrets/n/key n/key \"changed\"", SAMPLE_RECORDS[1], SAMPLE_RECORDS[2]]);

    fs::write(disk.path(), old_text).expect("write succeeds");
    assert_eq!(disk.open().1, [SAMPLE_RECORDS[1]], "the old key is deleted");
}

#[test]
fn interrupted_rotation_loses_nothing() {
    let disk = encrypted_sample();
    disk.codec().begin_rotation().expect("write succeeds");
    assert_eq!(disk.open().1, SAMPLE_RECORDS);
}

#[test]
fn corrupt_key_file_hides_only_secrets_and_tokens() {
    let disk = encrypted_sample();
    fs::write(disk.key_file(), "garbage").expect("write succeeds");
    let (mut journal, found, unreadable) = disk.open();
    assert_eq!((found, unreadable), (vec![SAMPLE_RECORDS[1].to_owned()], 2));

    journal.set("secrets/n/key", "n/key", &json!("hidden"));
    journal.write().expect("write succeeds");
    assert_eq!(disk.open().1, SAMPLE_RECORDS[..2]);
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
