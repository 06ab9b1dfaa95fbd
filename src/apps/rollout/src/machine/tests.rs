use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::*;

const TIMEOUT: Duration = Duration::from_secs(60);

fn object<K: DeserializeOwned>(value: Value) -> Arc<K> {
    Arc::new(serde_json::from_value(value).unwrap())
}

fn template(version: &str) -> Value {
    json!({"metadata": {"labels": {"version": version}}})
}

fn owner(uid: &str) -> Value {
    json!([{"apiVersion": "", "kind": "", "name": "", "uid": uid}])
}

/// A Deployment with two replicas, whose controller has observed it.
fn deployment(version: &str, generation: i64, is_complete: bool) -> Arc<Deployment> {
    let total = if is_complete { 2 } else { 4 };
    object(json!({
        "metadata": {"uid": "shop", "generation": generation},
        "spec": {"replicas": 2, "selector": {}, "template": template(version)},
        "status": {"observedGeneration": generation, "replicas": total, "updatedReplicas": 2, "availableReplicas": 2},
    }))
}

/// Its UID is `version`.
fn replica_set(version: &str) -> Arc<ReplicaSet> {
    let metadata = json!({"uid": version, "ownerReferences": owner("shop")});
    object(json!({"metadata": metadata, "spec": {"selector": {}, "template": template(version)}}))
}

fn pod(name: &str, version: &str, status: Value) -> Arc<Pod> {
    object(json!({"metadata": {"name": name, "uid": name, "ownerReferences": owner(version)}, "status": status}))
}

fn in_state(state: Value) -> Value {
    let is_ready = state.get("running").is_some();
    let last_state = json!({"terminated": {"exitCode": 3}});
    json!({"containerStatuses": [{"ready": is_ready, "state": state, "lastState": last_state}]})
}

fn running() -> Value {
    in_state(json!({"running": {}}))
}

fn crashed() -> Value {
    in_state(json!({"terminated": {"exitCode": 1}}))
}

fn backends(pods: &[&str]) -> Option<Vec<Backend>> {
    Some(pods.iter().map(|pod| Backend { pod: (*pod).to_owned(), port: 80 }).collect())
}

/// The end of a rollout from `old` to `new`.
fn finished() -> Observation {
    Observation {
        deployment: Some(deployment("new", 2, true)),
        replica_sets: vec![replica_set("old"), replica_set("new")],
        pods: vec![pod("a", "new", running()), pod("b", "new", running()), pod("c", "old", running())],
        backends: backends(&["a", "b"]),
        ..Observation::default()
    }
}

fn with_pod(status: Value) -> Observation {
    Observation { pods: vec![pod("a", "new", status)], ..finished() }
}

fn goal() -> Goal {
    Goal { timeout: TIMEOUT, has_service: true, ..Goal::default() }
}

fn start(goal: Goal, before: &Observation, now: Instant) -> Rollout {
    Rollout::of_deployment((*deployment("new", 2, false)).clone(), goal, before, now)
}

/// Returns the state after one observation.
fn judge(goal: Goal, seen: &Observation) -> State {
    let now = Instant::now();
    start(goal, &Observation::default(), now).step(seen, &[], now).unwrap_or(State::Progressing)
}

fn failed(cause: &str) -> State {
    State::Failed(Failure::Pod(cause.to_owned()))
}

#[test]
fn deployment_is_ready_once_only_new_pods_are_endpoints() {
    let state = |pods: &[&str]| judge(goal(), &Observation { backends: backends(pods), ..finished() });

    assert_eq!(state(&["a"]), State::Progressing);
    assert_eq!(state(&["a", "b", "c"]), State::Progressing);
    assert_eq!(state(&["a", "b"]), State::Ready);
}

#[test]
fn status_from_before_the_change_is_not_success() {
    let stale = Observation { deployment: Some(deployment("old", 1, true)), ..finished() };
    assert_eq!(judge(goal(), &stale), State::Progressing);
}

#[test]
fn only_a_deployment_waits_for_brokers() {
    let mut status = running();
    status["conditions"] =
        json!([{"type": "coracle.dev/BrokersConnected", "status": "False", "reason": "BrokerUnavailable"}]);
    let mut seen = finished();
    seen.pods[0] = pod("a", "new", status);

    assert_eq!(judge(Goal { needs_brokers: true, ..goal() }, &seen), State::Progressing);
    assert_eq!(judge(goal(), &seen), State::Ready);
}

#[test]
fn failure_names_its_cause() {
    let unschedulable = json!({"type": "PodScheduled", "status": "False", "reason": "Unschedulable"});
    for (status, cause) in [
        (json!({"conditions": [unschedulable]}), "failed to start: Unschedulable"),
        (
            in_state(json!({"waiting": {"reason": "ErrImagePull", "message": "invalid component"}})),
            "failed to start: ErrImagePull: invalid component",
        ),
        (in_state(json!({"waiting": {"reason": "CrashLoopBackOff"}})), "exited with code 3"),
        (in_state(json!({"terminated": {"exitCode": 137, "reason": "OOMKilled"}})), "exited with code 137: OOMKilled"),
    ] {
        assert_eq!(judge(goal(), &with_pod(status)), failed(cause));
    }
}

#[test]
fn earlier_pod_fails_only_when_it_backs_off() {
    let now = Instant::now();
    let mut rollout = start(goal(), &finished(), now);
    assert_eq!(rollout.step(&with_pod(crashed()), &[], now), None);

    let backing_off = with_pod(in_state(json!({"waiting": {"reason": "CrashLoopBackOff"}})));
    assert_eq!(rollout.step(&backing_off, &[], now), Some(failed("exited with code 3")));
}

