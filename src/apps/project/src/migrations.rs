//! Reads a directory of migrations, and turns it into a ConfigMap.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
};

use manifest_file::directory::is_hidden;
use rollout::{
    migrations::{ANNOTATION, MigrationsError, VOLUME, name_prefix},
    workload::{APP_LABEL, push_item},
};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use sqlite_client::migrations::{self, Migration};
use walkdir::WalkDir;

use crate::Error;

/// The API server's limit on the keys and values of a ConfigMap.
const BYTES_MAX: usize = 1 << 20;
const KEY_BYTES_MAX: usize = 253;
/// Stops the search of a mistaken directory.
const ENTRIES_MAX: usize = 20_000;
/// The extensions of migrations that are programs, as goose, Knex and others run them beside SQL files.
const PROGRAM_EXTENSIONS: [&str; 10] = ["cjs", "go", "js", "mjs", "mts", "php", "py", "rb", "sh", "ts"];

/// The migrations of a directory, in order.
#[derive(Debug)]
pub struct Migrations {
    /// Sorted as the runtime applies them.
    pub files: Vec<Migration>,
}

impl Migrations {
    /// Reads a directory in the layout of wrangler, Drizzle, Prisma, sqlx, dbmate or goose.
    ///
    /// # Errors
    /// Fails if a migration would not run, two contradict each other, or the files do not fit into a ConfigMap.
    pub fn read(dir: &Path) -> Result<Self, Error> {
        let mut files = Vec::new();
        let mut bytes = 0;
        for (relative, path) in find_sql_files(dir)? {
            let text = fs_utils::text::read(&path).map_err(Error::file(&path))?;
            let Some(file) = Migration::new(&relative, &text).map_err(|error| invalid(dir, error))? else { continue };

            let (key, value) = entry(&file);
            if !is_valid_key(&key, &file.name) {
                return Err(invalid(dir, format!("rename {relative}; a name has letters, digits, '-', '_' and '.'")));
            }
            bytes += key.len() + value.len();
            if bytes > BYTES_MAX {
                let reason = "the files exceed the 1 MiB of a ConfigMap; load data with `coracle sql` instead";
                return Err(invalid(dir, reason));
            }
            files.push(file);
        }

        migrations::sort(&mut files).map_err(|error| invalid(dir, error))?;
        check_journal(dir, &files)?;
        Ok(Self { files })
    }

    /// Returns the manifest of an immutable ConfigMap, whose name depends on the files.
    pub fn config_map(&self, namespace: &str, app: &str) -> Value {
        let metadata = json!({"name": self.name(app), "namespace": namespace, "labels": {APP_LABEL: app}});
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "immutable": true, "data": self.data()})
    }

    /// Mounts the ConfigMap in the only container of a Pod spec. The Pod also needs [`ANNOTATION`].
    pub fn attach(&self, pod_spec: &mut Value, app: &str) {
        push_item(&mut pod_spec["volumes"], json!({"name": VOLUME, "configMap": {"name": self.name(app)}}));
        push_item(&mut pod_spec["containers"][0]["volumeMounts"], json!({"name": VOLUME, "mountPath": ANNOTATION.1}));
    }

    fn name(&self, app: &str) -> String {
        let digest = Sha256::digest(json!(self.data()).to_string());
        name_prefix(app) + &hex::encode(&digest[..5])
    }

    fn data(&self) -> BTreeMap<String, String> {
        self.files.iter().map(entry).collect()
    }
}

/// Returns a file's key and value in the ConfigMap.
fn entry(file: &Migration) -> (String, String) {
    (format!("{}.sql", file.name), format!("{}\n", file.sql))
}

/// Whether the API server accepts `key`, and the runtime takes it for the migration `name`.
fn is_valid_key(key: &str, name: &str) -> bool {
    key.len() <= KEY_BYTES_MAX
        && key.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
        && matches!(Migration::new(key, ""), Ok(Some(file)) if file.name == name)
}

