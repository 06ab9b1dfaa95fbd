use std::sync::Arc;

use component_base::SystemClock;
use nix::mount::MsFlags;

use super::*;
use crate::{
    Compiler, Config, ResolvedImage,
    testing::{E, image, is_root, layer, listing},
};

struct Node {
    folder: tempfile::TempDir,
    store: Store,
}

fn open(folder: &Path) -> Store {
    Store::open(Config::new(folder.join("images"), Compiler::InProcess, Arc::new(SystemClock))).expect("a store")
}

impl Node {
    async fn with_image(layers: &[Vec<u8>]) -> (Self, LinuxImage) {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let store = open(folder.path());
        image(layers, serde_json::json!({})).write_to(&folder.path().join("layout"));
        store.import(&folder.path().join("layout"), Some("a.b/c:v1")).await.expect("imported");
        let node = Self { folder, store };
        let image = node.resolve().await;
        (node, image)
    }

    async fn resolve(&self) -> LinuxImage {
        match self.store.resolve("a.b/c:v1").await.expect("resolved") {
            ResolvedImage::Linux(image) => image,
            other => panic!("{other:?}"),
        }
    }

    fn container(&self, name: &str) -> PathBuf {
        self.folder.path().join("containers").join(name)
    }

    fn layers(&self) -> usize {
        fs::read_dir(self.store.root().join("layers")).expect("a folder").count()
    }
}

fn names(root: &Path) -> Vec<String> {
    listing(root).into_keys().collect()
}

#[tokio::test]
async fn a_root_is_its_layers_and_what_was_written() {
    if !is_root() {
        return;
    }
    let below = layer(&[E::File("etc/a", "old"), E::File("etc/b", "b"), E::File("gone/x", "")]);
    let above = layer(&[E::File("etc/a", "new"), E::File(".wh.gone", "")]);
    let (node, image) = Node::with_image(&[below, above]).await;
    let [first, second] = ["first", "second"].map(|name| node.container(name));
    let root = node.store.mount_root(&image, &first, None).expect("mounted");
    assert_eq!(names(&root), ["etc", "etc/a", "etc/b"]);
    assert_eq!(fs::read_to_string(root.join("etc/a")).expect("a file"), "new");
    assert_eq!(fs::metadata(&root).expect("a root").permissions().mode() & 0o7777, 0o755);
    fs::write(root.join("etc/a"), "own").expect("written");
    fs::remove_file(root.join("etc/b")).expect("removed");
    assert!(first.join("upper/etc/a").is_file());
    // Again, as after a crash, also of the store.
    let again = open(node.folder.path()).mount_root(&image, &first, None).expect("mounted");
    assert_eq!((&again, names(&again)), (&root, vec!["etc".to_owned(), "etc/a".to_owned()]));
    // Another container has its own.
    let other = node.store.mount_root(&image, &second, None).expect("mounted");
    assert_eq!(names(&other).len(), 3);
    for folder in [&first, &first, &second, &node.container("never")] {
        Store::unmount_root(folder).expect("unmounted");
    }
    assert!(names(&root).is_empty());
    // What was written is kept.
    let after = node.store.mount_root(&image, &first, None).expect("mounted");
    assert_eq!(fs::read_to_string(after.join("etc/a")).expect("a file"), "own");
    Store::unmount_root(&first).expect("unmounted");
}

#[tokio::test]
async fn a_root_may_have_any_number_of_layers() {
    if !is_root() {
        return;
    }
    for count in [0, 1, 2, crate::linux::LAYERS_MAX] {
        let layers: Vec<_> = (0..count).map(|number| layer(&[E::File(&format!("f{number}"), "")])).collect();
        let (node, image) = Node::with_image(&layers).await;
        let root = node.store.mount_root(&image, &node.container("c"), None).expect("mounted");
        assert_eq!(names(&root).len(), count);
        Store::unmount_root(&node.container("c")).expect("unmounted");
    }
}

#[tokio::test]
async fn a_layer_that_hides_everything_does() {
    if !is_root() {
        return;
    }
    let above = layer(&[E::File("new", ""), E::File(".wh..wh..opq", "")]);
    let (node, image) = Node::with_image(&[layer(&[E::File("old", "")]), above]).await;
    let root = node.store.mount_root(&image, &node.container("c"), None).expect("mounted");
    assert_eq!(names(&root), ["new"]);
    Store::unmount_root(&node.container("c")).expect("unmounted");
}

