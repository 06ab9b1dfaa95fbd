//! Linux containers, alone and next to Wasm containers.

use std::{ffi::OsString, fs, os::unix::fs::symlink};

use super::{archives::import_root, *};

const ZYGOTE_ARG: &str = "run-shim-zygote";

/// The test binary doubles as the zygote and as a worker. This runs before `main`, because the test harness is multi-threaded.
#[used]
#[unsafe(link_section = ".init_array")]
static MAYBE_RUN_ZYGOTE: extern "C" fn() = maybe_run_zygote;

extern "C" fn maybe_run_zygote() {
    workers::run_if_requested();
    if std::env::args_os().nth(1).is_some_and(|arg| arg == ZYGOTE_ARG) {
        let outcome = crate::run_shim_zygote(Arc::new(SystemClock));
        assert!(outcome.is_ok(), "{outcome:?}");
        std::process::exit(0);
    }

    // SAFETY: no thread has been started yet.
    unsafe { test_support::enter_shared_mount_namespace() };

    // Run the tests in their own network namespace, so that they do not affect the host's.
    if let Ok(network) = cni::Namespace::new() {
        nix::sched::setns(&network, nix::sched::CloneFlags::CLONE_NEWNET).expect("the creator can enter the namespace");
    }
}

pub fn shim_command() -> (PathBuf, Vec<OsString>) {
    (std::env::current_exe().expect("the test binary"), vec![ZYGOTE_ARG.into()])
}

/// Imports a busybox image that runs `script`, and returns its name.
pub async fn image(node: &Node, name: &str, script: &str) -> String {
    image_with_config(node, name, serde_json::json!({"Entrypoint": ["/bin/sh", "-c"], "Cmd": [script]})).await
}

/// Imports a busybox image, in `docker save` format, with the given container defaults.
pub async fn image_with_config(node: &Node, name: &str, defaults: serde_json::Value) -> String {
    let dir = node.path(&format!("image-{name}"));
    let bin = dir.join("root/bin");
    fs::create_dir_all(&bin).expect("a directory");
    fs::copy("/bin/busybox", bin.join("busybox")).expect("busybox-static is installed");
    for applet in ["sh", "sleep", "wget", "cat", "echo", "touch", "true"] {
        symlink("busybox", bin.join(applet)).expect("a link");
    }

    import_root(node, name, if cfg!(target_arch = "aarch64") { "linux/arm64" } else { "linux/amd64" }, defaults).await
}

fn host_network() -> v1::NamespaceOption {
    let network = v1::NamespaceMode::Node as i32;
    let pid = v1::NamespaceMode::Container as i32;
    v1::NamespaceOption { network, pid, ..Default::default() }
}

pub async fn sandbox(node: &Node, name: &str) -> String {
    sandbox_with_handler(node, name, "").await
}

pub async fn sandbox_with_handler(node: &Node, name: &str, handler: &str) -> String {
    let security = v1::LinuxSandboxSecurityContext { namespace_options: Some(host_network()), ..Default::default() };
    let linux = v1::LinuxPodSandboxConfig { security_context: Some(security), ..Default::default() };
    let config = v1::PodSandboxConfig { linux: Some(linux), ..node.sandbox_config(name) };
    let request = v1::RunPodSandboxRequest { config: Some(config), runtime_handler: handler.to_owned() };
    node.cri.runtime.clone().run_pod_sandbox(request).await.expect("a sandbox").into_inner().pod_sandbox_id
}

