//! Pods with a user namespace, with both Wasm and Linux containers.

use std::os::unix::fs::MetadataExt;

use cri::namespaces::user_namespace;

use super::{linux::image_with_config, *};

const FIRST_ID: u32 = 65536;

fn id_mapped(mount: v1::Mount) -> v1::Mount {
    let v1::UserNamespace { uids: uid_mappings, gids: gid_mappings, .. } = user_namespace(&(FIRST_ID..2 * FIRST_ID));
    v1::Mount { uid_mappings, gid_mappings, ..mount }
}

#[tokio::test(flavor = "multi_thread")]
async fn wasm_and_linux_containers_agree_on_file_ownership() {
    test_support::require_root!();
    let node = Node::start().await;
    let guest = node.image("probe").await;
    let defaults = serde_json::json!({"Entrypoint": ["/bin/sh", "-c"], "Volumes": {"/copied": {}, "/empty": {}}});
    std::fs::create_dir_all(node.path("image-users/root/copied/dir")).expect("a directory");
    let linux = image_with_config(&node, "users", defaults).await;
    let options =
        v1::NamespaceOption { userns_options: Some(user_namespace(&(FIRST_ID..2 * FIRST_ID))), ..Default::default() };
    let security = v1::LinuxSandboxSecurityContext { namespace_options: Some(options), ..Default::default() };
    let pod = v1::LinuxPodSandboxConfig { security_context: Some(security), ..Default::default() };
    let sandbox = v1::PodSandboxConfig { linux: Some(pod), ..node.sandbox_config("users") };
    let sandbox = node.run_sandbox(sandbox).await.expect("a sandbox");

    let data = node.path("data");
    std::fs::create_dir(&data).expect("a directory");
    let volume = |destination: &str, host: &Path| {
        let [container_path, host_path] = [destination.to_owned(), host.to_string_lossy().into_owned()];
        id_mapped(v1::Mount { container_path, host_path, ..Default::default() })
    };

    let spec = v1::ImageSpec { image: linux.clone(), ..Default::default() };
    let files = v1::Mount { image: Some(spec), ..volume("/image", Path::new("")) };
    let with = |config| v1::ContainerConfig { mounts: vec![volume("/data", &data), files.clone()], ..config };
    let status =
        node.run_to_completion(&sandbox, with(container("guest", &guest, &["write", "/data/guests", "x"]))).await;
    assert_eq!(status.exit_code, 0, "{:?}", node.log(&status));

    let script = "busybox stat -c %u / /bin/busybox /data/guests /image/bin/busybox; echo > /data/own; \
                  busybox rm /bin/cat; busybox mkdir /new; busybox stat -c %u /new; \
                  touch /copied/dir/file /empty/file; busybox stat -c %u /copied/dir /empty";
    let status = node.run_to_completion(&sandbox, with(container("process", &linux, &[script]))).await;
    assert_eq!(node.log(&status), ["stdout 0"; 7]);

    for name in ["guests", "own"] {
        assert_eq!(std::fs::metadata(data.join(name)).expect("it exists").uid(), 0, "{name}");
    }
    node.remove_sandbox(&sandbox).await;
}
