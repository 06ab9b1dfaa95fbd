use std::sync::Arc;

use component_base::SystemClock;
use nix::mount::MsFlags;

use super::*;
use crate::{
    Config, ResolvedImage,
    testing::{COMPILER, TarEntry, image, layer, listing},
};

struct Node {
    dir: tempfile::TempDir,
    store: Store,
}

fn open(dir: &Path) -> Store {
    Store::open(Config::new(dir.join("images"), COMPILER, Arc::new(SystemClock))).expect("a store")
}

impl Node {
    async fn with_image(layers: &[Vec<u8>]) -> (Self, LinuxImage) {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let store = open(dir.path());
        image(layers, serde_json::json!({})).write_to(&dir.path().join("layout"));
        store.import(&dir.path().join("layout"), "a.b/c:v1").await.expect("import succeeds");
        let node = Self { dir, store };
        let image = node.resolve().await;
        (node, image)
    }

    async fn resolve(&self) -> LinuxImage {
        match self.store.resolve("a.b/c:v1").await.expect("resolution succeeds") {
            ResolvedImage::Linux(image) => image,
            other => panic!("{other:?}"),
        }
    }

    fn container(&self, name: &str) -> PathBuf {
        self.dir.path().join("containers").join(name)
    }

    fn layers(&self) -> usize {
        fs::read_dir(self.store.root().join("layers")).expect("a directory").count()
    }
}

fn names(root: &Path) -> Vec<String> {
    listing(root).into_keys().collect()
}

#[tokio::test]
async fn root_combines_image_layers_and_writable_layer() {
    test_support::require_root!();
    let below = layer(&[TarEntry::File("etc/a", "old"), TarEntry::File("etc/b", "b"), TarEntry::File("gone/x", "")]);
    let above = layer(&[TarEntry::File("etc/a", "new"), TarEntry::File(".wh.gone", "")]);
    let (node, image) = Node::with_image(&[below, above]).await;
    let [first, second] = ["first", "second"].map(|name| node.container(name));
    let root = node.store.mount_root(&image, &first, None).expect("mount succeeds");
    assert_eq!(names(&root), ["etc", "etc/a", "etc/b"]);
    assert_eq!(fs::read_to_string(root.join("etc/a")).expect("a file"), "new");
    assert_eq!(fs::metadata(&root).expect("a root").permissions().mode() & 0o7777, 0o755);

    fs::write(root.join("etc/a"), "own").expect("write succeeds");
    fs::remove_file(root.join("etc/b")).expect("removal succeeds");
    assert!(first.join("upper/etc/a").is_file());

    // Mounting again with a reopened store, as after a crash, keeps the mount.
    let again = open(node.dir.path()).mount_root(&image, &first, None).expect("mount succeeds");
    assert_eq!((&again, names(&again)), (&root, vec!["etc".to_owned(), "etc/a".to_owned()]));

    // Another container has its own writable layer.
    let other = node.store.mount_root(&image, &second, None).expect("mount succeeds");
    assert_eq!(names(&other).len(), 3);
    for dir in [&first, &first, &second, &node.container("never")] {
        Store::unmount_root(dir).expect("unmount succeeds");
    }
    assert!(names(&root).is_empty());

    // The writable layer survives the unmount.
    let after = node.store.mount_root(&image, &first, None).expect("mount succeeds");
    assert_eq!(fs::read_to_string(after.join("etc/a")).expect("a file"), "own");
    Store::unmount_root(&first).expect("unmount succeeds");
}

#[tokio::test]
async fn root_mounts_with_zero_to_maximum_layers() {
    test_support::require_root!();
    for count in [0, 1, 2, crate::linux::LAYERS_MAX] {
        let layers: Vec<_> = (0..count).map(|number| layer(&[TarEntry::File(&format!("f{number}"), "")])).collect();
        let (node, image) = Node::with_image(&layers).await;
        let root = node.store.mount_root(&image, &node.container("c"), None).expect("mount succeeds");
        assert_eq!(names(&root).len(), count);
        Store::unmount_root(&node.container("c")).expect("unmount succeeds");
    }
}

#[tokio::test]
async fn opaque_root_hides_lower_layers() {
    test_support::require_root!();
    let above = layer(&[TarEntry::File("new", ""), TarEntry::File(".wh..wh..opq", "")]);
    let (node, image) = Node::with_image(&[layer(&[TarEntry::File("old", "")]), above]).await;
    let root = node.store.mount_root(&image, &node.container("c"), None).expect("mount succeeds");
    assert_eq!(names(&root), ["new"]);
    Store::unmount_root(&node.container("c")).expect("unmount succeeds");
}

