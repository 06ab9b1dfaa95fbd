use k8s_openapi::api::{
    apps::v1::{Deployment, ReplicaSet},
    batch::v1::{CronJob, Job},
    core::v1::{Event, Pod},
};
use serde::de::DeserializeOwned;
use serde_json::{Value, from_value, json};

use super::*;
use crate::revisions::REVISION;

fn time(second: i64) -> Timestamp {
    Timestamp::from_second(second).unwrap()
}

fn summary<K: DeserializeOwned>(name: &str, controller: &str, mut object: Value) -> Summary
where
    Summary: for<'a> From<&'a K>,
{
    object["metadata"]["name"] = name.into();
    object["metadata"]["uid"] = name.into();
    if !controller.is_empty() {
        let owner = json!({"apiVersion": "", "kind": "", "name": controller, "uid": controller, "controller": true});
        object["metadata"]["ownerReferences"] = json!([owner]);
    }
    Summary::from(&from_value::<K>(object).unwrap())
}

fn pod(controller: &str, is_ready: bool, container: Value, condition: Option<Value>) -> Summary {
    let ready = json!({"type": "Ready", "status": if is_ready { "True" } else { "False" }});
    let conditions = Vec::from_iter(condition.into_iter().chain([ready]));
    summary::<Pod>("pod", controller, json!({"status": {"conditions": conditions, "containerStatuses": [container]}}))
}

fn waiting(controller: &str, reason: &str) -> Summary {
    pod(controller, false, json!({"state": {"waiting": {"reason": reason}}}), None)
}

/// Returns the health of a Deployment whose ReplicaSets are `9` and `10`.
fn deployment(pod: Summary, warning: Option<&str>, second: i64) -> String {
    let status = json!({"replicas": 1, "updatedReplicas": 1, "readyReplicas": 1});
    let app = summary::<Deployment>("app", "", json!({"status": status}));
    let [new, old] =
        ["10", "9"].map(|it| summary::<ReplicaSet>(it, "app", json!({"metadata": {"annotations": {REVISION: it}}})));

    let event =
        json!({"metadata": {}, "involvedObject": {"kind": "Pod", "uid": "pod"}, "reason": warning, "message": "cause"});
    let warning = PodWarning::of(&from_value::<Event>(event).unwrap());
    assess(&[&app, &new, &old, &pod], &warning, time(second))[0].health.to_string()
}

#[test]
fn deployment_fails_only_with_a_pod_of_its_newest_revision() {
    assert_eq!(deployment(waiting("10", "ErrImagePull"), None, 0), "Failing: Pod pod failed to start: ErrImagePull");
    assert_eq!(deployment(waiting("9", "ErrImagePull"), None, 0), "Ready");
}

#[test]
fn warning_counts_only_until_its_pod_is_ready() {
    let starting = waiting("10", "ContainerCreating");
    assert_eq!(deployment(starting.clone(), None, 0), "Ready");
    assert_eq!(deployment(starting, Some("FailedMount"), 0), "Failing: Pod pod is not ready: FailedMount: cause");
    assert_eq!(deployment(pod("10", true, json!({}), None), Some("RequestsFailed"), 0), "Ready");
}

#[test]
fn ready_pod_fails_while_its_requests_do() {
    let condition = json!({"type": "coracle.dev/RequestsFailing", "status": "True", "message": "traps: 3"});
    assert_eq!(
        deployment(pod("10", true, json!({}), Some(condition)), None, 0),
        "Failing: Pod pod fails its requests: traps: 3"
    );
}

#[test]
fn crash_counts_for_five_minutes_unless_the_pod_was_starting_or_its_node_has_restarted() {
    let restarted = |finished, sandbox_created| {
        let exit = json!({"exitCode": 7, "startedAt": time(0), "finishedAt": time(finished)});
        let sandbox =
            json!({"type": "PodReadyToStartContainers", "status": "True", "lastTransitionTime": time(sandbox_created)});
        pod("10", true, json!({"ready": true, "restartCount": 1, "lastState": {"terminated": exit}}), Some(sandbox))
    };

    assert_eq!(deployment(restarted(60, 0), None, 359), "Failing: Pod pod exited with code 7");
    assert_eq!(deployment(restarted(60, 0), None, 360), "Ready");
    assert_eq!(deployment(restarted(2, 0), None, 10), "Ready");
    assert_eq!(deployment(restarted(60, 90), None, 100), "Ready");
}

#[test]
fn cron_job_has_the_health_of_its_latest_run_that_has_a_result() {
    let health = |results: &[&str]| {
        let cron_job = summary::<CronJob>("cron", "", json!({"spec": {"schedule": "@daily", "jobTemplate": {}}}));
        let jobs = Vec::from_iter((0..).zip(results).map(|(number, result)| {
            let status = json!({"conditions": [{"type": result, "status": "True", "message": "cause"}]});
            let job = json!({"metadata": {"creationTimestamp": time(number)}, "status": status});
            summary::<Job>(&number.to_string(), "cron", job)
        }));
        assess(&Vec::from_iter([&cron_job].into_iter().chain(&jobs)), [], time(0))[0].health.to_string()
    };

    assert_eq!(health(&[]), "Scheduled");
    assert_eq!(health(&["Complete", "Failed", "Undecided"]), "Failing: Job 1: cause");
    assert_eq!(health(&["Failed", "Complete"]), "Scheduled");
}

#[test]
fn job_without_an_image_is_failing() {
    let objects = [&summary::<Job>("job", "", json!({})), &waiting("job", "ImagePullBackOff")];
    assert_eq!(assess(&objects, [], time(0))[0].health.state, State::Failing);
}

#[test]
fn cycle_of_owners_ends() {
    let set = summary::<ReplicaSet>("set", "set", json!({}));
    assert_eq!(assess(&[&set], [], time(0))[0].health.state, State::Unavailable);
}
