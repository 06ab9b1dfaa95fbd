//! The container lifecycle: start, logs, limits, stop, volumes and exec.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn container_runs_with_image_config_and_logs_output() {
    test_support::require_root!();
    let node = Node::new();
    let image = Image {
        entrypoint: vec!["sh".to_owned(), "-c".to_owned()],
        cmd: vec!["echo $WHO at $(pwd) as $(id -u):$(id -g) $HOME; echo oops >&2; exit 3".to_owned()],
        env: vec!["WHO=image".to_owned(), "PATH=/bin".to_owned()],
        working_dir: "/srv/deep".to_owned(),
        user: "web".to_owned(),
        ..Image::default()
    };

    let envs = vec![v1::KeyValue { key: "WHO".to_owned(), value: "me".to_owned() }];
    let container = node.create_with_image("configured", &v1::ContainerConfig { envs, ..Default::default() }, &image);
    let container = container.expect("creation succeeds");
    container.start().await.expect("start succeeds");
    let exit = wait_for_exit(&container).await;
    assert_eq!((exit.code, exit.reason), (3, "Error"), "{}", exit.message);

    let mut output: Vec<String> = node.log("configured").lines().map(str::to_owned).collect();
    output.sort();
    assert_eq!(output, ["me at /srv/deep as 33:34 /srv", "oops"]);

    let text = fs::read_to_string(node.path("logs/configured")).expect("a log");
    assert!(text.contains(" stdout F me at") && text.contains(" stderr F oops"), "{text}");
    let (exit, _) = node.run("done", &command(&["true"])).await;
    assert_eq!((exit.code, exit.reason), (0, "Completed"));
    node.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn fast_and_long_output_is_fully_logged() {
    test_support::require_root!();
    let node = Node::new();
    let (exit, output) = node.script("fast", "seq 1 200000").await;
    assert_eq!(exit.code, 0);
    assert_eq!(output, (1..=200_000).map(|number| number.to_string()).collect::<Vec<_>>().join("\n"));
    node.script("long", "head -c 100000 /dev/zero").await;
    let text = fs::read(node.path("logs/long")).expect("a log");
    assert_eq!(text.iter().filter(|byte| **byte == 0).count(), 100_000);
    let lines = text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
    assert!(lines.clone().count() == 7 && lines.clone().all(|line| line.windows(10).any(|part| part == b" stdout P ")));
    node.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn exceeding_memory_limit_is_oom_killed() {
    test_support::require_root!();
    let node = Node::new();
    let resources = v1::LinuxContainerResources { memory_limit_in_bytes: 24 << 20, ..Default::default() };
    let (exit, _) = node.run("greedy", &with_resources(command(&["tail", "/dev/zero"]), resources)).await;
    assert_eq!((exit.code, exit.reason), (137, "OOMKilled"));
    node.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn limits_are_applied_visible_updatable_and_measured() {
    test_support::require_root!();
    let node = Node::new();

    let resources = v1::LinuxContainerResources {
        cpu_quota: 20_000,
        cpu_period: 100_000,
        cpu_shares: 512,
        memory_limit_in_bytes: 64 << 20,
        unified: [("pids.max".to_owned(), "30".to_owned())].into(),
        ..Default::default()
    };
    let container = node.start("limited", &with_resources(shell("while true; do :; done"), resources)).await;
    let read = |script: &str| {
        let command = ["sh", "-c", script].map(str::to_owned).to_vec();
        let container = &container;
        async move { String::from_utf8(container.exec(command, None).await.expect("run").stdout).expect("text") }
    };

    let all = "cd /sys/fs/cgroup; cat memory/memory.limit_in_bytes memory.max cpu/cpu.cfs_quota_us cpu.max \
               pids/pids.max pids.max 2>/dev/null";
    let seen = read(all).await;
    assert!(seen.contains(&(64 << 20).to_string()) && seen.contains("20000") && seen.contains("30"), "{seen}");
    assert_eq!(read("echo 1 2>/dev/null > /sys/fs/cgroup/memory/memory.limit_in_bytes || echo no").await, "no\n");

    let more = v1::LinuxContainerResources { memory_limit_in_bytes: 80 << 20, ..Default::default() };
    container.update(&more).expect("update succeeds");
    assert!(read(all).await.contains(&(80 << 20).to_string()));
    let used =
        until("the container has used CPU time", || Some(container.usage()).filter(|usage| usage.cpu_ns > 50_000_000))
            .await;
    assert!(used.memory_bytes > 0, "{used:?}");
    container.stop(Duration::ZERO).await.expect("stop succeeds");
    node.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stop_sends_stop_signal_and_kills_after_grace_period() {
    test_support::require_root!();
    let node = Node::new();
    let image = Image { stop_signal: "SIGUSR1".to_owned(), ..Image::default() };
    let script = "trap 'echo bye; exit 5' USR1; trap '' TERM; echo ready; while true; do sleep 0.05; done";
    let handles_signal = node.create_with_image("polite", &shell(script), &image).expect("creation succeeds");
    handles_signal.start().await.expect("start succeeds");
    until("the container is ready", || Some(node.log("polite")).filter(|output| output == "ready")).await;
    handles_signal.stop(DEADLINE).await.expect("stop succeeds");
    assert_eq!((wait_for_exit(&handles_signal).await.code, node.log("polite").as_str()), (5, "ready\nbye"));

    let ignores_term = node.start("deaf", &shell("trap '' TERM; echo ready; while true; do sleep 0.05; done")).await;
    until("the container is ready", || Some(node.log("deaf")).filter(|output| output == "ready")).await;
    ignores_term.stop(Duration::from_millis(200)).await.expect("stop succeeds");
    assert_eq!(wait_for_exit(&ignores_term).await.code, 137);
    ignores_term.stop(DEADLINE).await.expect("it has exited");
    node.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn volumes_are_mounted_and_dev_shm_is_shared() {
    test_support::require_root!();
    let node = Node::new();
    let data = node.path("data");
    fs::create_dir(&data).expect("a directory");
    fs::write(data.join("file"), "hello").expect("a file");
    let message = node.path("message");
    fs::write(&message, "").expect("a file");

    let mount = |destination: &str, host: &Path, readonly: bool| v1::Mount {
        container_path: destination.to_owned(),
        host_path: host.to_string_lossy().into_owned(),
        readonly,
        ..Default::default()
    };

    let script = "cat /data/file; touch /data/x 2>/dev/null || echo read-only; touch /free/y; \
                  echo reason > /dev/termination-log; echo shared > /dev/shm/note";
    let mounts =
        vec![mount("/free", &data, false), mount("/data", &data, true), mount("/dev/termination-log", &message, false)];
    let (exit, output) = node.run("one", &v1::ContainerConfig { mounts, ..shell(script) }).await;
    assert_eq!((exit.code, output.as_str()), (0, "helloread-only"));
    assert!(data.join("y").exists() && !data.join("x").exists());
    assert_eq!(fs::read_to_string(&message).expect("readable"), "reason\n");
    assert_eq!(
        node.script("other", "cat /dev/shm/note; hostname").await.1,
        format!("shared\n{}", crate::pod_files::host_name())
    );
    node.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn log_is_reopened_after_rotation() {
    test_support::require_root!();
    let node = Node::new();
    let container = node.start("talks", &shell("echo one; while [ ! -e /go ]; do sleep 0.02; done; echo two")).await;
    until("the container has written its output", || Some(node.log("talks")).filter(|output| output == "one")).await;
    fs::rename(node.path("logs/talks"), node.path("logs/old")).expect("rotated");
    container.reopen_log().await.expect("reopened");
    fs::write(node.path("pod/talks/rootfs/go"), "").expect("write succeeds");
    wait_for_exit(&container).await;
    assert_eq!((node.log("old").as_str(), node.log("talks").as_str()), ("one", "two"));
    assert!(matches!(container.reopen_log().await, Err(LinuxError::NotRunning | LinuxError::Invalid(_))));
    node.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_start_reports_cause_and_leaves_nothing() {
    test_support::require_root!();
    let node = Node::new();
    let start_error = async |name: &str, config: v1::ContainerConfig| {
        let container = node.create(name, &config).expect("creation succeeds");
        container.start().await.expect_err("it cannot run").to_string()
    };
    assert_eq!(start_error("absent", command(&["fly"])).await, r#"exec: "fly": executable file not found in $PATH"#);
    assert!(start_error("no-file", command(&["/bin/fly"])).await.contains("no such file or directory"));
    assert!(start_error("no-program", command(&["/etc/passwd"])).await.contains("permission denied"));

    let missing = v1::Mount { container_path: "/x".into(), host_path: "/no/such".into(), ..Default::default() };
    let output = start_error("no-source", v1::ContainerConfig { mounts: vec![missing], ..command(&["true"]) }).await;
    assert!(output.contains("No such file"), "{output}");

    until("only the shim's cgroup is left", || {
        Some(node.cgroup().child("pod").children()).filter(|groups| groups.len() <= 1)
    })
    .await;
    node.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn exec_runs_commands_in_container() {
    test_support::require_root!();
    let node = Node::new();
    let container = node.start("web", &shell("echo $$ > /pid; echo ready; sleep 1000")).await;
    until("the container is ready", || Some(node.log("web")).filter(|output| output == "ready")).await;
    let exec = |args: &[&str], limit: Option<Duration>| {
        let args = args.iter().map(|arg| (*arg).to_owned()).collect();
        container.exec(args, limit)
    };
    let output = exec(&["sh", "-c", "cat /pid; echo err >&2; exit 7"], None).await.expect("run");
    assert_eq!((output.stdout.as_slice(), output.stderr.as_slice(), output.code), (&b"1\n"[..], &b"err\n"[..], 7));

    let much = exec(&["head", "-c", "3000000", "/dev/zero"], None).await.expect("run");
    assert_eq!(much.stdout.len(), 3_000_000);
    // A background process does not delay the result.
    assert_eq!(exec(&["sh", "-c", "sleep 1000 & echo on"], None).await.expect("run").stdout, b"on\n");

    let late = exec(&["sleep", "1000"], Some(Duration::from_millis(200))).await.expect_err("too long");
    assert!(matches!(late, LinuxError::Timeout { .. }));
    let absent = exec(&["fly"], None).await.expect_err("it does not exist").to_string();
    assert_eq!(absent, r#"exec: "fly": executable file not found in $PATH"#);

    until("the timed-out command is killed", || {
        let all = node.cgroup().processes();
        let args = all.iter().filter_map(|pid| fs::read(format!("/proc/{pid}/cmdline")).ok());
        (args.filter(|args| args.starts_with(b"sleep\x001000")).count() <= 2).then_some(())
    })
    .await;
    container.stop(Duration::ZERO).await.expect("stop succeeds");
    assert!(matches!(exec(&["true"], None).await, Err(LinuxError::NotRunning)));
    node.shut_down().await;
}
