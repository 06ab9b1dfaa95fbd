//! Containers run as a user expects.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_program_runs_as_told_and_is_heard() {
    let Some(node) = Node::new() else { return };
    let image = Image {
        entrypoint: vec!["sh".to_owned(), "-c".to_owned()],
        cmd: vec!["echo $WHO at $(pwd) as $(id -u):$(id -g) $HOME; echo oops >&2; exit 3".to_owned()],
        env: vec!["WHO=image".to_owned(), "PATH=/bin".to_owned()],
        working_dir: "/srv/deep".to_owned(),
        user: "web".to_owned(),
        ..Image::default()
    };
    let envs = vec![v1::KeyValue { key: "WHO".to_owned(), value: "me".to_owned() }];
    let container = node.create_of("told", &v1::ContainerConfig { envs, ..Default::default() }, &image);
    let container = container.expect("created");
    container.start().await.expect("started");
    let exit = ended(&container).await;
    assert_eq!((exit.code, exit.reason), (3, "Error"), "{}", exit.message);
    let mut said: Vec<String> = node.log("told").lines().map(str::to_owned).collect();
    said.sort();
    assert_eq!(said, ["me at /srv/deep as 33:34 /srv", "oops"]);
    let text = fs::read_to_string(node.path("logs/told")).expect("a log");
    assert!(text.contains(" stdout F me at") && text.contains(" stderr F oops"), "{text}");
    let (exit, _) = node.run("done", &command(&["true"])).await;
    assert_eq!((exit.code, exit.reason), (0, "Completed"));
    node.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn everything_that_is_written_is_in_the_log_however_fast_and_long() {
    let Some(node) = Node::new() else { return };
    let (exit, said) = node.script("fast", "seq 1 200000").await;
    assert_eq!(exit.code, 0);
    assert_eq!(said, (1..=200_000).map(|number| number.to_string()).collect::<Vec<_>>().join("\n"));
    node.script("long", "head -c 100000 /dev/zero").await;
    let text = fs::read(node.path("logs/long")).expect("a log");
    assert_eq!(text.iter().filter(|byte| **byte == 0).count(), 100_000);
    let lines = text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
    assert!(lines.clone().count() == 7 && lines.clone().all(|line| line.windows(10).any(|part| part == b" stdout P ")));
    node.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn memory_beyond_the_limit_ends_the_container_that_took_it() {
    let Some(node) = Node::new() else { return };
    let resources = v1::LinuxContainerResources { memory_limit_in_bytes: 24 << 20, ..Default::default() };
    let (exit, _) = node.run("greedy", &limited(command(&["tail", "/dev/zero"]), resources)).await;
    assert_eq!((exit.code, exit.reason), (137, "OOMKilled"));
    node.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn limits_are_set_seen_changed_and_measured() {
    let Some(node) = Node::new() else { return };
    let resources = v1::LinuxContainerResources {
        cpu_quota: 20_000,
        cpu_period: 100_000,
        cpu_shares: 512,
        memory_limit_in_bytes: 64 << 20,
        unified: [("pids.max".to_owned(), "30".to_owned())].into(),
        ..Default::default()
    };
    let container = node.start("limited", &limited(shell("while true; do :; done"), resources)).await;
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
    container.update(&more).expect("updated");
    assert!(read(all).await.contains(&(80 << 20).to_string()));
    let used = until("it has used some", || Some(container.usage()).filter(|usage| usage.cpu_ns > 50_000_000)).await;
    assert!(used.memory_bytes > 0, "{used:?}");
    container.stop(Duration::ZERO).await.expect("stopped");
    node.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_container_is_told_to_end_and_has_its_time() {
    let Some(node) = Node::new() else { return };
    let image = Image { stop_signal: "SIGUSR1".to_owned(), ..Image::default() };
    let script = "trap 'echo bye; exit 5' USR1; trap '' TERM; echo ready; while true; do sleep 0.05; done";
    let polite = node.create_of("polite", &shell(script), &image).expect("created");
    polite.start().await.expect("started");
    until("it is ready", || Some(node.log("polite")).filter(|said| said == "ready")).await;
    polite.stop(DEADLINE).await.expect("stopped");
    assert_eq!((ended(&polite).await.code, node.log("polite").as_str()), (5, "ready\nbye"));
    let deaf = node.start("deaf", &shell("trap '' TERM; echo ready; while true; do sleep 0.05; done")).await;
    until("it is ready", || Some(node.log("deaf")).filter(|said| said == "ready")).await;
    deaf.stop(Duration::from_millis(200)).await.expect("stopped");
    assert_eq!(ended(&deaf).await.code, 137);
    deaf.stop(DEADLINE).await.expect("it has ended");
    node.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn volumes_are_seen_as_mounted_and_containers_share_memory() {
    let Some(node) = Node::new() else { return };
    let data = node.path("data");
    fs::create_dir(&data).expect("a folder");
    fs::write(data.join("file"), "hello").expect("a file");
    let message = node.path("message");
    fs::write(&message, "").expect("a file");
    let mount = |place: &str, host: &Path, readonly: bool| v1::Mount {
        container_path: place.to_owned(),
        host_path: host.to_string_lossy().into_owned(),
        readonly,
        ..Default::default()
    };
    let script = "cat /data/file; touch /data/x 2>/dev/null || echo read-only; touch /free/y; \
                  echo reason > /dev/termination-log; echo shared > /dev/shm/note";
    let mounts =
        vec![mount("/free", &data, false), mount("/data", &data, true), mount("/dev/termination-log", &message, false)];
    let (exit, said) = node.run("one", &v1::ContainerConfig { mounts, ..shell(script) }).await;
    assert_eq!((exit.code, said.as_str()), (0, "helloread-only"));
    assert!(data.join("y").exists() && !data.join("x").exists());
    assert_eq!(fs::read_to_string(&message).expect("readable"), "reason\n");
    assert_eq!(
        node.script("other", "cat /dev/shm/note; hostname").await.1,
        format!("shared\n{}", crate::pod_files::host_name())
    );
    node.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_log_goes_on_in_a_new_file() {
    let Some(node) = Node::new() else { return };
    let container = node.start("talks", &shell("echo one; while [ ! -e /go ]; do sleep 0.02; done; echo two")).await;
    until("it has spoken", || Some(node.log("talks")).filter(|said| said == "one")).await;
    fs::rename(node.path("logs/talks"), node.path("logs/old")).expect("rotated");
    container.reopen_log().await.expect("reopened");
    fs::write(node.path("pod/talks/rootfs/go"), "").expect("written");
    ended(&container).await;
    assert_eq!((node.log("old").as_str(), node.log("talks").as_str()), ("one", "two"));
    assert!(matches!(container.reopen_log().await, Err(LinuxError::NotRunning | LinuxError::Invalid(_))));
    node.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_cannot_run_says_why_and_leaves_nothing() {
    let Some(node) = Node::new() else { return };
    let why = async |name: &str, config: v1::ContainerConfig| {
        let container = node.create(name, &config).expect("created");
        container.start().await.expect_err("it cannot run").to_string()
    };
    assert_eq!(why("absent", command(&["fly"])).await, r#"exec: "fly": executable file not found in $PATH"#);
    assert!(why("no-file", command(&["/bin/fly"])).await.contains("no such file or directory"));
    assert!(why("no-program", command(&["/etc/passwd"])).await.contains("permission denied"));
    let missing = v1::Mount { container_path: "/x".into(), host_path: "/no/such".into(), ..Default::default() };
    let said = why("no-source", v1::ContainerConfig { mounts: vec![missing], ..command(&["true"]) }).await;
    assert!(said.contains("No such file"), "{said}");
    let claimed = vec![v1::CdiDevice { name: "gpu".into() }];
    let refused = node.create("claims", &v1::ContainerConfig { cdi_devices: claimed, ..command(&["true"]) });
    assert!(refused.expect_err("refused").to_string().starts_with("resources.claims is not available"));
    until("all groups are gone but the helper's", || {
        Some(node.group().child("pod").children()).filter(|groups| groups.len() <= 1)
    })
    .await;
    node.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_run_beside_the_program() {
    let Some(node) = Node::new() else { return };
    let container = node.start("web", &shell("echo $$ > /pid; echo ready; sleep 1000")).await;
    until("it has written", || Some(node.log("web")).filter(|said| said == "ready")).await;
    let exec = |words: &[&str], limit: Option<Duration>| {
        let words = words.iter().map(|word| (*word).to_owned()).collect();
        container.exec(words, limit)
    };
    let output = exec(&["sh", "-c", "cat /pid; echo err >&2; exit 7"], None).await.expect("run");
    assert_eq!((output.stdout.as_slice(), output.stderr.as_slice(), output.code), (&b"1\n"[..], &b"err\n"[..], 7));
    let much = exec(&["head", "-c", "3000000", "/dev/zero"], None).await.expect("run");
    assert_eq!(much.stdout.len(), 3_000_000);
    // What goes on in the background keeps nobody waiting.
    assert_eq!(exec(&["sh", "-c", "sleep 1000 & echo on"], None).await.expect("run").stdout, b"on\n");
    let late = exec(&["sleep", "1000"], Some(Duration::from_millis(200))).await.expect_err("too long");
    assert!(matches!(late, LinuxError::Timeout { .. }));
    let absent = exec(&["fly"], None).await.expect_err("there is none").to_string();
    assert_eq!(absent, r#"exec: "fly": executable file not found in $PATH"#);
    until("the late one is gone", || {
        let all = node.group().processes();
        let words = all.iter().filter_map(|pid| fs::read(format!("/proc/{pid}/cmdline")).ok());
        (words.filter(|words| words.starts_with(b"sleep\x001000")).count() <= 2).then_some(())
    })
    .await;
    container.stop(Duration::ZERO).await.expect("stopped");
    assert!(matches!(exec(&["true"], None).await, Err(LinuxError::NotRunning)));
    node.end().await;
}
