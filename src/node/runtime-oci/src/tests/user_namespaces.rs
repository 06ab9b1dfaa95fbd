//! Pods with a user namespace (`hostUsers: false`).

use std::{
    ops::Range,
    os::unix::fs::{MetadataExt, lchown},
};

use cni::Namespace;
use cri::namespaces::user_namespace;

use super::*;

const USERS: Range<u32> = 65536..131_072;

fn pod(users: &Range<u32>, pid: v1::NamespaceMode) -> v1::PodSandboxConfig {
    let network = v1::NamespaceMode::Pod as i32;
    let pid = pid as i32;
    let userns_options = Some(user_namespace(users));
    let options = v1::NamespaceOption { network, pid, userns_options, ..Default::default() };
    let security = v1::LinuxSandboxSecurityContext { namespace_options: Some(options), ..Default::default() };
    let sysctls = ["kernel.shmmni", "net.ipv4.ip_default_ttl"].map(|name| (name.to_owned(), "77".to_owned()));
    let linux =
        v1::LinuxPodSandboxConfig { security_context: Some(security), sysctls: sysctls.into(), ..Default::default() };
    v1::PodSandboxConfig { linux: Some(linux), hostname: "web-1".to_owned(), ..Default::default() }
}

fn node(users: &Range<u32>, pid: v1::NamespaceMode) -> Node {
    let node = Node::with(pod(users, pid));
    let network = Namespace::with_user_namespace(users).expect("a network");
    node.pod.set_network(Arc::new(network), [127, 64, 0, 5].into());
    node
}

/// Chowns a tree, standing in for the image store's ID-mapped mount.
fn chown_tree(dir: &Path, owner: u32) {
    lchown(dir, Some(owner), Some(owner)).expect("given");
    if dir.is_dir() && !dir.is_symlink() {
        fs::read_dir(dir).expect("a directory").for_each(|entry| chown_tree(&entry.expect("an entry").path(), owner));
    }
}

async fn start(node: &Node, users: &Range<u32>, name: &str, config: &v1::ContainerConfig) -> Container {
    let root = node.path("pod").join(name).join("rootfs");
    busybox(&root);
    chown_tree(&root, users.start);
    let log_path = Some(node.path("logs").join(name));
    let image = Image::default();
    let edits = &Default::default();
    let container = node.pod.create(&ContainerSpec {
        id: name,
        root: &root,
        image: &image,
        config,
        edits,
        log_path,
        log_limits: None,
    });
    let container = container.expect("creation succeeds");
    container.start().await.expect("start succeeds");
    container
}

fn volume(dir: &Path, users: &Range<u32>) -> v1::Mount {
    let v1::UserNamespace { uids: uid_mappings, gids: gid_mappings, .. } = user_namespace(users);
    let container_path = "/data".to_owned();
    let host_path = dir.to_string_lossy().into_owned();
    v1::Mount { container_path, host_path, uid_mappings, gid_mappings, ..Default::default() }
}

/// Runs a script in a running container and returns its output.
async fn exec(container: &Container, script: &str) -> String {
    let output = container.exec(["sh", "-c", script].map(str::to_owned).to_vec(), None).await.expect("run");
    String::from_utf8([output.stdout, output.stderr].concat()).expect("text")
}

