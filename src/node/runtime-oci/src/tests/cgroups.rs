//! The layout of a Pod's cgroups.

use super::*;

fn with_uid(sandbox: v1::PodSandboxConfig) -> v1::PodSandboxConfig {
    let metadata = v1::PodSandboxMetadata { uid: "1-2".to_owned(), ..Default::default() };
    v1::PodSandboxConfig { metadata: Some(metadata), ..sandbox }
}

#[tokio::test(flavor = "multi_thread")]
async fn sandboxes_of_one_pod_have_separate_cgroups_with_its_uid() {
    test_support::require_root!();
    let first = Node::with(with_uid(host_network_sandbox()));
    let second = Node {
        dir: first.dir.clone(),
        linux: first.linux.clone(),
        pod: first.linux.pod("next", first.path("next"), &first.sandbox),
        sandbox: first.sandbox.clone(),
    };
    let old = first.start("old", &command(&["sleep", "1000"])).await;
    let new = second.start("new", &command(&["sleep", "1000"])).await;
    assert_eq!(old.cgroup_path(), first.cgroup().name().join("kubepods-pod/pod1-2/old"));

    first.linux.remove_orphans(["pod", "next"]);
    first.pod.shut_down().await.expect("terminated");
    assert_eq!(first.cgroup().child("kubepods-next/pod1-2/new").processes().len(), 1);
    assert!(new.exited().borrow().is_none());
    second.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pod_of_an_older_version_keeps_its_flat_cgroup() {
    test_support::require_root!();
    // Without a UID, the layout is that of older versions.
    let before = Node::new();
    let _web = before.start("web", &command(&["sleep", "1000"])).await;
    before.linux.detach();

    let after = Node::open(before.dir.clone(), with_uid(before.sandbox.clone()));
    after.linux.remove_orphans(["pod"]);
    after.pod.reconnect();
    let web = after.pod.adopt("web").expect("it still runs");
    assert!(web.usage().memory_bytes > 0);

    let added = after.start("added", &command(&["sleep", "1000"])).await;
    assert_eq!(added.cgroup_path(), after.cgroup().name().join("pod/added"));
    assert_eq!(after.cgroup().child("pod/added").processes().len(), 1);
    after.shut_down().await;
}
