//! Crashes of the runtime, the shim and the zygote. Containers survive or are killed, and nothing leaks.

use super::*;
use crate::message::ExitStatus;

#[test]
fn containers_survive_runtime_restart_and_are_adopted() {
    let process =
        || tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("threads");
    let first = process();
    let (dir, sandbox) = {
        test_support::require_root!();
        let node = first.block_on(async { Node::new() });
        first.block_on(async {
            let lives =
                node.start("lives", &shell("trap 'exit 4' TERM; echo one; while true; do sleep 0.02; done")).await;
            node.start("ends", &shell("sleep 0.3; echo last words; exit 6")).await;
            until("the container has written its output", || Some(node.log("lives")).filter(|output| output == "one"))
                .await;
            tokio::spawn(async move { lives.exec(vec!["sleep".to_owned(), "4321".to_owned()], None).await });
            until("a command runs", || is_running(&node, b"sleep\x004321").then_some(())).await;
        });
        (node.dir.clone(), node.sandbox.clone())
    };

    // The closest thing to SIGKILL within one process: nothing is notified.
    first.shutdown_background();
    let exit_status = dir.path().join("pod/ends").join(ExitStatus::FILE);
    let start_time = Instant::now();
    while !exit_status.exists() {
        assert!(start_time.elapsed() < DEADLINE, "the container did not finish");
        std::thread::yield_now();
    }

    let second = process();
    second.block_on(async {
        let node = Node::open(dir, sandbox);
        node.linux.remove_orphans(["pod"]);
        node.pod.reconnect();
        let lives = node.pod.adopt("lives").expect("it runs");
        let exit = node.pod.adopt("ends").expect_err("it has exited").expect("the shim recorded the exit");
        assert_eq!((exit.code, node.log("ends").as_str()), (6, "last words"));
        assert_eq!(node.pod.adopt("never-was").err(), Some(None));

        // The new runtime reuses request IDs. The old exec's exit must not be mistaken for this one's.
        assert_eq!(lives.exec(vec!["true".to_owned()], None).await.expect("run").code, 0);
        until("the old runtime's exec is killed", || (!is_running(&node, b"sleep\x004321")).then_some(())).await;
        lives.stop(DEADLINE).await.expect("stop succeeds");
        assert_eq!(wait_for_exit(&lives).await.code, 4);
        node.shut_down().await;
    });
}

fn is_running(node: &Node, command: &[u8]) -> bool {
    let all = node.cgroup().processes();
    all.iter().any(|pid| fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|args| args.starts_with(command)))
}

/// Returns the shim's PID once its short-lived children have exited.
async fn shim(node: &Node) -> i32 {
    let all = || Some(node.cgroup().child("pod").child("helper").processes()).filter(|all| all.len() == 1);
    until("the shim's children have exited", all).await.pop_first().expect("there is one")
}

