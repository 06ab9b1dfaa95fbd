//! Anonymous volumes: the paths that an image declares with `VOLUME`.
//!
//! As in containerd, each is a copy of the image's directory, and is removed with the container. It is writable despite a read-only
//! root, and is not on overlayfs, which nested container engines depend on.
//!
//! The paths and the image's symlinks are untrusted (CVE-2022-23648), so both are resolved within the container's root. No process
//! uses that root yet, so it cannot change meanwhile.

use std::{
    collections::{BTreeSet, HashMap},
    fs::{self, File, Metadata, Permissions},
    io,
    os::unix::fs::{MetadataExt, PermissionsExt, lchown, symlink},
    path::{Path, PathBuf},
};

use fs_utils::ignore_not_found;
use rustix::fs::{AtFlags, CWD, FileType, Mode, Timespec};
use serde_json::Value;
use walkdir::WalkDir;

use crate::{
    ImageError, LinuxImage, Store,
    image_root::resolve,
    layers::metadata::{copy_metadata, times},
};

/// The subdirectory of the container's directory.
const VOLUMES_DIR: &str = "anonymous-volumes";
/// The runtime mounts file systems at these paths.
const SYSTEM_DIRS: [&str; 3] = ["dev", "proc", "sys"];

/// A directory to bind-mount over that of the image.
#[derive(Debug)]
pub struct AnonymousVolume {
    /// The mount point. It is absolute and has no symlinks.
    pub container_path: String,
    /// The mount's source, which [`AnonymousVolume::create`] creates.
    pub host_path: PathBuf,
    /// The mount point on the host. It may be missing.
    original: PathBuf,
}

impl Store {
    /// Returns the anonymous volumes of the container in `dir`, whose root file system is mounted at `root`. None of them hides
    /// the container's other `mounts`, or any part of one.
    ///
    /// # Errors
    /// Fails if the image's files cannot be read.
    pub fn anonymous_volumes(
        &self,
        image: &LinuxImage,
        root: &Path,
        dir: &Path,
        mounts: &[&Path],
    ) -> Result<Vec<AnonymousVolume>, ImageError> {
        let declared = self.declared_volumes(image).unwrap_or_else(|error| {
            tracing::warn!(%error, image = %image.record.id, "failed to read the image's config; ignoring its volumes");
            Vec::new()
        });
        // A path that cannot be resolved, such as a symlink loop, is no mount point.
        let paths: BTreeSet<_> = declared.iter().filter_map(|path| resolve(root, Path::new(path)).ok()).collect();
        let mounts: Vec<_> = mounts.iter().filter_map(|mount| Some((mount, resolve(root, mount).ok()?))).collect();

        let mut volumes = Vec::new();
        for path in paths {
            let is_system = path.as_os_str().is_empty() || SYSTEM_DIRS.iter().any(|name| path.starts_with(name));
            // Mounts are ordered by the depth of their paths as written, so one that enters through a symlink may come first.
            let hides_mount = mounts.iter().any(|(written, resolved)| {
                let is_earlier = written.components().count() <= Path::new("/").join(&path).components().count();
                path.starts_with(resolved) || (resolved.starts_with(&path) && is_earlier)
            });
            let original = root.join(&path);
            let is_file = ignore_not_found(fs::symlink_metadata(&original).map(|data| !data.is_dir()));
            if is_system || hides_mount || is_file.map_err(ImageError::io("stat", &original))? {
                continue;
            }

            let Some(container_path) = path.to_str().map(|path| format!("/{path}")) else { continue };
            let host_path = dir.join(VOLUMES_DIR).join(volumes.len().to_string());
            volumes.push(AnonymousVolume { container_path, host_path, original });
        }
        Ok(volumes)
    }

    /// Reads the config blob, because the index does not have this field.
    fn declared_volumes(&self, image: &LinuxImage) -> Result<Vec<String>, ImageError> {
        // The only other blob is the manifest.
        let Some(digest) = image.record.blobs.iter().find(|blob| **blob != image.record.id) else {
            return Ok(Vec::new());
        };
        let config: Value = serde_json::from_slice(&self.blobs.read(digest)?).unwrap_or_default();
        Ok(config["config"]["Volumes"].as_object().into_iter().flatten().map(|(path, _)| path.clone()).collect())
    }
}

