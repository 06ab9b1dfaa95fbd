//! The extensions that Coracle's kubelet negotiates.

use cri::{
    extensions::{Extensions, request_initial_events},
    reason::Reason,
};
use runtime_ipc::{
    protocol::{Probe, ProbeOutcome},
    rpc::{self, Peer, SharedClient},
    service_env::{DATA, UnknownVersion, VERSION},
};

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn event_stream_starts_with_the_current_state_only_on_request() {
    let node = Node::start().await;
    let (sandbox, _) = node.sandbox("web").await;
    let id = node.run(&sandbox, container("web", &node.image("probe-http").await, &[])).await;

    let mut request = tonic::Request::new(v1::GetEventsRequest {});
    request_initial_events(request.metadata_mut());
    let response = node.cri.runtime.clone().get_container_events(request).await.expect("a stream");
    let expected = Extensions { initial_events: Some(1), probes: true, service_env: true, deferred_files: true };
    assert_eq!(Extensions::decode(response.metadata()), expected);

    let mut extended = response.into_inner();
    let mut plain = node.events().await;
    let initial = extended.message().await.expect("no error").expect("an event");
    assert_eq!(initial.pod_sandbox_status, node.sandbox_status(&sandbox).await.ok());
    assert_eq!(initial.containers_statuses, [node.status(&id).await.expect("it exists")]);

    node.stop(&id, 0).await;
    for events in [&mut extended, &mut plain] {
        let event = events.message().await.expect("no error").expect("an event");
        assert_eq!(event.container_event_type(), ContainerEventType::ContainerStoppedEvent);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn probe_runs_the_guest_and_declines_other_ports() {
    let node = Node::start().await;
    let (sandbox, _) = node.sandbox("web").await;
    let id = node.run(&sandbox, container("web", &node.image("probe-http").await, &[])).await;
    let client = SharedClient::new(Peer::Runtime, rpc::runtime_socket(&node.path("runtime/cri.sock")));

    let check = async |port, path: Option<&str>, timeout: Duration| {
        let container_id = id.clone();
        let path = path.map(str::to_owned);
        let timeout_ms = timeout.as_millis() as u64;
        let request = Probe { container_id, port, timeout_ms, path, headers: Vec::new() };
        let response = client.call(request, Vec::new()).await.expect("the socket is open");
        (response.outcome(), response.status)
    };
    assert_eq!(check(8080, Some("/status/418"), DEADLINE).await, (ProbeOutcome::Completed, 418));
    assert_eq!(check(8080, Some("/trap"), DEADLINE).await, (ProbeOutcome::Completed, 500));
    assert_eq!(check(8080, Some("/sleep/600000"), Duration::from_millis(20)).await.0, ProbeOutcome::TimedOut);
    assert_eq!(check(8080, Some("/not a path"), DEADLINE).await.0, ProbeOutcome::Unsupported);
    assert_eq!(check(8080, None, DEADLINE).await.0, ProbeOutcome::Completed);
    assert_eq!(check(8081, None, DEADLINE).await.0, ProbeOutcome::Unsupported);

    node.stop(&id, 0).await;
    assert_eq!(check(8080, None, DEADLINE).await.0, ProbeOutcome::Unsupported);
}

#[tokio::test(flavor = "multi_thread")]
async fn guests_see_shared_service_variables_below_their_own() {
    let node = Node::start().await;
    let with_env = |mut config: v1::ContainerConfig, data: Option<&str>| {
        config.envs = vec![v1::KeyValue { key: "DB_PORT".to_owned(), value: "own".to_owned() }];
        config.annotations.insert(VERSION.to_owned(), "1".to_owned());
        config.annotations.extend(data.map(|data| (DATA.to_owned(), data.to_owned())));
        config
    };
    let (sandbox, ip) = node.sandbox("web").await;
    let web = container("web", &node.image("probe-http").await, &[]);
    let error = node.create(&sandbox, with_env(web.clone(), None)).await.expect_err("the version is new");
    assert_eq!(error.message(), UnknownVersion.to_string());
    assert!(Reason::UnknownServiceEnv.matches(&error));

    let id = node.run(&sandbox, with_env(web, Some("DB_SERVICE_HOST=10.96.0.7 DB_PORT=shared"))).await;
    assert_eq!(node.status(&id).await.expect("it exists").annotations, HashMap::new());
    for (name, value) in [("DB_SERVICE_HOST", "10.96.0.7"), ("DB_PORT", "own")] {
        let (_, body) = get(SocketAddr::new(ip, 8080), &format!("/env/{name}")).await.expect("a response");
        assert!(body.contains(value), "{name}: {body}");
    }

    for guest in ["probe", "probe-p1"] {
        let config = with_env(container(guest, &node.image(guest).await, &["env"]), None);
        let log = node.log(&node.run_to_completion(&sandbox, config).await).join("\n");
        assert!(log.contains("10.96.0.7") && log.contains("own") && !log.contains("shared"), "{guest}: {log}");
    }

    let cmd = ["printenv", "DB_SERVICE_HOST"].map(str::to_owned).into();
    let exec = node.cri.runtime.clone().exec_sync(v1::ExecSyncRequest { container_id: id, cmd, timeout: 0 }).await;
    assert_eq!(exec.expect("the command runs").into_inner().stdout, b"10.96.0.7\n");
}