#[tokio::test(flavor = "multi_thread")]
async fn wasm_and_linux_containers_share_host_network() {
    test_support::require_root!();
    let node = Node::start().await;
    let web = node.image("probe-http").await;
    let client = image(&node, "client", "wget -q -O - http://127.0.0.1:$PORT/log/hello; echo; echo done").await;
    let sandbox = sandbox(&node, "mixed").await;
    let status = node.sandbox_status(&sandbox).await.expect("a status");
    assert_eq!(status.network.expect("a network").ip, "", "a host-network sandbox reports no IP");

    let port = std::net::TcpListener::bind("127.0.0.1:0").expect("a port").local_addr().expect("its number").port();
    let ports = serde_json::json!([{"containerPort": port}]).to_string();
    let annotations = HashMap::from([(labels::CONTAINER_PORTS.to_owned(), ports)]);
    let served = node.run(&sandbox, v1::ContainerConfig { annotations, ..container("web", &web, &[]) }).await;
    let envs = vec![v1::KeyValue { key: "PORT".to_owned(), value: port.to_string() }];
    let status =
        node.run_to_completion(&sandbox, v1::ContainerConfig { envs, ..container("client", &client, &[]) }).await;
    assert_eq!((status.exit_code, status.reason.as_str()), (0, "Completed"), "{}", status.message);
    assert_eq!(node.log(&status).last().map(String::as_str), Some("stdout done"));
    assert_eq!(node.log(&node.status(&served).await.expect("a status")), ["stdout hello"]);
    node.remove_sandbox(&sandbox).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn linux_container_survives_runtime_restart_and_crash() {
    test_support::require_root!();
    let node = Node::start().await;
    let name = image(&node, "daemon", "trap 'exit 9' TERM; echo up; while true; do sleep 0.05; done").await;
    let sandbox = sandbox(&node, "daemon").await;
    let id = node.run(&sandbox, container("daemon", &name, &[])).await;
    let started_at = node.status(&id).await.expect("a status").started_at;

    let exec = |node: &Node, args: &[&str]| {
        let cmd = args.iter().map(|arg| (*arg).to_owned()).collect();
        let request = v1::ExecSyncRequest { container_id: id.clone(), cmd, timeout: 10 };
        let mut runtime = node.cri.runtime.clone();
        async move { runtime.exec_sync(request).await.map(tonic::Response::into_inner) }
    };
    assert_eq!(exec(&node, &["touch", "/mark"]).await.expect("run").exit_code, 0);

    let node = node.restart().await;
    let node = node.crash().await;
    let status = node.status(&id).await.expect("it exists");
    assert_eq!((status.state(), status.started_at), (ContainerState::ContainerRunning, started_at));
    assert_eq!(exec(&node, &["cat", "/mark"]).await.expect("run").exit_code, 0, "it is the same container");

    let request = v1::ContainerStatsRequest { container_id: id.clone() };
    let stats = async || {
        let stats = node.cri.runtime.clone().container_stats(request.clone()).await.expect("stats").into_inner().stats;
        let stats = stats.expect("stats");
        let written = stats.writable_layer.and_then(|layer| layer.used_bytes).map_or(0, |bytes| bytes.value);
        (stats.memory.and_then(|memory| memory.usage_bytes).map_or(0, |bytes| bytes.value), written)
    };
    let (memory, written) = stats().await;
    assert!(memory > 0);

    let write = ["busybox", "dd", "if=/dev/zero", "of=/more", "bs=1024", "count=1024"];
    assert_eq!(exec(&node, &write).await.expect("run").exit_code, 0);
    assert!(stats().await.1 >= written + (1 << 20), "writes count towards the writable layer");
    node.stop(&id, 20).await;
    assert_eq!(node.status(&id).await.expect("it exists").exit_code, 9);
    node.remove_sandbox(&sandbox).await;
    assert_eq!(node.sandbox_dirs(), 0);

    let mounted = fs::read_to_string("/proc/self/mountinfo").expect("a table");
    assert!(!mounted.contains(node.path("runtime").to_str().expect("a path")), "nothing is mounted any more");
}

#[tokio::test(flavor = "multi_thread")]
async fn each_container_gets_a_writable_copy_of_the_images_volumes() {
    test_support::require_root!();
    let node = Node::start().await;
    let data = node.path("image-db/root/data");
    fs::create_dir_all(&data).and_then(|()| fs::write(data.join("rows"), "image\n")).expect("a file");
    let script = "echo added >>../rows && touch /missing/file && ! touch /file 2>/dev/null && cat /data/rows && \
                  ! busybox grep ' /data overlay ' /proc/mounts";
    let defaults = serde_json::json!({
        "Cmd": ["/bin/sh", "-c", script], "WorkingDir": "/data/work", "Volumes": {"/data": {}, "/missing": {}},
    });
    let name = image_with_config(&node, "db", defaults).await;
    let sandbox = sandbox(&node, "db").await;
    let security = v1::LinuxContainerSecurityContext { readonly_rootfs: true, ..Default::default() };
    let linux = Some(v1::LinuxContainerConfig { security_context: Some(security), resources: None });

    for container_name in ["first", "second"] {
        let config = v1::ContainerConfig { linux: linux.clone(), ..container(container_name, &name, &[]) };
        let status = node.run_to_completion(&sandbox, config).await;
        assert_eq!(node.log(&status), ["stdout image", "stdout added"]);
        assert_eq!(status.exit_code, 0);
    }

    node.remove_sandbox(&sandbox).await;
    assert_eq!(node.sandbox_dirs(), 0);
}

/// CVE-2022-23648, CVE-2026-53488: an image's volumes, labels and annotations are trusted as if they came from the
/// kubelet.
#[tokio::test(flavor = "multi_thread")]
async fn image_config_cannot_mount_host_paths_or_set_labels() {
    test_support::require_root!();
    let node = Node::start().await;
    fs::write(node.path("secret"), "the node's").expect("write succeeds");
    let outside = format!("{}{}", "/..".repeat(20), node.path("secret").display());
    let reserved_labels = |value: &str| {
        let keys = [labels::POD_UID, labels::CONTAINER_NAME, "io.containerd.image.pinned"];
        HashMap::from(keys.map(|key| (key.to_owned(), value.to_owned())))
    };

    let defaults = serde_json::json!({
        "Cmd": ["/bin/sh", "-c", format!("cat {outside}; cat /proc/1/root{outside}; echo end")],
        "Volumes": {outside.clone(): {}, "/proc": {}, "/dev/null": {}}, "Labels": reserved_labels("the image"),
        "Annotations": reserved_labels("the image"), "Mounts": [{"Source": "/", "Destination": "/node"}], "Privileged": true,
    });
    let name = image_with_config(&node, "hostile", defaults).await;
    let sandbox = sandbox(&node, "hostile").await;
    let plain = container("c", &name, &[]);
    let kubelet_labels = HashMap::from([("who".to_owned(), "the kubelet".to_owned())]);
    let config =
        v1::ContainerConfig { labels: kubelet_labels.clone(), annotations: kubelet_labels.clone(), ..plain.clone() };
    let status = node.run_to_completion(&sandbox, config).await;
    assert_eq!((&status.labels, &status.annotations, status.mounts.len()), (&kubelet_labels, &kubelet_labels, 0));

    let output = node.log(&status).join("\n");
    assert!(output.contains("end") && !output.contains("the node's"), "{output}");

    // The control: a mount from the kubelet is honoured.
    let container_path = node.path("secret").display().to_string();
    let host_path = node.path("secret");
    let mount = v1::Mount { container_path, host_path: host_path.display().to_string(), ..Default::default() };
    let metadata = Some(v1::ContainerMetadata { name: "given".to_owned(), attempt: 0 });
    let status = node.run_to_completion(&sandbox, v1::ContainerConfig { metadata, mounts: vec![mount], ..plain }).await;
    assert!(node.log(&status).join("\n").contains("the node's"));
    node.remove_sandbox(&sandbox).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn exec_process_has_the_raised_open_file_limit() {
    test_support::require_root!();
    let node = Node::start().await;
    let linux = image(&node, "limits", "sleep 600").await;
    let sandbox = sandbox(&node, "p").await;
    let security = v1::LinuxContainerSecurityContext { namespace_options: Some(host_network()), ..Default::default() };
    let own_pids = v1::LinuxContainerConfig { security_context: Some(security), resources: None };
    let container_id =
        node.run(&sandbox, v1::ContainerConfig { linux: Some(own_pids), ..container("c", &linux, &[]) }).await;

    let script = "ulimit -Sn; ulimit -Hn; busybox awk '/open files/ {print $4}' /proc/1/limits";
    let cmd = ["sh", "-c", script].map(str::to_owned).to_vec();
    let response = node.cri.runtime.clone().exec_sync(v1::ExecSyncRequest { container_id, cmd, timeout: 10 }).await;
    let stdout = response.expect("the command runs").into_inner().stdout;

    let text = String::from_utf8_lossy(&stdout);
    let limits: Vec<u64> = text.lines().map(|line| line.parse().expect("a number")).collect();
    assert!(matches!(limits[..], [soft, hard, init] if soft > 1024 && soft == hard && soft == init), "{text}");
    node.remove_sandbox(&sandbox).await;
}