#[tokio::test]
async fn layers_stay_as_long_as_a_root_is_made_of_them() {
    if !is_root() {
        return;
    }
    let (mut node, image) = Node::with_image(&[layer(&[E::File("a", "a")]), layer(&[E::File("b", "b")])]).await;
    let root = node.store.mount_root(&image, &node.container("c"), None).expect("mounted");
    node.store.remove("a.b/c:v1", |_| None).expect("removed");
    assert!(node.store.list().is_empty());
    assert_eq!(node.layers(), 2);
    // Also when the process ends meanwhile.
    node.store = open(node.folder.path());
    assert_eq!(node.layers(), 2);
    assert_eq!(fs::read_to_string(root.join("a")).expect("a file"), "a");
    Store::unmount_root(&node.container("c")).expect("unmounted");
    node.store.import(&node.folder.path().join("layout"), Some("x.y/z:v1")).await.expect("imported");
    node.store.remove("x.y/z:v1", |_| None).expect("removed");
    assert_eq!(node.layers(), 0);
    let refused = node.store.mount_root(&image, &node.container("late"), None).expect_err("refused");
    assert!(refused.to_string().contains("pulled again"), "{refused}");
    assert!(listing(&node.container("late")).keys().all(|name| name != USED), "it uses nothing");
}

#[tokio::test]
async fn a_container_that_was_removed_with_its_folder_uses_nothing() {
    if !is_root() {
        return;
    }
    let (node, image) = Node::with_image(&[layer(&[E::File("a", "a")])]).await;
    let folder = node.container("c");
    node.store.mount_root(&image, &folder, None).expect("mounted");
    umount2(&folder.join("rootfs"), MntFlags::MNT_DETACH).expect("unmounted by hand");
    fs::remove_dir_all(&folder).expect("removed");
    node.store.remove("a.b/c:v1", |_| None).expect("removed");
    assert_eq!(node.layers(), 0);
    assert_eq!(node.store.roots.layers().expect("read"), BTreeSet::new());
}

#[tokio::test]
async fn what_is_mounted_in_a_root_is_not_seen_on_the_node() {
    if !is_root() {
        return;
    }
    let (node, image) = Node::with_image(&[layer(&[E::File("a", "a")])]).await;
    let shared = node.folder.path().join("shared");
    fs::create_dir(&shared).expect("a folder");
    nix::mount::mount(Some("tmpfs"), &shared, Some("tmpfs"), MsFlags::empty(), None::<&str>).expect("mounted");
    nix::mount::mount(None::<&str>, &shared, None::<&str>, MsFlags::MS_SHARED, None::<&str>).expect("shared");
    let root = node.store.mount_root(&image, &shared.join("container"), None).expect("mounted");
    let table = fs::read_to_string("/proc/self/mountinfo").expect("a table");
    let line =
        |place: &Path| table.lines().find(|line| line.contains(&format!(" {} ", place.display()))).expect("a mount");
    assert!(line(&shared).contains(" shared:"));
    assert!(!line(&root).contains(" shared:"), "{}", line(&root));
    Store::unmount_root(&shared.join("container")).expect("unmounted");
    umount2(&shared, MntFlags::MNT_DETACH).expect("unmounted");
}

#[tokio::test]
async fn whoever_does_not_run_an_image_may_look_at_its_files() {
    if !is_root() {
        return;
    }
    for count in [0, 1, 3] {
        let layers: Vec<_> = (0..count).map(|number| layer(&[E::File(&format!("f{number}"), "")])).collect();
        let (node, image) = Node::with_image(&layers).await;
        let folder = node.container("c/volumes/0");
        let files = node.store.mount_files(image.record.id.as_str(), &folder, None).expect("mounted");
        assert_eq!(names(&files).len(), count);
        assert!(count == 0 || fs::write(files.join("f0"), "changed").is_err(), "nobody writes to it");
        node.store.remove("a.b/c:v1", |_| None).expect("removed");
        assert_eq!(node.layers(), count, "it uses them");
        Store::unmount_root(&folder).expect("unmounted");
        assert!(node.store.mount_files("a.b/c:v1", &folder, None).is_err());
    }
}
