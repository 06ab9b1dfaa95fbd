//! Containers on a disk without free bytes or inodes. Eviction relies on stopping and removing them.

use rustix::mount::MountFlags;

use super::*;

/// Creates a runtime whose directory is a small tmpfs.
fn node() -> Node {
    let dir = Arc::new(tempfile::tempdir().expect("create temp dir"));
    let options = c"size=16m,nr_inodes=400,mode=700";
    rustix::mount::mount("disk", dir.path(), "tmpfs", MountFlags::empty(), options).expect("mount tmpfs");
    fs::create_dir(dir.path().join("pod")).expect("create directory");
    Node::open(dir, host_network_sandbox())
}

fn fill(node: &Node) {
    assert!(fs::write(node.path("bytes"), vec![0; 16 << 20]).is_err());
    assert!((0..400).any(|number| fs::write(node.path(&format!("inode-{number}")), "").is_err()));
}

#[tokio::test(flavor = "multi_thread")]
async fn containers_keep_running_and_can_be_stopped_and_removed() {
    test_support::require_root!();
    let first = node();
    let script = "trap 'seq 200000; exit 4' TERM; echo ready; while true; do sleep 0.02; done";
    let graceful = first.start("graceful", &shell(script)).await;
    first.start("killed", &command(&["sleep", "1000"])).await;
    until("the signal handler is installed", || (first.log("graceful") == "ready").then_some(())).await;
    fill(&first);

    // The container exits only after it has written more than a pipe holds.
    assert_eq!(graceful.exec(vec!["true".to_owned()], None).await.expect("run exec").code, 0);
    graceful.stop(DEADLINE).await.expect("stop container");
    assert_eq!(wait_for_exit(&graceful).await.code, 4);

    // The exit status is not on disk, so the next runtime gets it from the shim.
    let second = Node::open(first.dir.clone(), first.sandbox.clone());
    assert_eq!(second.pod.exit_status("graceful"), None);
    second.pod.reconnect();
    assert_eq!(wait_for_exit(&second.pod.adopt("graceful").expect("adopt container")).await.code, 4);

    second.pod.shut_down().await.expect("shut down Pod");
    assert_eq!(second.leftovers(), (0, vec![second.dir.path().to_owned()]));
    fs::remove_dir_all(second.path("pod")).expect("remove the Pod's files");
}
