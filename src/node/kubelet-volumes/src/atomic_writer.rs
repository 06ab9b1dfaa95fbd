//! Updates the files of a volume atomically, like upstream's `AtomicWriter`.
//!
//! ```text
//!   volume/..2026_11_24_02_30_00.123456789/key   the files
//!   volume/..data -> ..2026_11_24_02_30_00.…     replaced by rename
//!   volume/key -> ..data/key                     the path that containers open
//! ```

use std::{
    collections::BTreeSet,
    ffi::OsString,
    io,
    os::unix::fs::{PermissionsExt, chown, symlink},
    path::{Component, Path, PathBuf},
    time::{SystemTime, UNIX_EPOCH},
};

use super::payload::Payload;

const DATA: &str = "..data";
const DATA_NEW: &str = "..data_tmp";

/// Replaces the contents of `dir` with `files`. The relative `mount_points` hide files, and are neither created nor
/// removed.
pub(super) fn write(dir: &Path, files: &Payload, mount_points: &[PathBuf]) -> io::Result<()> {
    for path in files.keys() {
        validate_path(path)?;
    }

    std::fs::create_dir_all(dir)?;
    let old = std::fs::read_link(dir.join(DATA)).ok();
    if old.as_ref().is_some_and(|old| matches_payload(&dir.join(old), files)) {
        return sync_links(dir, Path::new(""), files, mount_points);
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
    sync_links(dir, Path::new(""), files, mount_points)?;
    if let Some(old) = old {
        std::fs::remove_dir_all(dir.join(old))?;
    }
    Ok(())
}

/// Creates the user-visible symlinks for the `files` in the subdirectory `prefix`, and removes stale ones.
fn sync_links(dir: &Path, prefix: &Path, files: &Payload, mount_points: &[PathBuf]) -> io::Result<()> {
    let child = |path: &Path| Some(path.strip_prefix(prefix).ok()?.iter().next()?.to_owned());
    let reserved: BTreeSet<OsString> = mount_points.iter().filter_map(|path| child(path)).collect();
    let desired: BTreeSet<OsString> = files.keys().filter_map(|path| child(Path::new(path))).collect();

    // The parents of a mount point are real directories, because the data directory is replaced.
    for parent in reserved.iter().map(|name| prefix.join(name)).filter(|path| !mount_points.contains(path)) {
        std::fs::create_dir_all(dir.join(&parent))?;
        sync_links(dir, &parent, files, mount_points)?;
    }

    let data: PathBuf = prefix.iter().map(|_| "..").chain([DATA]).collect();
    for path in desired.difference(&reserved).map(|name| prefix.join(name)) {
        let link = dir.join(&path);
        if std::fs::symlink_metadata(&link).is_err() {
            symlink(data.join(path), &link)?;
        }
    }

    for entry in std::fs::read_dir(dir.join(prefix))? {
        let name = entry?.file_name();
        let is_internal = prefix.as_os_str().is_empty() && name.as_encoded_bytes().starts_with(b"..");
        if !is_internal && !desired.contains(&name) && !reserved.contains(&name) {
            std::fs::remove_file(dir.join(prefix).join(name))?;
        }
    }
    Ok(())
}

/// Returns whether `dir` contains exactly `files`, with matching data and modes.
fn matches_payload(dir: &Path, files: &Payload) -> bool {
    let entries: walkdir::Result<Vec<_>> = walkdir::WalkDir::new(dir).min_depth(1).into_iter().collect();
    let count = entries.map(|entries| entries.iter().filter(|entry| !entry.file_type().is_dir()).count());

    let same = |path: &str, file: &super::payload::File| {
        let path = dir.join(path);
        std::fs::read(&path).is_ok_and(|data| data == file.data)
            && std::fs::metadata(&path).is_ok_and(|metadata| metadata.permissions().mode() & 0o7777 == file.mode)
    };
    count.is_ok_and(|count| count == files.len()) && files.iter().all(|(path, file)| same(path, file))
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

/// If the relative `path` is in the current version of `dir`, returns a path to it that also leads to later versions.
pub fn through_current(dir: &Path, path: &Path) -> Option<PathBuf> {
    let version = std::fs::read_link(dir.join(DATA)).ok()?;
    Some(Path::new(DATA).join(path.strip_prefix(version).ok()?))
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
        write(&dir, &files(&[("a", "1"), ("deep/b", "2")]), &[]).expect("the first write");
        assert_eq!(std::fs::read_to_string(dir.join("deep/b")).expect("b"), "2");

        let first = std::fs::read_link(dir.join(DATA)).expect("a link");
        write(&dir, &files(&[("a", "1"), ("deep/b", "2")]), &[]).expect("the same again");
        assert_eq!(std::fs::read_link(dir.join(DATA)).expect("a link"), first, "nothing changed");
        write(&dir, &files(&[("a", "3"), ("c", "4")]), &[]).expect("the second write");
        assert_eq!(std::fs::read_to_string(dir.join("a")).expect("a"), "3");
        assert_eq!(visible(&dir), ["a", "c"]);

        let entries = std::fs::read_dir(&dir).expect("the directory").count();
        assert_eq!(entries, 4, "a, c, ..data and one data directory");
    }

    #[test]
    fn mount_points_survive_updates_and_hide_files() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let dir = dir.path();
        let mount_points = ["a", "deep/inner"].map(PathBuf::from);
        let read = |path: &str| std::fs::read_to_string(dir.join(path)).ok();
        write(dir, &files(&[("a", "1"), ("deep/b", "2")]), &mount_points).expect("the first write");
        assert_eq!((read("a"), read("deep/b").as_deref()), (None, Some("2")));

        std::fs::write(dir.join("a"), "mounted").expect("a mount point");
        std::fs::create_dir(dir.join("deep/inner")).expect("a mount point");
        write(dir, &files(&[("deep/c/d", "3"), ("deep/inner/e", "4")]), &mount_points).expect("the second write");
        assert_eq!([read("a"), read("deep/c/d")], ["mounted", "3"].map(|text| Some(text.to_owned())));
        assert_eq!(visible(&dir.join("deep")), ["c", "inner"]);
        assert!(visible(&dir.join("deep/inner")).is_empty());
    }

    #[test]
    fn path_outside_volume_is_rejected() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        for path in ["../x", "/x", "a/../../x", "", "..data"] {
            assert!(write(dir.path(), &files(&[(path, "x")]), &[]).is_err(), "{path}");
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
                write(dir.path(), &files(&desired), &[]).expect("a write");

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