/// Returns the SQL files below `root` that are not hidden, by their relative path with `/` as the separator.
fn find_sql_files(root: &Path) -> Result<BTreeMap<String, PathBuf>, Error> {
    let mut files = BTreeMap::new();
    // With the trailing separator, a file is an error instead of an empty tree.
    let walk = WalkDir::new(root.join("")).min_depth(1).follow_links(true);
    for (count, entry) in walk.into_iter().filter_entry(|entry| !is_hidden(entry.path())).enumerate() {
        if count == ENTRIES_MAX {
            return Err(invalid(root, format!("the directory has more than {ENTRIES_MAX} entries")));
        }
        let entry = match entry {
            Ok(entry) if entry.file_type().is_dir() => continue,
            Ok(entry) => entry,
            // The lock files of editors are broken symlinks.
            Err(error) if error.depth() > 0 && error.path().is_some_and(is_hidden) => continue,
            Err(error) => {
                let path = error.path().filter(|_| error.depth() > 0).unwrap_or(root).to_owned();
                let cause = error.into_io_error().unwrap_or_else(|| io::Error::other("it is a symlink loop"));
                return Err(Error::file(&path)(cause));
            }
        };

        let relative = entry.path().strip_prefix(root).unwrap_or(entry.path());
        let name = relative.to_string_lossy().replace(std::path::MAIN_SEPARATOR, "/");
        if migrations::is_sql(&entry.file_name().to_string_lossy()) {
            if !entry.file_type().is_file() {
                return Err(invalid(root, format!("{name} is not a regular file")));
            }
            files.insert(name, entry.into_path());
        } else if is_program_migration(&name) {
            let reason = "would never run; rewrite it as SQL, or run the migrations with a `release_command`";
            return Err(invalid(root, format!("{name} {reason}")));
        }
    }
    Ok(files)
}

/// Whether a relative path is numbered like a migration, and names a program other than a Go test.
fn is_program_migration(path: &str) -> bool {
    path.starts_with(|first: char| first.is_ascii_digit())
        && path.rsplit_once('.').is_some_and(|(_, extension)| PROGRAM_EXTENSIONS.contains(&extension))
        && !path.ends_with("_test.go")
}

/// Checks that Drizzle, which follows its journal, would run the same files in the same order.
fn check_journal(dir: &Path, files: &[Migration]) -> Result<(), Error> {
    let path = dir.join("meta").join("_journal.json");
    let text = match fs_utils::text::read(&path) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => return Ok(()),
        text => text.map_err(Error::file(&path))?,
    };
    let journal: Value = serde_json::from_str(&text).map_err(|error| invalid(&path, error))?;
    let entries = journal["entries"].as_array().into_iter().flatten();
    let tags: Vec<&str> = entries.filter_map(|entry| entry["tag"].as_str()).collect();

    let reason = if let Some(file) = files.iter().find(|file| !tags.contains(&file.name.as_str())) {
        format!("{} is not in meta/_journal.json; create it with `drizzle-kit generate --custom`", file.path)
    } else if let Some(tag) = tags.iter().find(|tag| files.iter().all(|file| file.name != **tag)) {
        format!("meta/_journal.json lists {tag}, which has no file")
    } else if !files.iter().map(|file| file.name.as_str()).eq(tags.iter().copied()) {
        "the order in meta/_journal.json differs from that of the files' numbers".to_owned()
    } else {
        return Ok(());
    };
    Err(invalid(dir, reason))
}

