//! State that survives a restart of the runtime.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn runtime_crash_keeps_sandboxes_and_marks_wasm_containers_exited() {
    let node = Node::start().await;
    let http = node.image("probe-http").await;
    let probe = node.image("probe").await;
    let (sandbox, ip) = node.sandbox("web").await;
    let (stopped, _) = node.sandbox("stopped").await;
    node.stop_sandbox(&stopped).await;
    let served = node.run(&sandbox, container("web", &http, &[])).await;
    let exited = node.run_to_completion(&sandbox, container("ended", &probe, &["exit", "1"])).await;
    let created = node.create(&sandbox, container("created", &probe, &["args"])).await.expect("creation succeeds");
    let mut events = node.events().await;

    let node = node.crash().await;
    assert!(tokio::time::timeout(DEADLINE, events.message()).await.expect("no timeout").is_err(), "the stream broke");
    let status = node.sandbox_status(&sandbox).await.expect("it exists");
    assert_eq!(status.state(), v1::PodSandboxState::SandboxReady);
    assert_eq!(status.network.map(|network| network.ip), Some(ip.to_string()));
    let status = node.sandbox_status(&stopped).await.expect("it exists");
    assert_eq!(status.state(), v1::PodSandboxState::SandboxNotready);

    let status = node.status(&served).await.expect("it exists");
    assert_eq!((status.state(), status.exit_code), (ContainerState::ContainerExited, 137));
    assert_eq!(status.reason, "ContainerStatusUnknown");
    assert!(status.started_at > 0 && status.finished_at >= status.started_at && !status.message.is_empty());
    assert_eq!(node.status(&exited.id).await.expect("it exists"), exited);
    assert_eq!(node.status(&created).await.expect_err("it never ran").code(), Code::NotFound);

    let metadata = Some(v1::ContainerMetadata { name: "web".to_owned(), attempt: 1 });
    let config = v1::ContainerConfig { metadata, ..container("web", &http, &[]) };
    // In-process, the crashed runtime's guest threads may take a moment to release the port.
    let next = node.create(&sandbox, config).await.expect("creation succeeds");
    until("the address is free", || async { node.start_container(&next).await.ok() }).await;
    assert_eq!(get(SocketAddr::new(ip, 8080), "/").await.map(|(code, _)| code), Some(200));

    // A ready sandbox's IP is not allocated again.
    let (_, other) = node.sandbox("other").await;
    assert_ne!(other, ip);

    let node = node.restart().await;
    let status = node.status(&next).await.expect("it exists");
    assert_eq!((status.exit_code, status.reason.as_str()), (0, "Completed"), "it was stopped gracefully");
    node.remove_sandbox(&sandbox).await;
    node.remove_sandbox(&stopped).await;
    let list = node.cri.runtime.clone().list_containers(v1::ListContainersRequest::default()).await.expect("a list");
    assert!(list.into_inner().containers.is_empty());

    let node = node.restart().await;
    let list = node.cri.runtime.clone().list_pod_sandbox(v1::ListPodSandboxRequest::default()).await.expect("a list");
    assert_eq!(list.into_inner().items.len(), 1, "only the other sandbox is left");
    assert_eq!(node.sandbox_dirs(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn pod_cidr_from_kubelet_is_persisted() {
    let node = Node::start_with(|config| Config { pod_cidr: None, ..config }).await;
    let ready = |node: &Node| {
        let mut runtime = node.cri.runtime.clone();
        async move {
            let status = runtime.status(v1::StatusRequest { verbose: true }).await.expect("a status").into_inner();
            let conditions = status.status.expect("conditions").conditions;
            conditions.iter().all(|condition| condition.status)
        }
    };
    assert!(!ready(&node).await);

    let error = node.run_sandbox(node.sandbox_config("early")).await.expect_err("no range yet");
    assert_eq!(error.code(), Code::Unavailable);

    assert_eq!(node.set_pod_cidr("nonsense").await.expect_err("no range").code(), Code::InvalidArgument);

    node.set_pod_cidr(&node.cidr).await.expect("update succeeds");
    assert!(ready(&node).await);

    let (first, ip) = node.sandbox("first").await;
    let node = node.restart().await;
    assert!(ready(&node).await);
    let (_, next) = node.sandbox("second").await;
    assert_ne!(next, ip);

    // A new CIDR applies to new Pods. Existing Pods keep their IPs, which are still reserved when the old CIDR returns.
    let other = node.cidr.replace(".0/24", ".128/25");
    node.set_pod_cidr(&other).await.expect("update succeeds");
    let (_, third) = node.sandbox("third").await;
    assert!(third.to_string().ends_with(".130"), "{third}");

    node.set_pod_cidr(&node.cidr).await.expect("update succeeds");
    let (_, fourth) = node.sandbox("fourth").await;
    assert!(![ip, next, third].contains(&fourth), "{fourth}");

    let status = node.sandbox_status(&first).await.expect("it exists");
    assert_eq!(status.network.map(|network| network.ip), Some(ip.to_string()));
}

#[tokio::test(flavor = "multi_thread")]
async fn second_runtime_on_same_root_is_rejected() {
    let node = Node::start().await;
    let root = node.path("runtime");
    let config = Config { socket: node.path("other.sock"), ..default_config(&root, &node.cidr) };
    let error = Runtime::open(config).err().expect("it is in use").to_string();
    assert!(error.contains(&std::process::id().to_string()), "{error}");
}
