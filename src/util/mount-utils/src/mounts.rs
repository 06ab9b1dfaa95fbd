//! Reading the mount table and unmounting recursively.

use std::{
    ffi::OsString,
    fs, io,
    os::unix::ffi::OsStringExt,
    path::{Path, PathBuf},
};

use fs_utils::confined_dir::proc_fd_path;
use rustix::{
    fs::{Mode, OFlags},
    io::Errno,
    mount::{MountPropagationFlags, UnmountFlags},
};

/// One entry of `/proc/self/mountinfo`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountInfo {
    /// The mount ID, which `statx` also reports.
    pub id: u64,
    /// The directory of the filesystem that is mounted: `/`, except for a bind mount.
    pub root: PathBuf,
    /// The mount point, with octal escapes decoded.
    pub mount_point: PathBuf,
    /// The filesystem type, such as `tmpfs`.
    pub fs_type: String,
    /// The peer group, if the mount is shared.
    pub peer_group: Option<u64>,
    /// The peer group from which the mount receives mounts and unmounts, if it is a slave.
    pub master: Option<u64>,
}

/// Lists the mounts of this process's mount namespace, in mount order.
///
/// # Errors
/// Fails if `/proc/self/mountinfo` cannot be read.
pub fn mount_table() -> io::Result<Vec<MountInfo>> {
    Ok(parse_table(&fs::read("/proc/self/mountinfo")?))
}

/// Parses a `mountinfo` file, whose paths need not be UTF-8.
pub fn parse_table(text: &[u8]) -> Vec<MountInfo> {
    text.split(|byte| *byte == b'\n').filter_map(parse).collect()
}

/// Unmounts everything at or under `dir`, as [`detach`] does.
///
/// # Errors
/// Fails if the mount table cannot be read or an unmount fails.
pub fn unmount_under(dir: &Path) -> io::Result<()> {
    let mut mount_points: Vec<_> = mount_table()?.into_iter().map(|mount| mount.mount_point).collect();
    mount_points.retain(|mount_point| mount_point.starts_with(dir));
    // Parents go first, because unmounting a submount of a shared mount would propagate.
    mount_points.sort();

    for mount_point in mount_points {
        // Mounts can be stacked, and a submount may be gone with its parent.
        while detach(&mount_point)? {}
    }
    Ok(())
}

/// Lazily unmounts (`MNT_DETACH`) the topmost mount at `mount_point` with its submounts. Open files stay usable. If it is a recursive
/// bind mount, the submounts of its source stay mounted. Returns whether anything was mounted.
///
/// # Errors
/// Fails if the process may not unmount.
pub fn detach(mount_point: &Path) -> io::Result<bool> {
    let detach = || {
        let mount = rustix::fs::open(mount_point, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?;
        rustix::mount::mount_change(proc_fd_path(&mount), MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
        rustix::mount::unmount(mount_point, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)
    };

    match detach() {
        Ok(()) => Ok(true),
        Err(Errno::INVAL | Errno::NOENT | Errno::NOTDIR) => Ok(false),
        Err(errno) => Err(errno.into()),
    }
}

/// Whether the mount that contains `path` has shared propagation.
pub fn is_shared(path: &Path, table: &[MountInfo]) -> bool {
    let containing = table.iter().filter(|mount| path.starts_with(&mount.mount_point));
    // Of two mounts at the same mount point, the later one is visible.
    containing.max_by_key(|mount| mount.mount_point.as_os_str().len()).is_some_and(|mount| mount.peer_group.is_some())
}

/// Gives `dir` shared propagation if it lacks it, by bind-mounting it onto itself.
///
/// # Errors
/// Fails if `dir` does not exist or the process may not mount.
pub fn ensure_shared(dir: &Path) -> io::Result<()> {
    let dir = dir.canonicalize()?;
    if is_shared(&dir, &mount_table()?) {
        return Ok(());
    }

    if !is_mount_point(&dir)? {
        rustix::mount::mount_bind_recursive(&dir, &dir)?;
    }
    Ok(rustix::mount::mount_change(&dir, MountPropagationFlags::SHARED | MountPropagationFlags::REC)?)
}

/// Whether something is mounted at `path`. It does not access that filesystem, which may be unresponsive.
///
/// # Errors
/// Fails if the mount table or the parent of `path` cannot be read.
pub fn is_mount_point(path: &Path) -> io::Result<bool> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { return Ok(path == Path::new("/")) };
    let path = match parent.canonicalize() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        parent => parent?.join(name),
    };
    Ok(mount_table()?.iter().any(|mount| mount.mount_point == path))
}

/// Parses a line such as `36 35 98:0 /root /mount-point options shared:1 - fstype source options`.
fn parse(line: &[u8]) -> Option<MountInfo> {
    let mut fields = line.split(|byte| *byte == b' ');
    let id = number(fields.next()?)?;
    let root = path(fields.nth(2)?);
    let mount_point = path(fields.next()?);

    let mut peer_group = None;
    let mut master = None;
    for field in fields.by_ref().skip(1).take_while(|field| *field != b"-") {
        if let Some(group) = field.strip_prefix(b"shared:") {
            peer_group = number(group);
        } else if let Some(group) = field.strip_prefix(b"master:") {
            master = number(group);
        }
    }

    let fs_type = String::from_utf8_lossy(fields.next()?).into_owned();
    Some(MountInfo { id, root, mount_point, fs_type, peer_group, master })
}

fn number(field: &[u8]) -> Option<u64> {
    std::str::from_utf8(field).ok()?.parse().ok()
}

fn path(field: &[u8]) -> PathBuf {
    OsString::from_vec(unescape(field)).into()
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
        let expected = MountInfo {
            id: 36,
            root: "/mnt1".into(),
            mount_point: r"/a b\c".into(),
            fs_type: "ext3".to_owned(),
            peer_group: Some(7),
            master: Some(1),
        };
        assert_eq!(nested, expected);

        let line = b"22 1 0:5 / / rw,relatime - overlay overlay rw,lowerdir=/x";
        let root = parse(line).expect("valid line");
        assert!(root.peer_group.is_none() && root.master.is_none() && root.fs_type == "overlay");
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