#[tokio::test(flavor = "multi_thread")]
async fn shim_death_kills_containers_and_next_start_succeeds() {
    test_support::require_root!();
    let node = Node::new();
    let container = node.start("orphan", &shell("sleep 1000 & sleep 1000")).await;
    let shim = rustix::process::Pid::from_raw(shim(&node).await).expect("a shim");
    rustix::process::kill_process(shim, rustix::process::Signal::KILL).expect("kill succeeds");
    let exit = wait_for_exit(&container).await;
    assert_eq!((exit.code, exit.reason), (137, "ContainerStatusUnknown"));
    assert_eq!(node.leftovers().0, 0, "no process is left");
    assert_eq!(node.script("next", "echo again").await.1, "again");
    node.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pause_process_death_kills_containers_and_next_start_succeeds() {
    test_support::require_root!();
    let options = v1::NamespaceOption { pid: v1::NamespaceMode::Pod as i32, ..namespaces() };
    let node = Node::with(shared_resources::pod(options.clone(), None));
    let security = v1::LinuxContainerSecurityContext { namespace_options: Some(options), ..Default::default() };
    let shared = |script| with_security(shell(script), security.clone());
    let container = node.start("first", &shared("sleep 1000")).await;

    let is_pause = |pid: &i32| fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name == "pause\n");
    let pause = node.cgroup().processes().into_iter().find(is_pause).and_then(rustix::process::Pid::from_raw);
    rustix::process::kill_process(pause.expect("a pause process"), rustix::process::Signal::KILL)
        .expect("kill succeeds");

    assert_eq!(wait_for_exit(&container).await.code, 137);
    until("the shim has exited", || (node.leftovers().0 == 0).then_some(())).await;
    assert_eq!(node.run("next", &shared("cat /proc/1/comm")).await.1, "pause");
    node.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shims_survive_zygote_death_and_zygote_restarts() {
    test_support::require_root!();
    let node = Node::new();
    let container =
        node.start("first", &shell("trap 'exit 4' TERM; echo ready; while true; do sleep 0.02; done")).await;
    until("the signal handler is installed", || Some(node.log("first")).filter(|output| output == "ready")).await;
    let status = fs::read_to_string(format!("/proc/{}/status", shim(&node).await)).expect("readable");
    let zygote =
        parse_status(&status)["PPid"].parse().ok().and_then(rustix::process::Pid::from_raw).expect("a process");
    rustix::process::kill_process(zygote, rustix::process::Signal::KILL).expect("kill succeeds");
    container.stop(DEADLINE).await.expect("stop succeeds");
    assert_eq!(wait_for_exit(&container).await.code, 4, "the shim is still alive");

    node.pod.shut_down().await.expect("terminated");
    assert_eq!(node.script("second", "echo again").await.1, "again");
    node.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn start_is_retried_when_shim_dies() {
    test_support::require_root!();
    let node = Node::new();
    node.script("first", "true").await;
    let shim = rustix::process::Pid::from_raw(shim(&node).await).expect("a shim");
    // Stop the shim so that it is killed before it handles the request.
    rustix::process::kill_process(shim, rustix::process::Signal::STOP).expect("stop succeeds");
    let container = Arc::new(node.create("second", &shell("echo again")).expect("creation succeeds"));
    let starting = tokio::spawn({
        let container = container.clone();
        async move { container.start().await }
    });

    tokio::time::sleep(Duration::from_millis(50)).await;
    rustix::process::kill_process(shim, rustix::process::Signal::KILL).expect("kill succeeds");
    starting.await.expect("no panic").expect("start succeeds");
    assert_eq!((wait_for_exit(&container).await.code, node.log("second").as_str()), (0, "again"));
    node.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn orphaned_pods_are_killed() {
    test_support::require_root!();
    let node = Node::new();
    node.start("forgotten", &shell("sleep 1000")).await;
    until("only the shim and the container are running", || (node.leftovers().0 == 2).then_some(())).await;
    let next = Node::open(node.dir.clone(), node.sandbox.clone());
    next.linux.remove_orphans([]);
    assert_eq!(next.leftovers().0, 0);
    crate::mounts::unmount_under(node.dir.path()).expect("detached");
    assert_eq!(next.leftovers(), (0, Vec::new()));
}

#[tokio::test(flavor = "multi_thread")]
async fn shim_is_small_and_inherits_nothing() {
    test_support::require_root!();
    let node = Node::new();
    let container = node.start("web", &shell("sleep 1000")).await;
    let dir = format!("/proc/{}", shim(&node).await);
    assert_eq!(fs::read(format!("{dir}/environ")).expect("readable"), b"");
    assert_eq!(fs::read_dir(format!("{dir}/task")).expect("readable").count(), 1, "one thread");
    let open = fs::read_dir(format!("{dir}/fd")).expect("readable").count();
    // Stdio, the listener, the signalfd, the runtime connection, and the container's two pipes and log.
    assert!(open <= 9, "{open}");
    container.stop(Duration::ZERO).await.expect("stop succeeds");
    node.shut_down().await;
}