impl AnonymousVolume {
    /// Copies the image's directory. If there is none, the volume is empty and belongs to `root_id`, the host UID and GID of the
    /// container's root user.
    ///
    /// # Errors
    /// Fails on an I/O error, such as a full disk.
    pub fn create(&self, root_id: u32) -> Result<(), ImageError> {
        let create = || {
            fs::create_dir_all(&self.host_path)?;
            if let Some(data) = ignore_not_found(fs::symlink_metadata(&self.original).map(Some))? {
                return copy_tree(&self.original, &self.host_path, data);
            }
            lchown(&self.host_path, Some(root_id), Some(root_id))?;
            fs::set_permissions(&self.host_path, Permissions::from_mode(0o755))
        };
        create().map_err(ImageError::io("copy the image's volume", &self.container_path))
    }
}

/// Copies the directory `from`, whose metadata is `data`, to the empty directory `to`. Like `cp -a`, it follows no symlink.
fn copy_tree(from: &Path, to: &Path, data: Metadata) -> io::Result<()> {
    let mut hard_links: HashMap<_, PathBuf> = HashMap::new();
    let mut dirs = vec![(from.to_owned(), to.to_owned(), data)];
    for entry in WalkDir::new(from).min_depth(1) {
        let entry = entry?;
        let data = entry.metadata()?;
        let target = to.join(entry.path().strip_prefix(from).expect("the walk starts there"));
        let inode = (data.dev(), data.ino());
        if data.is_dir() {
            fs::create_dir(&target)?;
            dirs.push((entry.into_path(), target, data));
        } else if let Some(first) = hard_links.get(&inode) {
            fs::hard_link(first, &target)?;
        } else {
            copy_file(entry.path(), &target, &data)?;
            hard_links.extend((data.nlink() > 1).then_some((inode, target)));
        }
    }

    for (from, to, data) in dirs.into_iter().rev() {
        // New entries would change the mtime, and inherit a default ACL.
        copy_metadata(File::open(&to)?, &from, &data)?;
        copy_mtime(&to, &data)?;
    }
    Ok(())
}

/// Copies anything but a directory.
fn copy_file(from: &Path, to: &Path, data: &Metadata) -> io::Result<()> {
    if data.is_file() {
        let mut copy = File::create_new(to)?;
        io::copy(&mut File::open(from)?, &mut copy)?;
        copy_metadata(copy, from, data)?;
    } else if data.is_symlink() {
        symlink(fs::read_link(from)?, to)?;
        lchown(to, Some(data.uid()), Some(data.gid()))?;
    } else {
        rustix::fs::mknodat(CWD, to, FileType::from_raw_mode(data.mode()), Mode::empty(), data.rdev())?;
        lchown(to, Some(data.uid()), Some(data.gid()))?;
        fs::set_permissions(to, data.permissions())?;
    }
    copy_mtime(to, data)
}

