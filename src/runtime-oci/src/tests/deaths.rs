//! Whoever dies, containers go on or end, and nothing is left behind.

use super::*;

#[test]
fn containers_outlive_the_runtime_and_are_found_again() {
    let process =
        || tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("threads");
    let first = process();
    let (folder, sandbox) = {
        let Some(node) = first.block_on(async { Node::new() }) else { return };
        first.block_on(async {
            let lives =
                node.start("lives", &shell("trap 'exit 4' TERM; echo one; while true; do sleep 0.02; done")).await;
            node.start("ends", &shell("sleep 0.3; echo last words; exit 6")).await;
            until("it has spoken", || Some(node.log("lives")).filter(|said| said == "one")).await;
            tokio::spawn(async move { lives.exec(vec!["sleep".to_owned(), "4321".to_owned()], None).await });
            until("a command runs", || runs(&node, b"sleep\x004321").then_some(())).await;
        });
        (node.folder.clone(), node.sandbox.clone())
    };
    // As near to a kill as it gets in one process: nobody is told anything.
    first.shutdown_background();
    let (log, begun) = (folder.path().join("logs/ends"), Instant::now());
    while !fs::read_to_string(&log).is_ok_and(|said| said.contains("last words")) {
        assert!(begun.elapsed() < DEADLINE, "it never ends");
        std::thread::yield_now();
    }
    std::thread::sleep(Duration::from_millis(600));
    let second = process();
    second.block_on(async {
        let node = Node::open(folder, sandbox);
        node.linux.clear(&|id| id == "pod");
        node.pod.find();
        let lives = node.pod.adopt("lives").expect("it runs");
        let exit = node.pod.adopt("ends").expect_err("it has ended").expect("and somebody saw it");
        assert_eq!((exit.code, node.log("ends").as_str()), (6, "last words"));
        assert_eq!(node.pod.adopt("never-was").err(), Some(None));
        // This runtime numbers its commands as the last one did: no other's end is taken for theirs.
        assert_eq!(lives.exec(vec!["true".to_owned()], None).await.expect("run").code, 0);
        until("nobody could hear of the old command", || (!runs(&node, b"sleep\x004321")).then_some(())).await;
        lives.stop(DEADLINE).await.expect("stopped");
        assert_eq!(ended(&lives).await.code, 4);
        node.end().await;
    });
}

fn runs(node: &Node, command: &[u8]) -> bool {
    let all = node.group().processes();
    all.iter().any(|pid| fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|words| words.starts_with(command)))
}

/// The pod's helper, without those that it forks for a moment.
async fn helper(node: &Node) -> i32 {
    let all = || Some(node.group().child("pod").child("helper").processes()).filter(|all| all.len() == 1);
    until("who made the container is gone", all).await.pop_first().expect("there is one")
}

#[tokio::test(flavor = "multi_thread")]
async fn without_its_helper_a_container_ends_and_the_next_one_runs() {
    let Some(node) = Node::new() else { return };
    let container = node.start("orphan", &shell("sleep 1000 & sleep 1000")).await;
    let helper = rustix::process::Pid::from_raw(helper(&node).await).expect("a helper");
    rustix::process::kill_process(helper, rustix::process::Signal::KILL).expect("killed");
    let exit = ended(&container).await;
    assert_eq!((exit.code, exit.reason), (137, "ContainerStatusUnknown"));
    assert_eq!(node.left().0, 0, "no process is left");
    assert_eq!(node.script("next", "echo again").await.1, "again");
    node.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn helpers_do_without_what_they_were_forked_from_and_the_next_one_is_forked_from_another() {
    let Some(node) = Node::new() else { return };
    let container =
        node.start("first", &shell("trap 'exit 4' TERM; echo ready; while true; do sleep 0.02; done")).await;
    until("it hears signals", || Some(node.log("first")).filter(|said| said == "ready")).await;
    let status = fs::read_to_string(format!("/proc/{}/status", helper(&node).await)).expect("readable");
    let zygote = facts(&status)["PPid"].parse().ok().and_then(rustix::process::Pid::from_raw).expect("a process");
    rustix::process::kill_process(zygote, rustix::process::Signal::KILL).expect("killed");
    container.stop(DEADLINE).await.expect("stopped");
    assert_eq!(ended(&container).await.code, 4, "its helper is there");
    node.pod.end().await.expect("ended");
    assert_eq!(node.script("second", "echo again").await.1, "again");
    node.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_container_starts_although_its_helper_is_killed_meanwhile() {
    let Some(node) = Node::new() else { return };
    node.script("first", "true").await;
    let helper = rustix::process::Pid::from_raw(helper(&node).await).expect("a helper");
    // It does not get to it before it is killed.
    rustix::process::kill_process(helper, rustix::process::Signal::STOP).expect("stopped");
    let container = Arc::new(node.create("second", &shell("echo again")).expect("created"));
    let starting = tokio::spawn({
        let container = container.clone();
        async move { container.start().await }
    });
    tokio::time::sleep(Duration::from_millis(50)).await;
    rustix::process::kill_process(helper, rustix::process::Signal::KILL).expect("killed");
    starting.await.expect("no panic").expect("started");
    assert_eq!((ended(&container).await.code, node.log("second").as_str()), (0, "again"));
    node.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_nobody_knows_any_more_is_cleared() {
    let Some(node) = Node::new() else { return };
    node.start("forgotten", &shell("sleep 1000")).await;
    until("the helper and the container's program", || (node.left().0 == 2).then_some(())).await;
    let next = Node::open(node.folder.clone(), node.sandbox.clone());
    next.linux.clear(&|_| false);
    assert_eq!(next.left().0, 0);
    crate::mounts::detach_below(node.folder.path()).expect("detached");
    assert_eq!(next.left(), (0, Vec::new()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_helper_is_small_and_has_nothing_of_whoever_started_it() {
    let Some(node) = Node::new() else { return };
    let container = node.start("web", &shell("sleep 1000")).await;
    let folder = format!("/proc/{}", helper(&node).await);
    assert_eq!(fs::read(format!("{folder}/environ")).expect("readable"), b"");
    assert_eq!(fs::read_dir(format!("{folder}/task")).expect("readable").count(), 1, "one thread");
    let open = fs::read_dir(format!("{folder}/fd")).expect("readable").count();
    // Standard ones, the socket, signals, the runtime, the container's two pipes and its log.
    assert!(open <= 9, "{open}");
    container.stop(Duration::ZERO).await.expect("stopped");
    node.end().await;
}
