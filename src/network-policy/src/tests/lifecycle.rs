//! Pod starts, agent restarts and failures, through the crate's public interface.

use std::{
    io::Write,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    pin::pin,
    process::{Command, Stdio},
    time::Duration,
};

use component_base::Tasks;
use futures::future::{join_all, poll_immediate};
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};
use test_support::require_root;
use tokio::time::{Instant, sleep, timeout};

use super::{
    config,
    fake_api::FakeApi,
    node::{TestNode, run},
    typed,
};
use crate::{Config, Error, Handle, TABLE};

const POD_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 32, 0, 2));
const OUTSIDE_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 51, 100, 7));
/// On the paused clock, this passes only when nothing else can make progress. It is shorter than the handle's timeouts.
const UNTIL_IDLE: Duration = Duration::from_secs(1);

/// Isolates the Pods with the label `app: db` in both directions.
fn isolate_db() -> Value {
    json!({"podSelector": {"matchLabels": {"app": "db"}}, "policyTypes": ["Ingress", "Egress"]})
}

fn pod(uid: &str, app: &str) -> Pod {
    typed(&json!({"metadata": {"namespace": "shop", "uid": uid, "labels": {"app": app}}}))
}

fn start(config: Config) -> (Handle, Tasks) {
    let tasks = Tasks::new();
    (crate::start(config, &tasks), tasks)
}

async fn start_pod(handle: &Handle, pod: &Pod) -> Result<(), Error> {
    handle.update_pod(pod, &[POD_IP]);
    handle.wait_until_enforced("shop".to_owned(), vec![POD_IP]).await
}

/// Whether the Pod can be reached, and whether it can send.
fn connectivity(node: &mut TestNode) -> [bool; 2] {
    [node.probe(OUTSIDE_IP, POD_IP, "TCP", 80), node.probe(POD_IP, OUTSIDE_IP, "TCP", 80)]
}

fn has_table() -> bool {
    run("nft", "list tables").contains(TABLE)
}