/// Returns the host UIDs of a container's processes.
fn host_uids(node: &Node, container: &str) -> Vec<u32> {
    let processes = node.cgroup().child("pod").child(container).processes();
    processes.iter().map(|process| fs::metadata(format!("/proc/{process}")).expect("it runs").uid()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn pod_root_is_unprivileged_on_host_and_volumes_are_id_mapped() {
    test_support::require_root!();
    let first = node(&USERS, v1::NamespaceMode::Container);
    let data = first.path("data");
    fs::create_dir(&data).expect("a directory");
    fs::write(data.join("given"), "").expect("a file");
    lchown(data.join("given"), Some(33), Some(34)).expect("given");

    let config = |command: v1::ContainerConfig, users: &Range<u32>| v1::ContainerConfig {
        working_dir: "/work/deep".to_owned(),
        mounts: vec![volume(&data, users)],
        ..command
    };

    let script = "busybox stat -c '%u %g' /data/given . .. /etc/hosts; touch made /data/made; hostname; \
                  cat /proc/sys/kernel/shmmni /proc/sys/net/ipv4/ip_default_ttl /proc/self/uid_map; \
                  echo again > /dev/stdout; exec sleep 1000";
    let web = start(&first, &USERS, "web", &config(shell(script), &USERS)).await;
    let output = until("the container has written its output", || {
        Some(first.log("web")).filter(|output| output.ends_with("again"))
    })
    .await;

    let map = "         0      65536      65536";
    assert_eq!(output, format!("33 34\n0 0\n0 0\n0 0\nweb-1\n77\n77\n{map}\nagain"));
    assert_eq!(host_uids(&first, "web"), [USERS.start]);
    assert_eq!(fs::metadata(data.join("made")).expect("it exists").uid(), 0, "on disk the file belongs to root");
    assert_eq!(
        exec(&web, "id -u; cat /proc/self/uid_map; busybox stat -c %u /data/made").await,
        format!("0\n{map}\n0\n")
    );

    // A Pod with another ID range sees the same owners.
    let others = 131_072..196_608;
    let second = node(&others, v1::NamespaceMode::Container);
    let web = start(&second, &others, "web", &config(command(&["sleep", "1000"]), &others)).await;
    assert_eq!(host_uids(&second, "web"), [others.start]);
    assert_eq!(exec(&web, "busybox stat -c %u /data/made /data/given").await, "0\n33\n");
    second.shut_down().await;
    first.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn privileged_container_in_user_namespace_has_no_host_access() {
    test_support::require_root!();
    let node = node(&USERS, v1::NamespaceMode::Container);
    let secret = node.path("secret");
    fs::write(&secret, "the node's").expect("a file");
    fs::set_permissions(&secret, std::os::unix::fs::PermissionsExt::from_mode(0o600)).expect("closed");

    // Without mappings the volume is not ID-mapped.
    let mount = v1::Mount { uid_mappings: Vec::new(), gid_mappings: Vec::new(), ..volume(&secret, &USERS) };
    let security = v1::LinuxContainerSecurityContext { privileged: true, ..Default::default() };
    let script = "exec 2>&1; mount -t tmpfs x /etc && echo mounted; hostname other && hostname; cat /data; \
                  x=$(cat /proc/sys/kernel/panic); echo $x > /proc/sys/kernel/panic; echo x > /dev/kmsg; \
                  busybox mknod /disk b 254 0";
    let config = v1::ContainerConfig { mounts: vec![mount], ..with_security(shell(script), security) };
    let container = start(&node, &USERS, "privileged", &config).await;
    wait_for_exit(&container).await;

    let output = node.log("privileged");
    assert!(output.starts_with("mounted\nother\n") && !output.contains("the node's"), "{output}");
    assert_eq!(output.matches("denied").count() + output.matches("not permitted").count(), 4, "{output}");
    node.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_pid_namespace_works_in_user_namespace_and_dies_with_shim() {
    test_support::require_root!();
    let node = node(&USERS, v1::NamespaceMode::Pod);
    let options = pod(&USERS, v1::NamespaceMode::Pod).linux.and_then(|linux| linux.security_context);
    let security = v1::LinuxContainerSecurityContext {
        namespace_options: options.and_then(|security| security.namespace_options),
        run_as_user: Some(v1::Int64Value { value: 1000 }),
        readonly_rootfs: true,
        no_new_privs: true,
        ..Default::default()
    };
    let sleeper = with_security(command(&["sleep", "1000"]), security.clone());
    let other = start(&node, &USERS, "other", &sleeper).await;
    let looks = shell("id -u; cat /proc/1/comm; cat /proc/[0-9]*/comm | grep -c sleep; echo again > /dev/stdout");
    let container = start(&node, &USERS, "looks", &with_security(looks, security)).await;
    wait_for_exit(&container).await;
    assert_eq!(node.log("looks"), "1000\npause\n1\nagain");
    assert_eq!(exec(&other, "id -u; cat /proc/1/comm").await, "1000\npause\n");
    assert_eq!(host_uids(&node, "other"), [USERS.start + 1000]);

    let shim = node.cgroup().child("pod").child("helper").processes();
    let shim = shim
        .iter()
        .find(|process| fs::read_to_string(format!("/proc/{process}/comm")).is_ok_and(|name| name == "coracle-pod\n"));
    let shim = shim.and_then(|shim| rustix::process::Pid::from_raw(*shim)).expect("a shim");
    rustix::process::kill_process(shim, rustix::process::Signal::KILL).expect("kill succeeds");
    assert_eq!(wait_for_exit(&other).await.reason, "ContainerStatusUnknown");

    until("no process is left", || (node.leftovers().0 == 0).then_some(())).await;
    let next = start(&node, &USERS, "next", &command(&["id", "-u"])).await;
    wait_for_exit(&next).await;
    assert_eq!(node.log("next"), "0");
    node.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn id_mapped_volume_receives_host_mounts_and_propagates_none() {
    test_support::require_root!();
    let node = node(&USERS, v1::NamespaceMode::Container);
    let data = node.path("data");
    fs::create_dir_all(data.join("later")).expect("create directory");
    let propagation = v1::MountPropagation::PropagationHostToContainer as i32;
    let mounts = vec![
        v1::Mount { propagation, ..volume(&data, &USERS) },
        v1::Mount { container_path: "/data/nested".to_owned(), ..volume(&data, &USERS) },
    ];
    let container = start(&node, &USERS, "c", &v1::ContainerConfig { mounts, ..command(&["sleep", "1000"]) }).await;
    assert_eq!(node.leftovers().1, [node.path("pod/pod/shm")]);

    let later = data.join("later");
    rustix::mount::mount("host", &later, "tmpfs", rustix::mount::MountFlags::empty(), c"").expect("mount tmpfs");
    fs::write(later.join("from-host"), "").expect("write file");
    assert_eq!(exec(&container, "ls /data/later; ls /data/nested/later").await, "from-host\n");

    crate::mounts::unmount_under(&data).expect("unmount tmpfs");
    node.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pseudo_terminal_that_others_may_open_works_in_user_namespace() {
    test_support::require_root!();
    let node = node(&USERS, v1::NamespaceMode::Container);
    let pty = test_support::Pty::open();
    fs::set_permissions(pty.path(), std::os::unix::fs::PermissionsExt::from_mode(0o666)).expect("chmod");
    // The Pod's root cannot enter the link's directory.
    symlink(pty.path(), node.path("adapter")).expect("a link");

    pty.write_line("ping");
    let devices = vec![super::devices::device(node.path("adapter"), "/dev/ttyUSB0", "rw")];
    let config = v1::ContainerConfig { devices, ..shell("read word < /dev/ttyUSB0; echo got $word > /dev/ttyUSB0") };
    let container = start(&node, &USERS, "c", &config).await;
    assert_eq!(wait_for_exit(&container).await.code, 0, "{}", node.log("c"));
    assert_eq!(pty.read_line(), "got ping");
    node.shut_down().await;
}
