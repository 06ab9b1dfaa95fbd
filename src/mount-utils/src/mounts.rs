//! Reading the mount table and unmounting recursively.

use std::{
    ffi::OsString,
    fs, io,
    os::unix::ffi::OsStringExt,
    path::{Path, PathBuf},
};

use rustix::{io::Errno, mount::UnmountFlags};

/// One entry of `/proc/self/mountinfo`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountInfo {
    /// The mount point, with octal escapes decoded.
    pub mount_point: PathBuf,
    /// The filesystem type, such as `tmpfs`.
    pub fs_type: String,
    /// Whether the mount has shared propagation.
    pub shared: bool,
}

/// Lists the mounts of this process's mount namespace, in mount order.
///
/// # Errors
/// Fails if `/proc/self/mountinfo` cannot be read.
pub fn mount_table() -> io::Result<Vec<MountInfo>> {
    // Paths need not be UTF-8.
    let table = fs::read("/proc/self/mountinfo")?;
    Ok(table.split(|byte| *byte == b'\n').filter_map(parse).collect())
}

/// Lazily unmounts (`MNT_DETACH`) everything at or under `dir`. Busy mounts are detached too, and open files stay
/// usable.
///
/// # Errors
/// Fails if the mount table cannot be read or an unmount fails.
pub fn unmount_under(dir: &Path) -> io::Result<()> {
    let table = mount_table()?;
    for mount in table.iter().rev().filter(|mount| mount.mount_point.starts_with(dir)) {
        match rustix::mount::unmount(&mount.mount_point, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW) {
            // Already detached together with a parent mount.
            Ok(()) | Err(Errno::INVAL | Errno::NOENT) => {}
            Err(errno) => return Err(io::Error::from(errno)),
        }
    }
    Ok(())
}

/// Whether the mount that contains `path` has shared propagation.
pub fn is_shared(path: &Path, table: &[MountInfo]) -> bool {
    let containing = table.iter().filter(|mount| path.starts_with(&mount.mount_point));
    // Of two mounts at the same mount point, the later one is visible.
    containing.max_by_key(|mount| mount.mount_point.as_os_str().len()).is_some_and(|mount| mount.shared)
}

/// Parses a line such as `36 35 98:0 /root /mount-point options shared:1 - fstype source options`.
fn parse(line: &[u8]) -> Option<MountInfo> {
    let mut fields = line.split(|byte| *byte == b' ');
    let mount_point = fields.nth(4)?;
    let mut shared = false;
    for field in fields.by_ref().skip(1) {
        if field == b"-" {
            break;
        }
        shared |= field.starts_with(b"shared:");
    }
    let fs_type = String::from_utf8_lossy(fields.next()?).into_owned();
    Some(MountInfo { mount_point: OsString::from_vec(unescape(mount_point)).into(), fs_type, shared })
}

/// Decodes octal escapes, such as `\040` for a space.
fn unescape(text: &[u8]) -> Vec<u8> {
    let mut plain = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((first, after)) = rest.split_first() {
        let digits = after.get(..3).filter(|_| *first == b'\\').and_then(|digits| std::str::from_utf8(digits).ok());
        match digits.and_then(|digits| u8::from_str_radix(digits, 8).ok()) {
            Some(byte) => {
                plain.push(byte);
                rest = &after[3..];
            }
            None => {
                plain.push(*first);
                rest = after;
            }
        }
    }

    plain
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mountinfo_escapes_and_propagation_are_parsed() {
        let line = br"36 35 98:0 /mnt1 /a\040b\134c rw,noatime master:1 shared:7 - ext3 /dev/root rw,errors=continue";
        let nested = parse(line).expect("valid line");
        assert_eq!(nested, MountInfo { mount_point: r"/a b\c".into(), fs_type: "ext3".to_owned(), shared: true });
        let line = b"22 1 0:5 / / rw,relatime - overlay overlay rw,lowerdir=/x";
        let root = parse(line).expect("valid line");
        assert!(!root.shared && root.fs_type == "overlay");
        assert_eq!(parse(b""), None);
        let table = [root, nested];
        assert!(is_shared(Path::new(r"/a b\c/d"), &table));
        assert!(!is_shared(Path::new("/a"), &table));
    }

    #[test]
    fn unmount_under_detaches_nested_and_busy_mounts() {
        test_support::require_root!();
        let dir = tempfile::tempdir().expect("create temp dir");
        let [outer, inner] = ["a b", "a b/c"].map(|name| dir.path().join(name));
        for mount_point in [&outer, &inner] {
            fs::create_dir(mount_point).expect("create dir");
            rustix::mount::mount("tmpfs", mount_point, "tmpfs", rustix::mount::MountFlags::empty(), c"")
                .expect("mount succeeds");
        }

        let count = || {
            mount_table()
                .expect("read mount table")
                .iter()
                .filter(|mount| mount.mount_point.starts_with(dir.path()))
                .count()
        };
        assert_eq!(count(), 2);

        let _in_use = fs::File::create(inner.join("file")).expect("create file");
        unmount_under(dir.path()).expect("detached");
        assert_eq!(count(), 0);
        unmount_under(dir.path()).expect("no mounts left");
    }
}
