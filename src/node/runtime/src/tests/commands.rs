//! Wasm commands: core modules and components with their own `main`.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn module_and_component_commands_run() {
    let node = Node::start().await;
    for guest in ["probe", "probe-p1"] {
        let image = node.image(guest).await;
        let (sandbox, _) = node.sandbox(guest).await;
        let run = |name: &'static str, args: &'static [&'static str]| {
            node.run_to_completion(&sandbox, container(name, &image, args))
        };

        let status = run("args", &["args", "one", "two words"]).await;
        assert_eq!((status.exit_code, status.reason.as_str()), (0, "Completed"), "{guest}: {}", status.message);
        assert_eq!(node.log(&status), ["stdout one", "stdout two words"]);
        let status = run("out", &["out", "no end"]).await;
        assert_eq!(node.log(&status), ["stdout no end"]);
        let status = run("err", &["err", "oops"]).await;
        assert_eq!(node.log(&status), ["stderr oops"]);

        let status = run("exit", &["exit", "3"]).await;
        assert_eq!((status.exit_code, status.reason.as_str()), (3, "Error"), "{guest}");
        let status = run("trap", &["trap"]).await;
        assert_eq!((status.exit_code, status.reason.as_str()), (134, "Error"), "{guest}");
        assert!(status.message.contains("unreachable"), "{}", status.message);
        assert!(status.started_at > 0 && status.finished_at >= status.started_at);

        let config = v1::ContainerConfig {
            envs: vec![v1::KeyValue { key: "WHO".to_owned(), value: "me".to_owned() }],
            ..container("env", &image, &["env"])
        };
        let status = node.run_to_completion(&sandbox, config).await;
        assert_eq!(node.log(&status), ["stdout WHO=me"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn volumes_are_mounted_with_requested_access() {
    let node = Node::start().await;
    let counter = node.image("counter-cli").await;
    let probe = node.image("probe").await;
    let (sandbox, _) = node.sandbox("files").await;
    let data = node.path("data");
    std::fs::create_dir(&data).expect("a directory");
    let message = node.path("message");
    std::fs::write(&message, "").expect("a file");

    let mount = |host: &Path, container: &str, readonly| v1::Mount {
        host_path: host.to_string_lossy().into_owned(),
        container_path: container.to_owned(),
        readonly,
        ..Default::default()
    };

    for run in ["run 1", "run 2"] {
        let mounts = vec![mount(&data, "/data", false)];
        let config = v1::ContainerConfig { mounts, ..container(&run.replace(' ', "-"), &counter, &[]) };
        let status = node.run_to_completion(&sandbox, config).await;
        assert_eq!(status.exit_code, 0, "{:?}", node.log(&status));
        assert_eq!(node.log(&status), [format!("stdout {run}")]);
    }

    let mounts = vec![mount(&data, "/data", true), mount(&message, "/dev/termination-log", false)];
    let with =
        |name: &str, args: &[&str]| v1::ContainerConfig { mounts: mounts.clone(), ..container(name, &probe, args) };
    let status = node.run_to_completion(&sandbox, with("read", &["cat", "/data/count"])).await;
    assert_eq!(node.log(&status), ["stdout 2"]);

    let status = node.run_to_completion(&sandbox, with("write", &["write", "/data/count", "9"])).await;
    assert_eq!(status.exit_code, 1);
    assert_eq!(std::fs::read_to_string(data.join("count")).expect("a file"), "2\n");

    let status = node.run_to_completion(&sandbox, with("say", &["write", "/dev/termination-log", "bye"])).await;
    assert_eq!(status.exit_code, 0, "{:?}", node.log(&status));
    assert_eq!(std::fs::read_to_string(&message).expect("a file"), "bye");
    let missing = vec![mount(&node.path("nowhere"), "/x", false)];
    let config = v1::ContainerConfig { mounts: missing, ..container("missing", &probe, &["ls", "/x"]) };
    let error = node.create(&sandbox, config).await.expect_err("there is nothing to mount");
    assert!(error.message().contains("nowhere"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn c_guest_runs_and_stop_terminates_commands() {
    let node = Node::start().await;
    let fortune = node.image("fortune-c").await;
    let probe = node.image("probe").await;
    let (sandbox, _) = node.sandbox("c").await;
    let status = node.run_to_completion(&sandbox, container("fortune", &fortune, &["3"])).await;
    assert_eq!((status.exit_code, node.log(&status).len()), (0, 3));

    for (name, args, grace, code) in [
        ("spins", ["spin", "600000"], 600, 143),
        ("sleeps", ["sleep", "600000"], 600, 143),
        ("killed", ["spin", "600000"], 0, 137),
    ] {
        let id = node.run(&sandbox, container(name, &probe, &args)).await;
        tokio::time::timeout(DEADLINE, node.stop(&id, grace)).await.expect("a command gets no grace period");
        let status = node.status(&id).await.expect("a status");
        assert_eq!((status.exit_code, status.reason.as_str()), (code, "Error"), "{name}");
        // Stopping is idempotent, and succeeds for unknown containers too.
        node.stop(&id, 0).await;
    }

    let waiting = node.create(&sandbox, container("waits", &probe, &["args"])).await.expect("creation succeeds");
    node.stop(&waiting, 5).await;
    let error = node.start_container(&waiting).await.expect_err("it has exited");
    assert_eq!(error.code(), Code::FailedPrecondition);
    node.stop("unknown", 0).await;
    node.remove("unknown").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn log_is_reopened_after_rotation() {
    let node = Node::start().await;
    let image = node.image("probe-http").await;
    let (sandbox, ip) = node.sandbox("logs").await;
    let id = node.run(&sandbox, container("logs", &image, &[])).await;
    let address = SocketAddr::new(ip, 8080);
    get(address, "/log/before").await.expect("a response");

    let status = node.status(&id).await.expect("a status");
    std::fs::rename(&status.log_path, format!("{}.1", status.log_path)).expect("rotated");
    let request = v1::ReopenContainerLogRequest { container_id: id.clone() };
    node.cri.runtime.clone().reopen_container_log(request.clone()).await.expect("reopened");
    get(address, "/log/after").await.expect("a response");
    assert_eq!(node.log(&status), ["stdout after"]);

    node.stop(&id, 5).await;
    let error = node.cri.runtime.clone().reopen_container_log(request).await.expect_err("it has exited");
    assert_eq!(error.code(), Code::FailedPrecondition);
}

#[tokio::test(flavor = "multi_thread")]
async fn container_stopped_before_its_start_has_a_start_time() {
    let node = Node::start().await;
    let image = node.image("probe").await;
    let (sandbox, _) = node.sandbox("p").await;
    let id = node.create(&sandbox, container("c", &image, &[])).await.expect("creation succeeds");
    node.stop(&id, 0).await;

    let status = node.status(&id).await.expect("a status");
    assert_eq!((status.state(), status.exit_code), (ContainerState::ContainerExited, 137));
    assert!(status.started_at >= status.created_at && status.started_at == status.finished_at, "{status:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn relative_and_absolute_paths_open_with_a_working_directory() {
    let node = Node::start().await;
    for (name, content) in [("root/app/near", "near\n"), ("root/srv/far", "far\n"), ("volume/key", "key\n")] {
        let path = node.path(name);
        std::fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
        std::fs::write(path, content).expect("a file");
    }
    std::fs::create_dir(node.path("root/app/data")).expect("a mount point");
    let mount = |host: &str, container: &str, readonly| v1::Mount {
        host_path: node.path(host).to_string_lossy().into_owned(),
        container_path: container.to_owned(),
        readonly,
        ..Default::default()
    };

    for guest in ["probe", "probe-p1"] {
        let image = node.image(guest).await;
        let (sandbox, _) = node.sandbox(guest).await;
        let run = async |name: &str, args: &[&str]| {
            let mounts = vec![mount("root", "/", false), mount("volume", "/app/data", true)];
            let config =
                v1::ContainerConfig { mounts, working_dir: "/app".to_owned(), ..container(name, &image, args) };
            node.run_to_completion(&sandbox, config).await
        };

        let status = run("read", &["cat", "near", "/app/near", "/srv/far", "data/key"]).await;
        assert_eq!(node.log(&status), ["stdout near", "stdout near", "stdout far", "stdout key"], "{guest}");
        assert_eq!(node.log(&run("list", &["ls", "data"]).await), ["stdout key"], "{guest}");
        assert_eq!(node.log(&run("env", &["env"]).await), ["stdout PWD=/app"], "{guest}");

        assert_eq!(run("read-only", &["write", "data/key", "x"]).await.exit_code, 1, "{guest}");
        assert_eq!(run("write", &["write", "/srv/new", guest]).await.exit_code, 0, "{guest}");
        assert_eq!(std::fs::read_to_string(node.path("root/srv/new")).expect("a file"), guest);
    }
}
