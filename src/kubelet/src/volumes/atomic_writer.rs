//! Updates the files of a volume atomically, like upstream's `AtomicWriter`.
//!
//! ```text
//!   volume/..2026_11_24_02_30_00.123456789/key   the files
//!   volume/..data -> ..2026_11_24_02_30_00.…     replaced by rename
//!   volume/key -> ..data/key                     the path that containers open
//! ```

use std::{
    collections::BTreeSet,
    io,
    os::unix::fs::{PermissionsExt, chown, symlink},
    path::{Component, Path},
    time::{SystemTime, UNIX_EPOCH},
};

use super::payload::Payload;

const DATA: &str = "..data";
const DATA_NEW: &str = "..data_tmp";

/// Replaces the contents of `dir` with `files`.
pub(super) fn write(dir: &Path, files: &Payload) -> io::Result<()> {
    for path in files.keys() {
        validate_path(path)?;
    }

    std::fs::create_dir_all(dir)?;
    let old = std::fs::read_link(dir.join(DATA)).ok();
    if old.as_ref().is_some_and(|old| matches_payload(&dir.join(old), files)) {
        return sync_links(dir, files);
    }

    let new = new_name(dir);
    let staged = dir.join(&new);
    std::fs::create_dir(&staged)?;

    // Propagate the setgid bit of an `fsGroup` volume.
    let setgid = std::fs::metadata(dir)?.permissions().mode() & 0o2000;
    std::fs::set_permissions(&staged, std::fs::Permissions::from_mode(0o755 | setgid))?;

    for (path, file) in files {
        let target = staged.join(path);
        if let Some(parent) = target.parent() {
            std::fs::create_dir_all(parent)?;
        }
        std::fs::write(&target, &file.data)?;
        chown(&target, file.owner, None)?;
        std::fs::set_permissions(&target, std::fs::Permissions::from_mode(file.mode))?;
    }

    let link = dir.join(DATA_NEW);
    let _ = std::fs::remove_file(&link);
    symlink(&new, &link)?;
    std::fs::rename(&link, dir.join(DATA))?;
    sync_links(dir, files)?;
    if let Some(old) = old {
        std::fs::remove_dir_all(dir.join(old))?;
    }
    Ok(())
}

/// Creates the user-visible symlinks for `files` and removes stale ones.
fn sync_links(dir: &Path, files: &Payload) -> io::Result<()> {
    let desired: BTreeSet<&str> = files.keys().filter_map(|path| path.split('/').next()).collect();
    for name in &desired {
        let link = dir.join(name);
        if std::fs::symlink_metadata(&link).is_err() {
            symlink(Path::new(DATA).join(name), &link)?;
        }
    }

    for entry in std::fs::read_dir(dir)? {
        let name = entry?.file_name();
        let name = name.to_string_lossy();
        if !name.starts_with("..") && !desired.contains(name.as_ref()) {
            std::fs::remove_file(dir.join(name.as_ref()))?;
        }
    }
    Ok(())
}

/// Returns whether `dir` contains exactly `files`, with matching data and modes.
fn matches_payload(dir: &Path, files: &Payload) -> bool {
    fn count(dir: &Path) -> io::Result<usize> {
        let mut sum = 0;
        for entry in std::fs::read_dir(dir)? {
            let entry = entry?;
            sum += if entry.file_type()?.is_dir() { count(&entry.path())? } else { 1 };
        }
        Ok(sum)
    }

    let same = |path: &str, file: &super::payload::File| {
        let path = dir.join(path);
        std::fs::read(&path).is_ok_and(|data| data == file.data)
            && std::fs::metadata(&path).is_ok_and(|metadata| metadata.permissions().mode() & 0o7777 == file.mode)
    };
    count(dir).is_ok_and(|count| count == files.len()) && files.iter().all(|(path, file)| same(path, file))
}

