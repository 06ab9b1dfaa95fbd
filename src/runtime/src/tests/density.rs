//! Many Pods on one node.

use super::*;

const PODS: usize = 150;

#[tokio::test(flavor = "multi_thread")]
async fn many_pods_start_in_milliseconds() {
    let node = Node::start_with(|config| Config { guests_max: Some(100), ..config }).await;
    let image = node.image("hello-http").await;
    let mut pods = Vec::new();
    let mut times = Vec::new();
    for number in 0..PODS {
        let (sandbox, ip) = node.sandbox(&format!("pod-{number}")).await;
        let start_time = Instant::now();
        node.run(&sandbox, container("hello", &image, &[])).await;
        times.push(start_time.elapsed());
        pods.push((sandbox, ip));
    }

    times.sort_unstable();
    let median = times[times.len() / 2];
    assert!(median < Duration::from_millis(10), "half of the starts took longer than {median:?}");

    // There are more Pods than instance slots, because an idle Pod holds no instance.
    for (_, ip) in &pods {
        let (code, text) = get(SocketAddr::new(*ip, 8080), "/").await.expect("a response");
        assert_eq!((code, text.as_str()), (200, "Hello from a WebAssembly component\n"));
    }

    let filter = v1::ListContainerStatsRequest { filter: None };
    let stats = node.cri.runtime.clone().list_container_stats(filter).await.expect("stats").into_inner().stats;
    assert_eq!(stats.len(), pods.len());

    let alive: u64 = stats.iter().filter_map(|stats| stats.memory?.usage_bytes).map(|bytes| bytes.value).sum();
    assert_eq!(alive, 0, "an idle Pod holds no guest memory");
    for (sandbox, _) in &pods {
        node.remove_sandbox(sandbox).await;
    }
}