fn copy_mtime(to: &Path, data: &Metadata) -> io::Result<()> {
    let modified = Timespec { tv_sec: data.mtime(), tv_nsec: data.mtime_nsec() };
    Ok(rustix::fs::utimensat(CWD, to, &times(modified), AtFlags::SYMLINK_NOFOLLOW)?)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use component_base::SystemClock;
    use rustix::fs::XattrFlags;
    use serde_json::{Map, json};

    use super::*;
    use crate::{
        Config, ResolvedImage,
        testing::{COMPILER, image, listing},
    };

    /// Returns the volumes of a container whose root is `dir/root`, and whose image declares `declared`.
    async fn volumes(dir: &Path, declared: &[&str], mounts: &[&str]) -> Vec<AnonymousVolume> {
        let declared: Map<_, _> = declared.iter().map(|path| ((*path).to_owned(), json!({}))).collect();
        let layer = crate::testing::layer(&[]);
        image(&[layer], json!({"Cmd": ["sh"], "Volumes": declared})).write_to(&dir.join("layout"));
        let store = Store::open(Config::new(dir.join("images"), COMPILER, Arc::new(SystemClock))).expect("a store");
        store.import(&dir.join("layout"), "a.b/c:v1").await.expect("import succeeds");

        let Ok(ResolvedImage::Linux(image)) = store.resolve("a.b/c:v1").await else { panic!("not a Linux image") };
        let mounts: Vec<_> = mounts.iter().map(Path::new).collect();
        store.anonymous_volumes(&image, &dir.join("root"), dir, &mounts).expect("the root is readable")
    }

    fn paths(volumes: &[AnonymousVolume]) -> Vec<&str> {
        volumes.iter().map(|volume| volume.container_path.as_str()).collect()
    }

    #[tokio::test]
    async fn copy_preserves_file_types_links_and_metadata() {
        test_support::require_root!();
        let dir = tempfile::tempdir().expect("a temporary directory");
        let data = dir.path().join("root/data");
        fs::create_dir_all(data.join("sub")).expect("a directory");
        fs::write(data.join("sub/file"), "content").expect("a file");
        fs::hard_link(data.join("sub/file"), data.join("same")).expect("a hard link");
        symlink(dir.path(), data.join("outside")).expect("a symlink");
        rustix::fs::mkfifoat(CWD, data.join("pipe"), Mode::from_raw_mode(0o640)).expect("a FIFO");
        for path in ["", "sub", "sub/file", "outside", "pipe"] {
            lchown(data.join(path), Some(70), Some(71)).expect("chown succeeds");
        }
        fs::set_permissions(data.join("same"), Permissions::from_mode(0o4750)).expect("chmod succeeds");
        // Not every file system has xattrs.
        let _ = rustix::fs::setxattr(data.join("same"), "user.origin", b"image", XattrFlags::empty());

        let volumes = volumes(dir.path(), &["/data/", "/missing"], &[]).await;
        volumes.iter().try_for_each(|volume| volume.create(65536)).expect("the copy succeeds");

        assert_eq!(listing(&volumes[0].host_path), listing(&data));
        let owners = volumes.iter().map(|volume| fs::metadata(&volume.host_path).expect("a directory").uid());
        assert_eq!(Vec::from_iter(owners), [70, 65536]);
    }

    #[tokio::test]
    async fn paths_resolve_within_the_root_and_skip_system_directories() {
        test_support::require_root!();
        let dir = tempfile::tempdir().expect("a temporary directory");
        let root = dir.path().join("root");
        fs::create_dir(&root).expect("a directory");
        fs::write(root.join("file"), "").expect("a file");
        for (link, target) in [("absolute", "/etc"), ("up", "../.."), ("loop", "loop"), ("kernel", "/proc/sys")] {
            symlink(target, root.join(link)).expect("a symlink");
        }

        let resolved = ["/absolute", "/up/etc", "/../../usr", "relative"];
        let skipped = ["/", "", "/up", "/loop", "/kernel", "/sys/fs/cgroup", "/file", "/file/below", "/nul\0"];
        let volumes = volumes(dir.path(), &[&resolved[..], &skipped].concat(), &[]).await;

        assert_eq!(paths(&volumes), ["/etc", "/relative", "/usr"]);
        for volume in volumes {
            volume.create(0).expect("the copy succeeds");
            assert!(listing(&volume.host_path).is_empty(), "{volume:?}");
        }
    }

    #[tokio::test]
    async fn volumes_never_hide_a_mount() {
        test_support::require_root!();
        let dir = tempfile::tempdir().expect("a temporary directory");
        let root = dir.path().join("root");
        fs::create_dir(&root).expect("a directory");
        for (link, target) in [("alias", "/srv/real"), ("shortcut", "/app/data")] {
            symlink(target, root.join(link)).expect("a symlink");
        }

        let declared = ["/same", "/claim/data", "/alias", "/app", "/parent", "/samey"];
        let mounts = ["/same/", "/claim", "/srv/real", "/shortcut", "/parent/child"];

        assert_eq!(paths(&volumes(dir.path(), &declared, &mounts).await), ["/parent", "/samey"]);
    }
}