/// Returns an unused directory name. Only uniqueness matters, so it uses the mtime instead of a clock.
fn new_name(dir: &Path) -> String {
    let stamp = std::fs::metadata(dir).and_then(|metadata| metadata.modified()).unwrap_or(SystemTime::UNIX_EPOCH);
    let base = stamp.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
    (0u32..)
        .map(|attempt| format!("..{base}.{attempt}"))
        .find(|name| !dir.join(name).exists())
        .unwrap_or_else(|| format!("..{base}"))
}

fn validate_path(path: &str) -> io::Result<()> {
    let mut parts = Path::new(path).components();
    let plain = parts.all(|part| matches!(part, Component::Normal(_)));
    if path.is_empty() || !plain || path.starts_with("..") {
        let message = format!("invalid path {path:?}: must be relative and inside the volume");
        return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{super::payload::File, *};

    fn files(list: &[(&str, &str)]) -> Payload {
        let file = |data: &str| File { data: data.as_bytes().to_vec(), mode: 0o640, owner: None };
        list.iter().map(|(path, data)| ((*path).to_owned(), file(data))).collect()
    }

    fn visible(dir: &Path) -> Vec<String> {
        let mut names: Vec<String> = std::fs::read_dir(dir)
            .expect("the directory")
            .map(|entry| entry.expect("an entry").file_name().to_string_lossy().into_owned())
            .filter(|name| !name.starts_with(".."))
            .collect();
        names.sort();
        names
    }

    #[test]
    fn write_replaces_files_and_removes_stale_ones() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let dir = dir.path().join("volume");
        write(&dir, &files(&[("a", "1"), ("deep/b", "2")])).expect("the first write");
        assert_eq!(std::fs::read_to_string(dir.join("deep/b")).expect("b"), "2");

        let first = std::fs::read_link(dir.join(DATA)).expect("a link");
        write(&dir, &files(&[("a", "1"), ("deep/b", "2")])).expect("the same again");
        assert_eq!(std::fs::read_link(dir.join(DATA)).expect("a link"), first, "nothing changed");
        write(&dir, &files(&[("a", "3"), ("c", "4")])).expect("the second write");
        assert_eq!(std::fs::read_to_string(dir.join("a")).expect("a"), "3");
        assert_eq!(visible(&dir), ["a", "c"]);

        let entries = std::fs::read_dir(&dir).expect("the directory").count();
        assert_eq!(entries, 4, "a, c, ..data and one data directory");
    }

    #[test]
    fn path_outside_volume_is_rejected() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        for path in ["../x", "/x", "a/../../x", "", "..data"] {
            assert!(write(dir.path(), &files(&[(path, "x")])).is_err(), "{path}");
        }
    }

    proptest::proptest! {
        #[test]
        fn directory_matches_last_write(
            writes in proptest::collection::vec(
                proptest::collection::btree_map("[a-c](/[d-e])?", "[xy]{0,3}", 0..4), 1..5)
        ) {
            let dir = tempfile::tempdir().expect("a temporary directory");
            for desired in writes {
                // `a` cannot be both a file and a directory.
                let flat: Vec<&str> = desired.keys().map(String::as_str).filter(|path| !path.contains('/')).collect();
                let desired: Vec<(&str, &str)> = desired
                    .iter()
                    .filter(|(path, _)| !path.contains('/') || !flat.contains(&&path[..1]))
                    .map(|(path, data)| (path.as_str(), data.as_str()))
                    .collect();
                write(dir.path(), &files(&desired)).expect("a write");

                for (path, data) in &desired {
                    let found = std::fs::read_to_string(dir.path().join(path));
                    let found = found.ok();
                    proptest::prop_assert_eq!(found.as_deref(), Some(*data));
                }

                let tops: BTreeSet<&str> = desired.iter().filter_map(|(path, _)| path.split('/').next()).collect();
                proptest::prop_assert_eq!(visible(dir.path()), tops.into_iter().collect::<Vec<_>>());
            }
        }
    }
}
