//! Memory and CPU limits of Wasm containers.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn exceeding_memory_limit_kills_only_that_container() {
    let node = Node::start().await;
    let http = node.image("probe-http").await;
    let probe = node.image("probe").await;
    let p1 = node.image("probe-p1").await;
    let (sandbox, ip) = node.sandbox("hungry").await;
    let resources = v1::LinuxContainerResources { memory_limit_in_bytes: 32 << 20, ..Default::default() };
    let limited =
        |name: &str, image: &str, args: &[&str]| with_resources(container(name, image, args), resources.clone());
    let web = node.run(&sandbox, limited("web", &http, &[])).await;

    for (name, image) in [("hog", &probe), ("hog-p1", &p1)] {
        let status = node.run_to_completion(&sandbox, limited(name, image, &["hog", "64"])).await;
        assert_eq!((status.exit_code, status.reason.as_str()), (137, "OOMKilled"), "{name}");
        assert!(status.message.contains("limit of 33554432"), "{}", status.message);
        assert_eq!(node.log(&status)[0], "stdout holding 16 MiB");
    }

    let address = SocketAddr::new(ip, 8080);
    assert_eq!(get(address, "/hog/8").await.map(|(code, _)| code), Some(200));
    assert_eq!(node.status(&web).await.expect("a status").state(), ContainerState::ContainerRunning);
    assert_eq!(get(address, "/hog/48").await.map(|(code, _)| code), Some(500));
    assert_eq!(get(address, "/hog/8").await.map(|(code, _)| code), Some(200), "only that request fails");
    let labels = ["web", "default", "hungry", "out_of_memory"];
    assert_eq!(node.metric(&web, "container_wasm_http_request_failures_total", &labels).await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn busy_loops_are_throttled_and_do_not_delay_requests() {
    let node = Node::start().await;
    let http = node.image("probe-http").await;
    let probe = node.image("probe").await;
    let (sandbox, ip) = node.sandbox("busy").await;
    let resources = v1::LinuxContainerResources { cpu_quota: 10_000, cpu_period: 100_000, ..Default::default() };
    let busy = |name: &str| with_resources(container(name, &probe, &["spin"]), resources.clone());
    node.run(&sandbox, container("web", &http, &[])).await;

    let started = Instant::now();
    let loops = [node.run(&sandbox, busy("one")).await, node.run(&sandbox, busy("two")).await];

    // Latency is measured in the loops' CPU time, which does not pass while the host stalls. They use 100 ms in 500 ms.
    let loop_time = async || node.cpu_time(&loops[0]).await + node.cpu_time(&loops[1]).await;
    let mut latencies = Vec::new();
    let mut now = loop_time().await;
    while now < Duration::from_millis(400) {
        assert!(started.elapsed() < DEADLINE, "the loops used only {now:?}");
        assert_eq!(get(SocketAddr::new(ip, 8080), "/").await.map(|(code, _)| code), Some(200));
        let sent_at = std::mem::replace(&mut now, loop_time().await);
        latencies.push(now - sent_at);
    }

    // Ignore the slowest request, which may have waited for a CPU.
    latencies.sort_unstable();
    assert!(latencies.iter().rev().nth(1).is_some_and(|time| *time < Duration::from_millis(100)), "{latencies:?}");

    for id in &loops {
        let throttled = node.metric(id, "container_cpu_cfs_throttled_periods_total", &[]).await;
        let used = node.cpu_time(id).await.as_secs_f64();
        let cores = used / started.elapsed().as_secs_f64();
        assert!(cores < 0.14, "{cores} cores used with a limit of 0.1");
        // A busy host also withholds the CPU, so only the periods of 100 ms in which the limit did so count.
        assert!(used >= throttled as f64 * 0.1 * 0.02, "{used} s in {throttled} throttled periods");
    }

    // Raise the limit in place.
    let request = v1::UpdateContainerResourcesRequest {
        container_id: loops[0].clone(),
        linux: Some(v1::LinuxContainerResources { cpu_quota: 20_000, ..Default::default() }),
        ..Default::default()
    };
    node.cri.runtime.clone().update_container_resources(request).await.expect("update succeeds");
    let resources = node.status(&loops[0]).await.expect("a status").resources.and_then(|resources| resources.linux);
    let resources = resources.expect("resources");
    assert_eq!((resources.cpu_quota, resources.cpu_period), (20_000, 100_000));

    let request = v1::PodSandboxStatsRequest { pod_sandbox_id: sandbox };
    let stats = node.cri.runtime.clone().pod_sandbox_stats(request).await.expect("stats").into_inner().stats;
    assert_eq!(stats.and_then(|stats| stats.linux).map(|linux| linux.containers.len()), Some(3));
}

/// Runs a command whose module has `fields`, with a memory limit of 16 MiB.
async fn run_with_memory_limit(fields: &str) -> Result<v1::ContainerStatus, Status> {
    let node = Node::start().await;
    let module = wat::parse_str(format!(r#"(module (memory (export "memory") 1) {fields})"#)).expect("valid WAT");
    let image = archives::wasm_image(&node, "app", &[("app.wasm", &module)]).await;
    let (sandbox, _) = node.sandbox("job").await;
    let resources = v1::LinuxContainerResources { memory_limit_in_bytes: 16 << 20, ..Default::default() };

    let id = node.create(&sandbox, with_resources(container("job", &image, &[]), resources)).await?;
    node.start_container(&id).await?;
    Ok(node.wait_for_exit(&id).await)
}

#[tokio::test(flavor = "multi_thread")]
async fn gc_heap_beyond_the_limit_is_out_of_memory() {
    let list = r#"(type $bytes (array i8))
        (type $node (struct (field (ref null $node)) (field (ref $bytes))))
        (func (export "_start") (local $head (ref null $node))
            (loop $more
                (local.set $head (struct.new $node (local.get $head) (array.new_default $bytes (i32.const 100000))))
                (br $more)))"#;

    let status = run_with_memory_limit(list).await.expect("the container starts");

    assert_eq!((status.exit_code, status.reason.as_str()), (137, "OOMKilled"), "{}", status.message);
}

#[tokio::test(flavor = "multi_thread")]
async fn large_tables_count_against_the_limit_and_a_larger_one_names_its_own() {
    let tables =
        |count, elements| format!(r#"{}(func (export "_start"))"#, format!("(table {elements} funcref)").repeat(count));

    assert_eq!(run_with_memory_limit(&tables(1, 1_000_000)).await.expect("a start").exit_code, 0);
    assert_eq!(run_with_memory_limit(&tables(4, 1_000_000)).await.expect("a start").reason, "OOMKilled");
    let error = run_with_memory_limit(&tables(1, 2_000_000)).await.expect_err("the table is too large");
    assert!(error.message().contains("exceeds the limit of 1048576"), "{error}");
    assert!(!error.message().contains("deserialization"), "{error}");
}