#[test]
fn trial_fails_only_by_a_new_crash() {
    let restarted = |count: i32| {
        let mut status = running();
        status["containerStatuses"][0]["restartCount"] = count.into();
        with_pod(status)
    };
    let now = Instant::now();
    let until = now + Duration::from_secs(10);
    let judge = |seen: &Observation, time| {
        let mut rollout = start(goal(), &Observation::default(), now);
        rollout.start_trial(&restarted(1), until);
        assert_eq!(rollout.wake_at(now), Some(until));
        rollout.step(seen, &[], time)
    };

    assert_eq!(judge(&restarted(1), now), None);
    assert_eq!(judge(&restarted(1), until), Some(State::Ready));
    assert_eq!(judge(&restarted(2), until), Some(failed("exited with code 3")));
    assert_eq!(judge(&with_pod(crashed()), now), Some(failed("exited with code 1")));
}

#[test]
fn only_a_new_linux_container_or_command_needs_a_trial() {
    let mut status = running();
    status["containerStatuses"][0]["user"] = json!({"linux": {"uid": 0, "gid": 0}});
    let linux = with_pod(status);
    let has_new_process = |before, seen| start(goal(), before, Instant::now()).has_new_process(seen);
    let none = Observation::default();
    let handlers = finished();

    assert!(has_new_process(&none, &linux));
    assert!(!has_new_process(&linux, &linux));
    assert!(!has_new_process(&none, &handlers));
}

#[test]
fn linux_container_fails_with_an_option_for_wasm() {
    let mut status = running();
    status["containerStatuses"][0]["user"] = json!({"linux": {"uid": 0, "gid": 0}});
    let goal = Goal { wasm_only_option: Some("migrations"), ..goal() };

    assert_eq!(judge(goal, &with_pod(status)), failed("is a Linux container, which cannot have migrations"));
    assert_eq!(judge(goal, &finished()), State::Ready);
}

#[test]
fn newer_template_or_deletion_supersedes_a_rollout() {
    let newer = Observation { deployment: Some(deployment("newer", 3, false)), ..finished() };
    assert_eq!(judge(goal(), &newer), State::Superseded);

    let now = Instant::now();
    assert_eq!(judge(goal(), &Observation::default()), State::Progressing);
    assert_eq!(start(goal(), &finished(), now).step(&Observation::default(), &[], now), Some(State::Superseded));
}

#[test]
fn rollout_without_progress_times_out() {
    let now = Instant::now();
    let mut rollout = start(goal(), &Observation::default(), now);
    let pending = with_pod(json!({"phase": "Pending"}));

    assert_eq!(rollout.wake_at(now), Some(now + TIMEOUT));
    assert_eq!(rollout.step(&pending, &[], now + TIMEOUT / 2), None);
    assert_eq!(rollout.step(&pending, &[], now + TIMEOUT), Some(State::Failed(Failure::Timeout)));
}

#[test]
fn evicted_pod_fails_a_job_but_not_a_deployment() {
    let now = Instant::now();
    let seen = with_pod(json!({"phase": "Failed", "reason": "Evicted"}));

    assert_eq!(Rollout::of_job("new".to_owned(), goal(), now).step(&seen, &[], now), Some(failed("failed: Evicted")));
    assert_eq!(judge(goal(), &seen), State::Progressing);
}

#[test]
fn job_runs_and_then_exits() {
    let now = Instant::now();
    let mut job = Rollout::of_job("new".to_owned(), goal(), now);
    assert_eq!(job.step(&with_pod(running()), &[], now), Some(State::Ready));
    assert_eq!(job.step(&with_pod(running()), &[], now + TIMEOUT), None);

    let exit = Exit { code: 1, description: "exited with code 1".to_owned() };
    assert_eq!(job.step(&with_pod(crashed()), &[], now), Some(State::Exited(exit)));
}

/// Each watch lags by a random amount, while the old Pod crashes.
#[test]
fn lagging_watches_cause_neither_early_success_nor_failure() {
    let pending = || json!({"phase": "Pending"});
    let deployments = [deployment("old", 1, true), deployment("new", 2, false), deployment("new", 2, true)];
    let sets = [vec![replica_set("old")], finished().replica_sets];
    let pods = [
        vec![pod("c", "old", running())],
        vec![pod("a", "new", pending()), pod("b", "new", pending()), pod("c", "old", crashed())],
        vec![pod("a", "new", running()), pod("b", "new", pending()), pod("c", "old", crashed())],
        finished().pods,
    ];
    let slices = [&["c"][..], &["a", "c"], &["a", "b", "c"], &["a", "b"]];
    let last = [deployments.len(), sets.len(), pods.len(), slices.len()].map(|length| length - 1);

    for seed in 0..500 {
        let mut random = StdRng::seed_from_u64(seed);
        let now = Instant::now();
        let mut rollout = start(goal(), &Observation::default(), now);
        let mut positions = [0; 4];
        while positions != last {
            let watch = *[0, 1, 2, 3].choose(&mut random).unwrap();
            positions[watch] = last[watch].min(positions[watch] + random.random_range(1..=2));
            let seen = Observation {
                deployment: Some(deployments[positions[0]].clone()),
                replica_sets: sets[positions[1]].clone(),
                pods: pods[positions[2]].clone(),
                backends: backends(slices[positions[3]]),
                ..Observation::default()
            };
            let expected = (positions == last).then_some(State::Ready);
            assert_eq!(rollout.step(&seen, &[], now), expected, "seed {seed}, positions {positions:?}");
        }
    }
}
