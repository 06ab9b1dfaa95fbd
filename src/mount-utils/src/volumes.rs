//! Parts of volumes (`subPath`): how a kubelet names them, and how a runtime opens them.
//!
//! Containers write to their volumes, and one of them can put a link to the node's files in the place of a part after the
//! kubelet has looked. So no part is opened by its name alone: the name says where the volume ends,
//! `/the/volume/./the/part`, which for everybody else is the same place, and the part is opened as seen from the volume.

use std::{
    ffi::OsStr,
    fs::{self, File},
    io,
    os::{fd::OwnedFd, unix::ffi::OsStrExt},
    path::{Component, Path, PathBuf},
};

use fs_utils::inside::{Folder, Links, name_of};
use rustix::{
    fs::{FileType, OFlags, fstat},
    io::Errno,
    mount::mount_bind_recursive,
};

const BORDER: &[u8] = b"/./";

/// The name of a volume, without what would make a part of it.
pub fn name_of_volume(volume: &Path) -> PathBuf {
    volume.components().collect()
}

/// The name of a part of a volume.
pub fn name_of_part(volume: &Path, part: &Path) -> PathBuf {
    let part = part.components().filter(|component| *component != Component::CurDir);
    name_of_volume(volume).join(".").join(part.collect::<PathBuf>())
}

/// Whether that is the name of a part of a volume.
pub fn is_part(name: &Path) -> bool {
    parted(name).is_some()
}

/// Opens the part of a volume that has that name, for its [name](fs_utils::inside::name_of); `None` for whatever is no
/// part of a volume.
///
/// # Errors
/// When it is not there, or leads out of its volume.
pub fn open_part(name: &Path) -> Option<io::Result<OwnedFd>> {
    let [volume, part] = parted(name)?;
    let open = || match Folder::open(volume, Links::Beneath)?.find(part, OFlags::PATH) {
        Err(Errno::XDEV) => Err(leads_out()),
        found => Ok(found?),
    };
    Some(open())
}

/// Shows a part that is [open](open_part) at `place`, which is made for it and must not be there.
///
/// # Errors
/// When the system refuses: only root mounts.
pub fn bind_part(part: &OwnedFd, place: &Path) -> io::Result<()> {
    if FileType::from_raw_mode(fstat(part)?.st_mode).is_dir() {
        fs::create_dir(place)?;
    } else {
        File::create_new(place)?;
    }
    Ok(mount_bind_recursive(name_of(part), place)?)
}

/// The volume, and the way to the part in it.
fn parted(name: &Path) -> Option<[&Path; 2]> {
    let bytes = name.as_os_str().as_bytes();
    let border = bytes.windows(BORDER.len()).position(|window| window == BORDER)?;
    Some([&bytes[..border.max(1)], &bytes[border + BORDER.len()..]].map(|path| Path::new(OsStr::from_bytes(path))))
}

/// Why a part is none.
pub fn leads_out() -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, "it leads out of the volume")
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn parts_are_told_from_volumes_and_found_in_them() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let volume = folder.path().canonicalize().expect("its name").join("volume");
        fs::create_dir_all(volume.join("a/b")).expect("a folder");
        symlink("a/b", volume.join("near")).expect("a link");
        symlink("/etc", volume.join("out")).expect("a link");
        let found = |part: &str| {
            let opened = open_part(&name_of_part(&volume, Path::new(part))).expect("it is a part");
            opened.map(|part| fs::read_link(name_of(&part)).expect("its name"))
        };
        for part in ["a/b", "./a/./b/", "near"] {
            assert_eq!(found(part).expect(part), volume.join("a/b"), "{part}");
        }
        assert_eq!(found("out").expect_err("refused").to_string(), "it leads out of the volume");
        assert!(found("none").is_err());
        // Others find it too.
        assert!(name_of_part(&volume, Path::new("a/b")).is_dir());
        assert!(open_part(&name_of_volume(&volume.join("./a"))).is_none());
        let root = open_part(&name_of_part(Path::new("/"), Path::new("etc"))).expect("it is a part").expect("opened");
        assert_eq!(fs::read_link(name_of(&root)).expect("its name"), Path::new("/etc"));
    }
}
