//! Small text files with a second, checksummed copy, from which they are restored after damage.
//!
//! ```text
//!   NAME         the content, in its owner's format
//!   NAME.copy    a line with the CRC-32 of the rest, a line with the inode and birth time of NAME, and the content
//! ```
//!
//! The owner calls [`repair`] before it first reads `NAME`, which is restored if it is missing or invalid. So a file
//! whose absence has a meaning should not be mirrored: an earlier release removes it and leaves the copy.
//!
//! A valid file that differs from its copy need not be damaged: an earlier release or an administrator may have changed
//! it, and a power cut may separate the two writes. Every release replaces a file with a new inode, whereas damage keeps
//! the inode. So a valid file is restored only if it has the recorded inode, and ends in the middle of a line or differs
//! in one short run of bytes.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use crate::{files, ignore_not_found, repairs};

/// The longest run of changed bytes that counts as damage in a file that is still valid.
const BURST_BYTES_MAX: usize = 16;
/// Linux's `EIO`, and `EBADMSG` and `EUCLEAN`, which file systems return for a bad checksum or structure.
const DAMAGE_ERRNOS: [i32; 3] = [5, 74, 117];

/// Replaces a file as [`files::write_private`] does, and then its copy.
///
/// # Errors
/// Fails if the file cannot be written. Without space for the copy, there is none until the next [`repair`].
pub fn write(path: &Path, content: &[u8]) -> io::Result<()> {
    files::write_private(path, content)?;
    write_copy(path, content);
    Ok(())
}

/// Removes a file and its copy, if they exist.
///
/// # Errors
/// Fails if either cannot be removed.
pub fn remove(path: &Path) -> io::Result<()> {
    ignore_not_found(fs::remove_file(copy_path(path)))?;
    ignore_not_found(fs::remove_file(path))
}

/// Whether a file or its copy exists.
pub fn exists(path: &Path) -> bool {
    path.exists() || copy_path(path).exists()
}

/// Restores a damaged file from its copy, or the copy from the file. A damaged file without a copy is set aside, so its
/// owner finds none. Failures are logged, because the owner's read reports those that matter.
pub fn repair(path: &Path, is_valid: impl Fn(&str) -> bool) {
    if let Err(error) = try_repair(path, &is_valid) {
        tracing::warn!(%error, path = %path.display(), "failed to check or repair a file");
    }
}

/// Whether a failed read means that the data is lost, and not that it is inaccessible for now.
pub fn is_damage(error: &io::Error) -> bool {
    let is_bad_medium = error.raw_os_error().is_some_and(|errno| DAMAGE_ERRNOS.contains(&errno));
    error.kind() == io::ErrorKind::InvalidData || (cfg!(target_os = "linux") && is_bad_medium)
}

fn try_repair(path: &Path, is_valid: &dyn Fn(&str) -> bool) -> io::Result<()> {
    let stored_copy = read(&copy_path(path))?;
    let (mirrored_id, copy) = stored_copy.as_deref().and_then(decode).unzip();
    let is_same_file = mirrored_id == Some(file_id(path).as_bytes());
    let content = read(path)?;
    if content.as_deref() == copy && (is_same_file || copy.is_none()) {
        return Ok(());
    }

    let is_intact = |content: &&[u8]| {
        let is_text = !content.contains(&0) && str::from_utf8(content).is_ok_and(is_valid);
        is_text && !copy.is_some_and(|copy| is_same_file && is_damaged_version(content, copy))
    };
    match (content.as_deref().filter(is_intact), copy) {
        (Some(content), _) => {
            if stored_copy.is_some() && copy.is_none() {
                repairs::record(&copy_path(path), "its checksum is wrong", "wrote it again");
            }
            write_copy(path, content);
        }
        (None, Some(copy)) => {
            write(path, copy)?;
            let cause = if content.is_some() { "it is corrupt" } else { "it is missing" };
            repairs::record(path, cause, "restored it from its copy");
        }
        (None, None) => repairs::set_aside(path, "it is corrupt, and has no copy", "started without it")?,
    }
    Ok(())
}

/// Returns `None` for a missing file. A file on a bad block reads as one NUL, which is valid neither as text nor as a copy.
fn read(path: &Path) -> io::Result<Option<Vec<u8>>> {
    match fs::read(path) {
        Err(error) if is_damage(&error) => Ok(Some(vec![0])),
        result => ignore_not_found(result.map(Some)),
    }
}