#[tokio::test]
async fn mounted_layers_outlive_their_image() {
    test_support::require_root!();
    let (mut node, image) =
        Node::with_image(&[layer(&[TarEntry::File("a", "a")]), layer(&[TarEntry::File("b", "b")])]).await;
    let root = node.store.mount_root(&image, &node.container("c"), None).expect("mount succeeds");
    node.store.remove("a.b/c:v1", |_| None).expect("removal succeeds");
    assert!(node.store.list().is_empty());
    assert_eq!(node.layers(), 2);

    // They also survive a restart.
    node.store = open(node.dir.path());
    assert_eq!(node.layers(), 2);
    assert_eq!(fs::read_to_string(root.join("a")).expect("a file"), "a");

    Store::unmount_root(&node.container("c")).expect("unmount succeeds");
    node.store.import(&node.dir.path().join("layout"), "x.y/z:v1").await.expect("import succeeds");
    node.store.remove("x.y/z:v1", |_| None).expect("removal succeeds");
    assert_eq!(node.layers(), 0);

    let error = node.store.mount_root(&image, &node.container("late"), None).expect_err("must be rejected");
    assert!(error.to_string().contains("pulled again"), "{error}");
    assert!(
        listing(&node.container("late")).keys().all(|name| name != LAYER_LIST),
        "a failed mount must not retain layers"
    );
}

#[tokio::test]
async fn removing_container_directory_releases_layers() {
    test_support::require_root!();
    let (node, image) = Node::with_image(&[layer(&[TarEntry::File("a", "a")])]).await;
    let dir = node.container("c");
    node.store.mount_root(&image, &dir, None).expect("mount succeeds");
    umount2(&dir.join("rootfs"), MntFlags::MNT_DETACH).expect("unmounted by hand");
    fs::remove_dir_all(&dir).expect("removal succeeds");
    node.store.remove("a.b/c:v1", |_| None).expect("removal succeeds");
    assert_eq!(node.layers(), 0);
    assert_eq!(node.store.roots.layers().expect("read succeeds"), BTreeSet::new());
}

#[tokio::test]
async fn root_mount_is_private() {
    test_support::require_root!();
    let (node, image) = Node::with_image(&[layer(&[TarEntry::File("a", "a")])]).await;
    let shared = node.dir.path().join("shared");
    fs::create_dir(&shared).expect("a directory");
    nix::mount::mount(Some("tmpfs"), &shared, Some("tmpfs"), MsFlags::empty(), None::<&str>).expect("mount succeeds");
    nix::mount::mount(None::<&str>, &shared, None::<&str>, MsFlags::MS_SHARED, None::<&str>).expect("shared");

    let root = node.store.mount_root(&image, &shared.join("container"), None).expect("mount succeeds");
    let table = fs::read_to_string("/proc/self/mountinfo").expect("a table");
    let line =
        |path: &Path| table.lines().find(|line| line.contains(&format!(" {} ", path.display()))).expect("a mount");
    assert!(line(&shared).contains(" shared:"));
    assert!(!line(&root).contains(" shared:"), "{}", line(&root));

    Store::unmount_root(&shared.join("container")).expect("unmount succeeds");
    umount2(&shared, MntFlags::MNT_DETACH).expect("unmount succeeds");
}

#[tokio::test]
async fn image_volume_is_read_only_and_retains_layers() {
    test_support::require_root!();
    for count in [0, 1, 3] {
        let layers: Vec<_> = (0..count).map(|number| layer(&[TarEntry::File(&format!("f{number}"), "")])).collect();
        let (node, image) = Node::with_image(&layers).await;
        let dir = node.container("c/volumes/0");
        let files = node.store.mount_files(&image.record.id.to_string(), &dir, None).expect("mount succeeds");
        assert_eq!(names(&files).len(), count);
        assert!(count == 0 || fs::write(files.join("f0"), "changed").is_err(), "the mount must be read-only");
        node.store.remove("a.b/c:v1", |_| None).expect("removal succeeds");
        assert_eq!(node.layers(), count, "the mount must retain its layers");
        Store::unmount_root(&dir).expect("unmount succeeds");
        assert!(node.store.mount_files("a.b/c:v1", &dir, None).is_err());
    }
}
