//! What is mounted on this machine, and how it is taken away.

use std::{
    ffi::OsString,
    fs, io,
    os::unix::ffi::OsStringExt,
    path::{Path, PathBuf},
};

use rustix::{io::Errno, mount::UnmountFlags};

/// One mount of this process's view.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mounted {
    /// Where.
    pub place: PathBuf,
    /// What kind of file system.
    pub kind: String,
    /// Whether mounts below it are seen in other places too, and theirs here.
    pub shared: bool,
}

/// Everything that is mounted, in the order in which it was.
///
/// # Errors
/// When `/proc` is not there.
pub fn mounted() -> io::Result<Vec<Mounted>> {
    // Paths are bytes.
    let table = fs::read("/proc/self/mountinfo")?;
    Ok(table.split(|byte| *byte == b'\n').filter_map(parse).collect())
}

/// Takes away what is mounted at `folder` and below it, also where it is in use: whoever uses it keeps it.
///
/// # Errors
/// When the system refuses.
pub fn detach_below(folder: &Path) -> io::Result<()> {
    let mounted = mounted()?;
    for mount in mounted.iter().rev().filter(|mount| mount.place.starts_with(folder)) {
        match rustix::mount::unmount(&mount.place, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW) {
            // It went with one above it.
            Ok(()) | Err(Errno::INVAL | Errno::NOENT) => {}
            Err(errno) => return Err(io::Error::from(errno)),
        }
    }
    Ok(())
}

/// Whether `path` is on a mount whose mounts are seen elsewhere too.
pub fn is_shared(path: &Path, mounted: &[Mounted]) -> bool {
    let covers = mounted.iter().filter(|mount| path.starts_with(&mount.place));
    // Of two at the same place the later one is seen.
    covers.max_by_key(|mount| mount.place.as_os_str().len()).is_some_and(|mount| mount.shared)
}

/// `36 35 98:0 /root /place options shared:1 - kind source options`
fn parse(line: &[u8]) -> Option<Mounted> {
    let mut fields = line.split(|byte| *byte == b' ');
    let place = fields.nth(4)?;
    let mut shared = false;
    for field in fields.by_ref().skip(1) {
        if field == b"-" {
            break;
        }
        shared |= field.starts_with(b"shared:");
    }
    let kind = String::from_utf8_lossy(fields.next()?).into_owned();
    Some(Mounted { place: OsString::from_vec(unescaped(place)).into(), kind, shared })
}

/// A space stands there as `\040`.
fn unescaped(text: &[u8]) -> Vec<u8> {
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
    fn lines_are_read_with_their_escapes_and_propagation() {
        let line = br"36 35 98:0 /mnt1 /a\040b\134c rw,noatime master:1 shared:7 - ext3 /dev/root rw,errors=continue";
        let found = parse(line).expect("a mount");
        assert_eq!(found, Mounted { place: r"/a b\c".into(), kind: "ext3".to_owned(), shared: true });
        let line = b"22 1 0:5 / / rw,relatime - overlay overlay rw,lowerdir=/x";
        let root = parse(line).expect("a mount");
        assert!(!root.shared && root.kind == "overlay");
        assert_eq!(parse(b""), None);
        let table = [root, found];
        assert!(is_shared(Path::new(r"/a b\c/d"), &table));
        assert!(!is_shared(Path::new("/a"), &table));
    }

    #[test]
    fn what_is_mounted_below_goes_in_one_go() {
        test_support::require_root!();
        let folder = tempfile::tempdir().expect("a temporary folder");
        let [outer, inner] = ["a b", "a b/c"].map(|name| folder.path().join(name));
        for place in [&outer, &inner] {
            fs::create_dir(place).expect("a folder");
            rustix::mount::mount("tmpfs", place, "tmpfs", rustix::mount::MountFlags::empty(), c"").expect("mounted");
        }
        let count =
            || mounted().expect("a table").iter().filter(|mount| mount.place.starts_with(folder.path())).count();
        assert_eq!(count(), 2);
        let _in_use = fs::File::create(inner.join("file")).expect("a file");
        detach_below(folder.path()).expect("detached");
        assert_eq!(count(), 0);
        detach_below(folder.path()).expect("nothing is there");
    }
}