fn invalid(path: &Path, reason: impl ToString) -> Error {
    let error = MigrationsError::Invalid { location: path.display().to_string(), reason: reason.to_string() };
    Error::Rollout(error.into())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use rand::{SeedableRng, rngs::StdRng, seq::SliceRandom};
    use rollout::migrations::deployed::files_of;

    use super::*;

    const JOURNAL: &str = "meta/_journal.json";

    fn read<T: AsRef<[u8]>>(files: &[(&str, T)]) -> Result<Value, Error> {
        let dir = tempfile::tempdir().unwrap();
        for (path, content) in files {
            let path = dir.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
        Ok(Migrations::read(dir.path())?.config_map("default", "app"))
    }

    #[test]
    fn missing_directory_is_named_as_it_was_given() {
        let error = Migrations::read(Path::new("missing")).unwrap_err().to_string();
        assert!(error.starts_with("missing: "), "{error}");
    }

    #[test]
    fn every_layout_gives_the_same_config_map() {
        let expected = read(&[("2_a.sql", "A\n"), ("10_b.sql", "B\n"), ("2_a.md", ""), ("embed.go", "")]).unwrap();
        assert_eq!(expected["data"], json!({"2_a.sql": "A\n", "10_b.sql": "B\n"}));

        for files in [
            [("2_a.sql", "A"), ("10_b.sql", "B"), (JOURNAL, r#"{"entries": [{"tag": "2_a"}, {"tag": "10_b"}]}"#)],
            [("2_a/migration.sql", "A"), ("10_b/migration.sql", "B"), ("migration_lock.toml", "")],
            [("2_a.up.sql", "A"), ("10_b.sql", "B"), ("2_a.down.sql", "C")],
        ] {
            assert_eq!(read(&files).unwrap(), expected, "{files:?}");
        }
    }

    #[test]
    fn config_map_keeps_the_numeric_order_of_any_layout() {
        for seed in 0..20 {
            let mut random = StdRng::seed_from_u64(seed);
            let mut numbers: Vec<usize> = (0..40).map(|number| number * number).collect();
            numbers.shuffle(&mut random);
            numbers.truncate(20);

            // The position in the shuffled list selects the padding and the layout.
            let path = |(index, number): (usize, &usize)| {
                let suffix = [".sql", ".up.sql", "/migration.sql"][index % 3];
                format!("{number:0width$}_a{suffix}", width = index % 5)
            };
            let paths: Vec<String> = numbers.iter().enumerate().map(path).collect();
            let files: Vec<_> = paths.iter().map(String::as_str).zip(numbers.iter().map(usize::to_string)).collect();
            let deployed = files_of(&serde_json::from_value(read(&files).unwrap()).unwrap()).unwrap();

            numbers.sort_unstable();
            let order: Vec<usize> = deployed.iter().map(|file| file.sql.parse().unwrap()).collect();
            assert_eq!(order, numbers, "seed {seed}");
        }
    }

    #[test]
    fn file_from_a_windows_editor_gives_the_same_config_map() {
        let utf16: Vec<u8> = "\u{feff}A\r\nB".encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(read(&[("1_a.sql", utf16)]).unwrap(), read(&[("1_a.sql", "A\nB\n")]).unwrap());
    }

    #[test]
    fn skipped_ambiguous_or_oversized_files_are_rejected() {
        let large = "x".repeat(BYTES_MAX);
        for (path, content, message) in [
            ("seed.sql", "", "seed.sql would never run"),
            ("3_backfill.go", "", "3_backfill.go would never run"),
            ("3_c/migration.ts", "", "3_c/migration.ts would never run"),
            ("old/3_c.sql", "", "old/3_c.sql would never run"),
            ("1_a.up.sql", "", "1_a.sql and 1_a.up.sql are two files of one migration"),
            ("1_a_down.sql", "", "1_a_down.sql seems to undo 1_a.sql"),
            ("3_a b.sql", "", "rename 3_a b.sql"),
            ("3_c.up/migration.sql", "", "rename 3_c.up/migration.sql"),
            ("3_c.sql", large.as_str(), "exceed the 1 MiB"),
            (JOURNAL, r#"{"entries": [{"tag": "1_a"}]}"#, "2_b.sql is not in meta/_journal.json"),
            (JOURNAL, r#"{"entries": [{"tag": "1_a"}, {"tag": "2_b"}, {"tag": "3_c"}]}"#, "3_c, which has no file"),
            (JOURNAL, r#"{"entries": [{"tag": "2_b"}, {"tag": "1_a"}]}"#, "the order in meta/_journal.json differs"),
        ] {
            let error = read(&[("1_a.sql", ""), ("2_b.sql", ""), (path, content)]).unwrap_err().to_string();
            assert!(error.contains(message), "{error}");
        }
    }
}
