//! Mount propagation between containers and a host whose mounts are shared.

use mount_utils::{mounts::unmount_under, subpath::subpath_host_path};
use rustix::mount::MountFlags;
use v1::MountPropagation::{
    PropagationBidirectional as Bidirectional, PropagationHostToContainer as HostToContainer,
    PropagationPrivate as Private,
};

use super::*;

fn volume(source: &Path, destination: &str, propagation: v1::MountPropagation) -> v1::Mount {
    v1::Mount {
        container_path: destination.to_owned(),
        host_path: source.to_string_lossy().into_owned(),
        propagation: propagation as i32,
        ..Default::default()
    }
}

fn mount_tmpfs(path: &Path) {
    fs::create_dir_all(path).expect("create directory");
    rustix::mount::mount("host", path, "tmpfs", MountFlags::empty(), c"size=1m").expect("mount tmpfs");
    fs::write(path.join("from-host"), "").expect("write file");
}

/// Creates the host directory `volumes/NAME`, with a mount at `submount`.
fn source(node: &Node, name: &str) -> PathBuf {
    let dir = node.path("volumes").join(name);
    mount_tmpfs(&dir.join("submount"));
    dir
}

/// Lists the host's mount points under `dir`, relative to it.
fn host_mounts(dir: &Path) -> Vec<String> {
    let table = mount_table().expect("read mount table");
    let relative = table.iter().filter_map(|mount| mount.mount_point.strip_prefix(dir).ok());
    let mut found: Vec<_> = relative.map(|path| path.display().to_string()).collect();
    found.sort();
    found
}

async fn start_privileged(node: &Node, name: &str, mounts: Vec<v1::Mount>) -> Container {
    let table = mount_table().expect("read mount table");
    assert!(crate::mounts::is_shared(node.dir.path(), &table), "the test's mounts must be shared");

    let security = v1::LinuxContainerSecurityContext { privileged: true, ..Default::default() };
    node.start(name, &with_security(v1::ContainerConfig { mounts, ..command(&["sleep", "1000"]) }, security)).await
}

async fn exec(container: &Container, script: &str) -> String {
    let output = container.exec(["sh", "-ec", script].map(str::to_owned).to_vec(), None).await.expect("run exec");
    assert_eq!(output.code, 0, "{script}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("UTF-8 output")
}

/// Runs a container with a volume of each of `modes`. Each volume has a submount and a nested volume, and both the container and the
/// host mount and unmount in it.
async fn check_modes(modes: &[v1::MountPropagation], is_subpath: bool) {
    let node = Node::new();
    let nested = node.path("nested");
    fs::create_dir(&nested).expect("create directory");

    let mut mounts = Vec::new();
    for (number, mode) in modes.iter().enumerate() {
        let name = number.to_string();
        let mut path = source(&node, &name);
        mount_tmpfs(&path.join("unmounted"));
        if is_subpath {
            path = subpath_host_path(&node.path("volumes"), Path::new(&name));
        }
        mounts.push(volume(&path, &format!("/{name}"), *mode));
        mounts.push(volume(&nested, &format!("/{name}/nested"), Private));
    }

    let before = host_mounts(&node.path("volumes"));
    let container = start_privileged(&node, "c", mounts).await;
    assert_eq!(host_mounts(&node.path("volumes")), before, "{modes:?}: starting must not change the host's mounts");

    for (number, mode) in modes.iter().enumerate() {
        let dir = node.path("volumes").join(number.to_string());
        for path in ["own", "submount/own"] {
            fs::create_dir(dir.join(path)).expect("create directory");
        }
        let script = "mount -t tmpfs c own; mount -t tmpfs c submount/own; mount -t tmpfs c nested; umount unmounted";
        exec(&container, &format!("cd /{number}; {script}")).await;
        let expected = match mode {
            Bidirectional => vec!["own", "submount", "submount/own"],
            Private | HostToContainer => vec!["submount", "unmounted"],
        };
        assert_eq!(host_mounts(&dir), expected, "{mode:?} in {modes:?}");

        mount_tmpfs(&dir.join("later"));
        mount_tmpfs(&dir.join("submount/later"));
        let seen = exec(&container, &format!("ls /{number}/later; ls /{number}/submount/later")).await;
        assert_eq!(seen, if *mode == Private { "" } else { "from-host\nfrom-host\n" }, "{mode:?} in {modes:?}");
    }
    assert_eq!(host_mounts(&nested), [""; 0]);

    let before = host_mounts(&node.path("volumes"));
    container.stop(Duration::ZERO).await.expect("stop container");
    assert_eq!(host_mounts(&node.path("volumes")), before, "{modes:?}: stopping must not change the host's mounts");

    unmount_under(&node.path("volumes")).expect("unmount volumes");
    node.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_volume_propagates_only_as_requested() {
    test_support::require_root!();
    for is_subpath in [false, true] {
        check_modes(&[Private], is_subpath).await;
        check_modes(&[Private, HostToContainer], is_subpath).await;
        check_modes(&[Private, Bidirectional, HostToContainer], is_subpath).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn volume_inside_private_volume_keeps_its_propagation() {
    test_support::require_root!();
    let node = Node::new();
    let [outer, inner] = ["outer", "inner"].map(|name| source(&node, name));
    let mounts = vec![volume(&inner, "/outer/inner", Bidirectional), volume(&outer, "/outer", Private)];
    let container = start_privileged(&node, "c", mounts).await;

    exec(&container, "umount /outer/submount /outer/inner/submount").await;
    assert_eq!(host_mounts(&node.path("volumes")), ["outer/submount"]);

    unmount_under(&node.path("volumes")).expect("unmount volumes");
    node.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn volumes_inside_host_dev_and_host_root_stay_in_the_container() {
    test_support::require_root!();
    let node = Node::new();
    let data = source(&node, "data");
    let message = node.path("message");
    fs::write(&message, "").expect("write file");

    // Other tests mount elsewhere in this namespace.
    let host_state = || ["/dev", "/sys"].map(Path::new).into_iter().chain([&*data]).flat_map(host_mounts).collect();
    let before: Vec<String> = host_state();
    for mode in [Private, HostToContainer, Bidirectional] {
        let mounts = vec![
            volume(Path::new("/dev"), "/dev", mode),
            volume(&data, "/dev/shm", Private),
            volume(&message, "/dev/termination-log", Private),
            volume(Path::new("/"), "/host", mode),
            volume(&data, "/host/sys/fs", Private),
            volume(&data, &format!("/host{}/submount", data.display()), Private),
        ];
        let container = start_privileged(&node, mode.as_str_name(), mounts).await;
        exec(&container, "ls /dev/shm/submount/from-host /host/sys/fs/submount/from-host").await;
        assert_eq!(host_state(), before, "{mode:?}");

        container.stop(Duration::ZERO).await.expect("stop container");
        assert_eq!(host_state(), before, "{mode:?}");
    }

    unmount_under(&data).expect("unmount volume");
    node.shut_down().await;
}

#[test]
fn unmounting_a_recursive_bind_mount_keeps_the_submounts_of_its_source() {
    test_support::require_root!();
    let node = Node::new();
    let data = source(&node, "data");
    let copy = node.path("volumes/copy");
    fs::create_dir(&copy).expect("create directory");
    rustix::mount::mount_bind_recursive(&data, &copy).expect("bind mount");

    unmount_under(&copy).expect("unmount copy");
    assert_eq!(host_mounts(&node.path("volumes")), ["data/submount"]);
}
