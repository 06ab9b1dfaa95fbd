//! Devices from `hostPath` volumes, CRI `devices` and CDI edits.

use std::os::unix::fs::PermissionsExt;

use rustix::fs::{CWD, FileType, Mode, makedev, mknodat};
use serde_json::json;
use test_support::Pty;

use super::*;

fn volume(host: impl AsRef<Path>, container: impl AsRef<Path>) -> v1::Mount {
    let [host_path, container_path] = [host.as_ref(), container.as_ref()].map(|path| path.display().to_string());
    v1::Mount { host_path, container_path, ..Default::default() }
}

pub fn device(host: impl AsRef<Path>, container: &str, permissions: &str) -> v1::Device {
    let host_path = host.as_ref().display().to_string();
    v1::Device { host_path, container_path: container.to_owned(), permissions: permissions.to_owned() }
}

#[tokio::test(flavor = "multi_thread")]
async fn privileged_container_mounts_devices_at_their_own_paths() {
    test_support::require_root!();
    let node = Node::new();
    // The tests have their own copy of `/dev`. These nodes are all `/dev/zero`.
    let dev = tempfile::tempdir_in("/dev").expect("a directory");
    let dev = dev.path();
    for name in ["ttyUSB0", "bus/usb/001/002", "net/tun"] {
        let path = dev.join(name);
        fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
        mknodat(CWD, &path, FileType::CharacterDevice, Mode::from_raw_mode(0o666), makedev(1, 5)).expect("a node");
    }
    fs::create_dir(dev.join("by-id")).expect("a directory");
    symlink("../ttyUSB0", dev.join("by-id/adapter")).expect("a link");

    let own_path = |name: &str| volume(dev.join(name), dev.join(name));
    let mut mounts = Vec::from(["ttyUSB0", "bus/usb/", "net/tun", "by-id/adapter"].map(own_path));
    // Every container has a node at this path.
    mounts.push(volume("/dev/zero", "/dev/random"));
    let script = format!(
        "cd {}; for device in ttyUSB0 bus/usb/001/002 net/tun by-id/adapter /dev/random; do busybox stat -Lc %t:%T $device; done; \
         head -c 3 ttyUSB0 | wc -c",
        dev.display()
    );
    let security = v1::LinuxContainerSecurityContext { privileged: true, ..Default::default() };
    let config = with_security(shell(&script), security);

    let expected = format!("{}3", "1:5\n".repeat(5));
    assert_eq!(node.run("each", &v1::ContainerConfig { mounts, ..config.clone() }).await.1, expected);
    let mounts = vec![volume("/dev", "/dev"), volume("/dev/zero", "/dev/random")];
    assert_eq!(node.run("all", &v1::ContainerConfig { mounts, ..config }).await.1, expected);
    node.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn device_may_be_requested_twice_and_mounted_too() {
    test_support::require_root!();
    let node = Node::new();
    let twice = device("/dev/zero", "/dev/twice", "rw");
    let config = v1::ContainerConfig {
        devices: vec![twice.clone(), twice, device("/dev/zero", "/dev/mounted", "rw")],
        mounts: vec![volume("/dev/zero", "/dev/mounted")],
        ..shell("head -c 1 /dev/twice | wc -c; head -c 2 /dev/mounted | wc -c")
    };
    assert_eq!(node.run("c", &config).await.1, "1\n2");
    node.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pseudo_terminal_exchanges_data_and_keeps_its_mode() {
    test_support::require_root!();
    let node = Node::new();
    let pty = Pty::open();
    let mode = || fs::metadata(pty.path()).expect("it exists").permissions().mode();
    let before = mode();

    pty.write_line("ping");
    let script = "busybox chmod 777 /dev/ttyUSB0; read word < /dev/ttyUSB0; echo got $word > /dev/ttyUSB0";
    let config = v1::ContainerConfig { devices: vec![device(pty.path(), "/dev/ttyUSB0", "rw")], ..shell(script) };
    let (exit, output) = node.run("c", &config).await;
    assert_eq!(exit.code, 0, "{output}");
    assert_eq!((pty.read_line().as_str(), mode()), ("got ping", before));

    for (destination, permissions, message) in
        [("/dev/ttyUSB0", "r", "permissions"), ("/dev/pts/7", "rw", "another path")]
    {
        let devices = vec![device(pty.path(), destination, permissions)];
        let error = node.create(permissions, &v1::ContainerConfig { devices, ..config.clone() }).expect_err(message);
        assert!(error.to_string().contains(message), "{error}");
    }
    node.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cdi_edits_add_nodes_groups_file_systems_and_hooks() {
    test_support::require_root!();
    let node = Node::new();
    let root = node.path("pod/c/rootfs");
    busybox(&root);
    let hook = |name: &str, script: String| json!({"hookName": name, "path": "/bin/sh", "args": ["sh", "-c", script]});
    let state = node.path("state");
    let edits = json!({
        "deviceNodes": [
            {"path": "/dev/gpu0", "hostPath": "/dev/zero"},
            {"path": "/dev/gpu1", "type": "c", "major": 1, "minor": 7, "fileMode": 0o640, "uid": 7, "gid": 44},
            {"path": "/dev/log0", "type": "c", "major": 1, "minor": 11, "permissions": "none"},
        ],
        "additionalGids": [0, 44],
        "mounts": [{"hostPath": "tmpfs", "containerPath": "/scratch", "type": "tmpfs", "options": ["mode=751"]}],
        "hooks": [
            hook("createRuntime", format!("/bin/cat > {}", state.display())),
            hook("createContainer", format!("echo hooked > {}/scratch/note", root.display())),
        ],
    });

    let script = "exec 2>&1; id -G; busybox stat -c '%t:%T %a %u:%g' /dev/gpu0 /dev/gpu1; head -c 1 /dev/gpu1 | wc -c; \
                  head -c 1 /dev/log0; busybox stat -c %a /scratch; cat /scratch/note";
    let spec = ContainerSpec {
        id: "c",
        root: &root,
        image: &Image { user: "web".to_owned(), ..Image::default() },
        config: &shell(script),
        edits: &serde_json::from_value(edits).expect("edits"),
        log_path: Some(node.path("logs/c")),
        log_limits: None,
    };
    let container = node.pod.create(&spec).expect("creation succeeds");
    container.start().await.expect("start succeeds");
    wait_for_exit(&container).await;

    let expected = "34 4 44\n1:5 666 33:34\n1:7 640 7:44\n1\nhead: /dev/log0: Operation not permitted\n751\nhooked";
    assert_eq!(node.log("c"), expected);
    assert_eq!(
        container.user(),
        Some(&v1::LinuxContainerUser { uid: 33, gid: 34, supplemental_groups: vec![4, 34, 44] })
    );
    let state: serde_json::Value = serde_json::from_slice(&fs::read(state).expect("the hook ran")).expect("JSON");
    assert_eq!(state["bundle"], json!(node.path("pod/c")));
    node.shut_down().await;
}
