//! Admission at the node's limits. The limits of the whole process are in `tests/e2e/node_limits.rs`.

use super::*;

impl Node {
    /// Waits until the reason of the capacity condition is no longer `reason`, and returns the condition.
    pub(super) async fn capacity_after(&self, reason: &'static str) -> v1::RuntimeCondition {
        let mut request = tonic::Request::new(v1::StatusRequest::default());
        request.metadata_mut().insert(cri::capacity::WAIT_WHILE_REASON, reason.parse().expect("ASCII"));
        let mut client = self.cri.runtime.clone();
        let response = tokio::time::timeout(DEADLINE, client.status(request)).await.expect("no timeout");
        let conditions = response.expect("a status").into_inner().status.expect("conditions").conditions;
        conditions.into_iter().find(|condition| condition.r#type == cri::capacity::CONDITION).expect("the condition")
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_leave_slots_to_requests_and_restarts() {
    let node = Node::start_with(|config| Config { pool: PoolSize::with_slots(4), ..config }).await;
    let (http, probe) = (node.image("probe-http").await, node.image("probe").await);
    let sleep = |name: &str| container(name, &probe, &["sleep", "600000"]);
    let ((old, ip), (late, _)) = (node.sandbox("old").await, node.sandbox("late").await);
    node.run(&old, container("web", &http, &[])).await;

    let fill = async { [node.run(&old, sleep("one")).await, node.run(&old, sleep("two")).await] };
    let (condition, commands) = tokio::join!(node.capacity_after(""), fill);
    assert_eq!((condition.status, condition.reason.as_str()), (false, "OutOfInstanceSlots"));

    let error = node.run_sandbox(node.sandbox_config("new")).await.expect_err("the node is full");
    assert!(error.code() == Code::ResourceExhausted && error.message().ends_with(&condition.message), "{error}");
    let waiting = node.create(&late, sleep("waiting")).await.expect("creation succeeds");
    assert_eq!(node.start_container(&waiting).await.expect_err("the Pod is new").code(), Code::ResourceExhausted);

    // A running Pod may use the headroom, but not the slot of requests.
    let third = node.run(&old, sleep("three")).await;
    let fourth = node.create(&old, sleep("four")).await.expect("creation succeeds");
    assert_eq!(node.start_container(&fourth).await.expect_err("no slot").code(), Code::ResourceExhausted);
    assert_eq!(get(SocketAddr::new(ip, 8080), "/").await.map(|(code, _)| code), Some(200));

    node.stop(&third, 0).await;
    node.stop(&commands[0], 0).await;
    assert!(node.capacity_after("OutOfInstanceSlots").await.status);
    node.start_container(&waiting).await.expect("a slot is free");
}

#[tokio::test(flavor = "multi_thread")]
async fn exhausted_pod_ips_are_reported_until_one_is_released() {
    let node = Node::start().await;
    let block = node.cidr.replace("/24", "/30");
    node.set_pod_cidr(&block).await.expect("the update succeeds");

    let (condition, (only, _)) = tokio::join!(node.capacity_after(""), node.sandbox("only"));
    assert_eq!(condition.reason, cri::capacity::OUT_OF_POD_IPS);
    assert_eq!(condition.message, format!("no Pod IP is free in {block}; remove Pods, or use a larger --cluster-cidr"));
    node.run(&only, container("web", &node.image("hello-http").await, &[])).await;

    node.stop_sandbox(&only).await;
    assert!(node.capacity_after(cri::capacity::OUT_OF_POD_IPS).await.status);
    node.sandbox("next").await;
}