async fn eventually(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {description}");
        sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn cluster_without_policies_has_no_table_and_no_other_watch() {
    require_root!();
    let (_node, api) = (TestNode::enter(), FakeApi::default());
    run("nft", &format!("add table inet {TABLE}"));
    let config = config(&api);
    let (handle, _tasks) = start(config.clone());

    start_pod(&handle, &pod("1", "db")).await.expect("no policy applies");

    assert!(!has_table() && !*config.has_policies.borrow());
    assert!(api.requests().iter().all(|path| path.ends_with("/networkpolicies")), "{:?}", api.requests());
}

#[tokio::test(start_paused = true)]
async fn pod_waits_for_a_policy_whose_watch_event_is_late() {
    require_root!();
    let (mut node, api) = (TestNode::enter(), FakeApi::default());
    let config = config(&api);
    let (handle, _tasks) = start(config.clone());
    sleep(UNTIL_IDLE).await;

    api.create_policy(&isolate_db());
    let db = pod("1", "db");
    let mut starting = pin!(start_pod(&handle, &db));
    assert!(timeout(UNTIL_IDLE, &mut starting).await.is_err(), "the Pod started before its policy arrived");
    api.deliver_events();
    starting.await.expect("the policy has arrived");

    assert_eq!(connectivity(&mut node), [false, false]);
    assert!(*config.has_policies.borrow());
}

#[tokio::test(start_paused = true)]
async fn concurrent_pod_starts_share_consistent_reads() {
    require_root!();
    let (_node, api) = (TestNode::enter(), FakeApi::default());
    let (handle, _tasks) = start(config(&api));
    api.block(&["networkpolicies"]);

    let wait = || Box::pin(handle.wait_until_enforced("shop".to_owned(), Vec::new()));
    let mut first = wait();
    assert!(poll_immediate(&mut first).await.is_none());
    let mut others = join_all((0..20).map(|_| wait()));
    assert!(timeout(UNTIL_IDLE, &mut others).await.is_err());
    api.block(&[]);
    let (first, others) = tokio::join!(first, others);

    assert!(first.is_ok() && others.iter().all(Result::is_ok));
    // The first read began before the other Pods arrived, so it may lack their policies.
    assert_eq!(api.requests().iter().filter(|path| path.contains("/namespaces/shop/")).count(), 2);
}

#[tokio::test(start_paused = true)]
async fn pod_starts_under_the_cached_policies_when_no_server_responds() {
    require_root!();
    let (mut node, api) = (TestNode::enter(), FakeApi::default());
    api.create_policy(&isolate_db());
    let (handle, _tasks) = start(config(&api));
    sleep(UNTIL_IDLE).await;

    api.block(&["networkpolicies"]);
    start_pod(&handle, &pod("1", "db")).await.expect("the policies are cached");

    assert_eq!(connectivity(&mut node), [false, false]);
}

#[tokio::test(start_paused = true)]
async fn previous_table_stays_and_pods_wait_until_everything_is_listed() {
    require_root!();
    let (mut node, api) = (TestNode::enter(), FakeApi::default());
    api.create_policy(&isolate_db());
    let (handle, tasks) = start(config(&api));
    start_pod(&handle, &pod("1", "db")).await.expect("the first agent's Pod");
    tasks.drain().await;
    let listing = || run("nft", &format!("--handle list table inet {TABLE}"));
    let before = listing();

    for resource in ["networkpolicies", "namespaces", "pods", "nodes"] {
        api.block(&[resource]);
        let (handle, tasks) = start(config(&api));

        let outcome = start_pod(&handle, &pod("1", "web")).await;

        assert!(matches!(outcome, Err(Error::NotSynced)), "without {resource}: {outcome:?}");
        assert_eq!((listing(), connectivity(&mut node)), (before.clone(), [false, false]), "without {resource}");
        tasks.drain().await;
    }
}

#[tokio::test(start_paused = true)]
async fn established_flow_survives_isolation_but_not_the_reuse_of_its_ip() {
    require_root!();
    let (mut node, api) = (TestNode::enter(), FakeApi::default());
    api.create_policy(&isolate_db());
    let (handle, _tasks) = start(config(&api));
    start_pod(&handle, &pod("old", "web")).await.expect("the old Pod");
    let (client, server) = (SocketAddr::new(OUTSIDE_IP, 4000), SocketAddr::new(POD_IP, 5000));
    assert!(node.send(client, server, "UDP") && node.send(server, client, "UDP"));

    handle.update_pod(&pod("old", "db"), &[POD_IP]);
    sleep(UNTIL_IDLE).await;
    assert_eq!(connectivity(&mut node), [false, false]);
    assert!(node.send(client, server, "UDP") && node.send(server, client, "UDP"));

    // The old Pod's removal is reported late.
    start_pod(&handle, &pod("new", "db")).await.expect("the new Pod");
    assert!(!node.send(client, server, "UDP") && !node.send(server, client, "UDP"));
}

#[tokio::test(start_paused = true)]
async fn further_pods_change_only_set_elements() {
    require_root!();
    let (mut node, api) = (TestNode::enter(), FakeApi::default());
    let mut policy = isolate_db();
    policy["ingress"] = json!([{"from": [{"podSelector": {}}], "ports": [{"port": 80}]}]);
    api.create_policy(&policy);
    let (handle, _tasks) = start(config(&api));
    start_pod(&handle, &pod("first", "db")).await.expect("the first Pod");
    let without_elements = || run("nft", &format!("--handle --terse list table inet {TABLE}"));
    let before = without_elements();

    let ip = |index: u32| IpAddr::from((0x0a21_0000 + index).to_be_bytes());
    for index in 0..10_000 {
        handle.update_pod(&pod(&index.to_string(), if index % 2 == 0 { "db" } else { "web" }), &[ip(index)]);
    }
    sleep(UNTIL_IDLE).await;

    assert_eq!(without_elements(), before);
    assert_eq!([9_998, 9_999, 10_000].map(|index| node.probe(ip(index), POD_IP, "TCP", 80)), [false, true, false]);
}

#[tokio::test]
async fn table_is_restored_after_a_flush() {
    require_root!();
    let (mut node, api) = (TestNode::enter(), FakeApi::default());
    api.create_policy(&isolate_db());
    let (handle, _tasks) = start(config(&api));
    start_pod(&handle, &pod("1", "db")).await.expect("the Pod");

    run("nft", "flush ruleset");

    assert_eq!(connectivity(&mut node), [true, true]);
    eventually("the Pod is isolated again", || connectivity(&mut node) == [false, false]).await;
}

#[tokio::test]
async fn listing_of_the_table_can_be_loaded_again() {
    require_root!();
    let (mut node, api) = (TestNode::enter(), FakeApi::default());
    let mut policy = isolate_db();
    policy["egress"] =
        json!([{"to": [{"podSelector": {}}, {"ipBlock": {"cidr": "::/0"}}], "ports": [{"port": "web"}]}]);
    api.create_policy(&policy);
    let (handle, tasks) = start(config(&api));
    start_pod(&handle, &pod("1", "db")).await.expect("the Pod");
    tasks.drain().await;

    // Firewall managers save and restore the whole ruleset.
    let saved = run("nft", &format!("list table inet {TABLE}"));
    run("nft", "flush ruleset");
    run("nft", &saved);

    assert_eq!(connectivity(&mut node), [false, false]);
}

#[tokio::test]
async fn failed_commit_holds_back_pods_is_reported_and_is_retried() {
    require_root!();
    let (mut node, api) = (TestNode::enter(), FakeApi::default());
    // No other process can change an owned table, which exists until its owner exits.
    let mut owner = Command::new("nft").arg("-i").stdin(Stdio::piped()).stdout(Stdio::null()).spawn().expect("run nft");
    writeln!(owner.stdin.as_ref().expect("a pipe"), "add table inet {TABLE} {{ flags owner; }}").expect("write to nft");
    eventually("nft owns the table", has_table).await;
    api.create_policy(&isolate_db());
    let config = config(&api);
    let mut problems = config.problems.subscribe();
    let (handle, _tasks) = start(config);

    let outcome = start_pod(&handle, &pod("1", "db")).await;
    assert!(matches!(outcome, Err(Error::Commit(_))), "{outcome:?}");
    assert_eq!(
        problems.borrow().values().map(|problem| problem.reason).collect::<Vec<_>>(),
        ["NetworkPolicyNotApplied"]
    );

    owner.wait().expect("nft exits at the end of its input");
    let solved = timeout(Duration::from_secs(30), problems.wait_for(|problems| problems.is_empty())).await;
    assert!(solved.is_ok(), "the commit was not retried");
    assert_eq!(connectivity(&mut node), [false, false]);
}

#[tokio::test(start_paused = true)]
async fn external_network_is_reported_once_there_is_a_policy() {
    require_root!();
    let (_node, api) = (TestNode::enter(), FakeApi::default());
    let config = Config { has_external_network: true, ..config(&api) };
    let problems = config.problems.subscribe();
    let reasons = || problems.borrow().values().map(|problem| problem.reason).collect::<Vec<_>>();
    let _agent = start(config);
    sleep(UNTIL_IDLE).await;
    assert_eq!(reasons(), [""; 0]);

    api.create_policy(&isolate_db());
    api.deliver_events();
    sleep(UNTIL_IDLE).await;

    assert_eq!(reasons(), ["NetworkPolicyNotGuaranteed"]);
}
