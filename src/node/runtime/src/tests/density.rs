//! Many Pods on one node.

use super::*;

const PODS: usize = 150;

#[tokio::test(flavor = "multi_thread")]
async fn more_idle_pods_than_instance_slots_serve_requests() {
    let node = Node::start_with(|config| Config { pool: PoolSize::with_slots(100), ..config }).await;
    let image = node.image("hello-http").await;
    let mut pods = Vec::new();
    for number in 0..PODS {
        let (sandbox, ip) = node.sandbox(&format!("pod-{number}")).await;
        node.run(&sandbox, container("hello", &image, &[])).await;
        pods.push((sandbox, ip));
    }

    // There are more Pods than instance slots, because an idle Pod holds no instance.
    for (_, ip) in &pods {
        let (code, text) = get(SocketAddr::new(*ip, 8080), "/").await.expect("a response");
        assert_eq!((code, text.as_str()), (200, "Hello from a WebAssembly component\n"));
    }

    // A guest sends its response before it returns, so the last Pod may not be idle yet.
    until("idle Pods hold no guest memory", || async {
        let filter = v1::ListContainerStatsRequest { filter: None };
        let stats = node.cri.runtime.clone().list_container_stats(filter).await.expect("stats").into_inner().stats;
        assert_eq!(stats.len(), pods.len());

        let bytes: u64 = stats.iter().filter_map(|stats| stats.memory?.rss_bytes).map(|bytes| bytes.value).sum();
        (bytes == 0).then_some(())
    })
    .await;

    for (sandbox, _) in &pods {
        node.remove_sandbox(sandbox).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_components_are_unloaded_until_their_next_request() {
    let node = Node::start().await;
    node.image("hello-http").await;
    let wasm = std::fs::read(guest_file("hello-http")).expect("the guest");
    let is_code = |file: &&PathBuf| file.to_string_lossy().contains("/runtime/images/compiled/");
    let open_files = || node.open_files_of_workers().iter().filter(is_code).count();

    let mut ips = Vec::new();
    for number in 0..40 {
        // A custom section changes the digest.
        let variant = [&wasm[..], &[0, 3, 1, b'n', number]].concat();
        let name = format!("variant-{number}");
        std::fs::write(node.path("variant.wasm"), variant).expect("write succeeds");
        let image = node.import(&node.path("variant.wasm"), &format!("test.local/{name}:v1")).await.expect("an image");
        let (sandbox, ip) = node.sandbox(&name).await;
        node.run(&sandbox, container("web", &image, &[])).await;
        ips.push(ip);
    }
    assert_eq!(open_files(), 32);

    for ip in ips {
        assert_eq!(get(SocketAddr::new(ip, 8080), "/").await.map(|(code, _)| code), Some(200));
    }
    assert_eq!(open_files(), 40);
}

#[tokio::test(flavor = "multi_thread")]
async fn running_command_counts_once_among_the_users_of_its_code() {
    let node = Node::start().await;
    let image = node.image("probe").await;
    let (sandbox, _) = node.sandbox("pod").await;
    let first = node.run(&sandbox, container("first", &image, &["sleep", "600000"])).await;
    let second = node.create(&sandbox, container("second", &image, &["sleep", "600000"])).await.expect("a container");
    let code_bytes = || async {
        let request = v1::ContainerStatsRequest { container_id: first.clone() };
        let stats = node.cri.runtime.clone().container_stats(request).await.expect("it runs").into_inner().stats;
        let memory = stats?.memory?;
        Some(memory.working_set_bytes?.value - memory.rss_bytes?.value).filter(|bytes| *bytes > 0)
    };
    let before = until("resident code", &code_bytes).await;

    node.start_container(&second).await.expect("it starts");

    let after = code_bytes().await.expect("resident code");
    assert!(after >= before, "the share fell from {before} to {after}");
}