/// Whether `content`, which differs from `original`, is a truncation of it or has one short run of other bytes.
fn is_damaged_version(content: &[u8], original: &[u8]) -> bool {
    if content.len() != original.len() {
        return original.starts_with(content) && !content.ends_with(b"\n");
    }

    let pairs = || content.iter().zip(original);
    let first = pairs().position(|(found, expected)| found != expected);
    let last = pairs().rposition(|(found, expected)| found != expected);
    first.zip(last).is_some_and(|(first, last)| last - first < BURST_BYTES_MAX)
}

fn write_copy(path: &Path, content: &[u8]) {
    let copy = copy_path(path);
    let body = [file_id(path).as_bytes(), b"\n", content].concat();
    if let Err(error) = files::write_private(&copy, &[header(&body).as_bytes(), body.as_slice()].concat()) {
        tracing::warn!(%error, path = %copy.display(), "failed to write the copy of a file");
        // An outdated copy must not be restored.
        let _ = fs::remove_file(&copy);
    }
}

/// Returns the [`file_id`] and the content.
fn decode(copy: &[u8]) -> Option<(&[u8], &[u8])> {
    let (found, body) = copy.split_at_checked(header(b"").len())?;
    let newline = body.iter().position(|&byte| byte == b'\n')?;
    (found == header(body).as_bytes()).then_some((&body[..newline], &body[newline + 1..]))
}

/// Changes when the file is replaced. The birth time is needed because ext4 reuses an inode number at once.
#[cfg(target_os = "linux")]
fn file_id(path: &Path) -> String {
    use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

    statx(CWD, path, AtFlags::empty(), StatxFlags::INO | StatxFlags::BTIME)
        .map(|data| format!("{} {}.{:09}", data.stx_ino, data.stx_btime.tv_sec, data.stx_btime.tv_nsec))
        .unwrap_or_default()
}

/// Nodes run only on Linux.
#[cfg(not(target_os = "linux"))]
fn file_id(_path: &Path) -> String {
    String::new()
}

fn header(content: &[u8]) -> String {
    format!("{:08x}\n", crc32fast::hash(content))
}

fn copy_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".copy");
    name.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONTENT: &str = "123456789";

    #[test]
    fn stored_copy_is_restored() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("name");
        fs::write(copy_path(&path), "a89fbc84\n12 1767323045.000000006\n123456789").unwrap();

        repair(&path, |_| true);

        assert_eq!(fs::read_to_string(&path).unwrap(), CONTENT);
    }

    #[test]
    fn any_damage_to_the_file_or_its_copy_is_repaired() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("name");
        write(&path, CONTENT.as_bytes()).unwrap();
        let assert_repaired = || {
            repair(&path, |_| true);
            assert_eq!(fs::read_to_string(&path).unwrap(), CONTENT);
            let copy = fs::read(copy_path(&path)).unwrap();
            assert_eq!(decode(&copy), Some((file_id(&path).as_bytes(), CONTENT.as_bytes())));
        };

        for file in [path.clone(), copy_path(&path)] {
            let intact = fs::read(&file).unwrap();
            fs::remove_file(&file).unwrap();
            assert_repaired();
            for offset in 0..intact.len() {
                fs::write(&file, &intact[..offset]).unwrap();
                assert_repaired();

                let mut flipped = intact.clone();
                flipped[offset] ^= 1 << (offset % 8);
                fs::write(&file, flipped).unwrap();
                assert_repaired();
            }
        }
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn file_that_an_earlier_release_replaced_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("name");
        write(&path, b"10.42.1.0/24,fd00::/64").unwrap();

        for replacement in ["10.42.3.0/24,fd00::/64", "10.42.3.0/24"] {
            files::write_private(&path, replacement.as_bytes()).unwrap();
            repair(&path, |_| true);
            assert_eq!(fs::read_to_string(&path).unwrap(), replacement);
        }

        fs::write(&path, "10.42.2.0/24").unwrap();
        repair(&path, |_| true);
        assert_eq!(fs::read_to_string(&path).unwrap(), "10.42.3.0/24", "the copy is up to date");
    }

    #[test]
    fn invalid_file_without_a_copy_is_set_aside() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("name");
        fs::write(&path, "invalid").unwrap();

        repair(&path, |_| false);

        assert!(!exists(&path));
        assert_eq!(fs::read_to_string(dir.path().join("name.damaged")).unwrap(), "invalid");
    }

    #[test]
    fn removed_file_is_not_restored() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("name");
        write(&path, CONTENT.as_bytes()).unwrap();

        remove(&path).unwrap();
        repair(&path, |_| true);

        assert!(!exists(&path));
    }
}
