use proptest::prelude::*;
use serde_json::{Value, from_value, json};

use super::{super::accounting, *};

fn now() -> Time {
    Time("2024-01-01T12:00:00Z".parse().expect("a time"))
}

fn job(overrides: Value) -> Job {
    let mut job = json!({
        "metadata": {"name": "work", "namespace": "default", "uid": "j", "generation": 1},
        "spec": {
            "parallelism": 1, "completions": 1, "backoffLimit": 6, "completionMode": "NonIndexed", "suspend": false,
            "podReplacementPolicy": "TerminatingOrFailed",
            "template": {"metadata": {"labels": {"job": "work"}}, "spec": {"containers": [{"name": "c"}], "restartPolicy": "Never"}},
        },
    });
    json_patch::merge(&mut job, &overrides);
    from_value(job).expect("a Job")
}

/// A simulated Job with its Pods and a fake kubelet. The controller can be interrupted after each write.
struct Cluster {
    job: Job,
    pods: Vec<Pod>,
    created: usize,
    failures: BackoffRecord,
    events: Vec<String>,
}

impl Cluster {
    fn new(overrides: Value) -> Self {
        Self {
            job: job(overrides),
            pods: Vec::new(),
            created: 0,
            failures: BackoffRecord::default(),
            events: Vec::new(),
        }
    }

    /// Reconciles once, stopping after `writes` writes to simulate a controller crash.
    fn reconcile(&mut self, writes: usize) {
        if is_finished(&self.job) {
            return;
        }

        let job = self.job.clone();
        let pods = self.pods.iter().cloned().map(Arc::new).collect::<Vec<_>>();
        let state = JobState::new(&job, &pods, &self.failures, now());
        let PodsPlan { end, remove, create, .. } = state.pods_plan();
        let mut changes = PodChanges { created: to_i32(create.len()), ..PodChanges::default() };
        for pod in end.iter().chain(&remove) {
            changes.deleted += 1;
            changes.deleted_ready += i32::from(pods::is_ready(pod));
            self.delete(pod::uid(pod), remove.iter().any(|other| Arc::ptr_eq(other, pod)));
        }

        for mut pod in create {
            self.created += 1;
            pod.metadata.name = Some(format!("p{}", self.created));
            pod.metadata.uid.clone_from(&pod.metadata.name);
            pod.metadata.creation_timestamp = Some(now());
            pod.status = from_value(json!({"phase": "Running"})).expect("a status");
            self.pods.push(pod);
        }

        if writes == 0 {
            return;
        }

        let update = accounting::plan_status_update(&state, changes, true);
        self.job.status = Some(update.status.clone());
        if writes == 1 {
            return;
        }

        for pod in &update.release {
            self.release(pod::uid(pod));
        }

        if writes == 2 {
            return;
        }

        self.failures = state.failures;
        let mut tracked = accounting::tracked(&pods);
        update.release.iter().for_each(|pod| {
            tracked.remove(pod::uid(pod));
        });
        let (status, finished) = accounting::finalize_status(&update, &tracked, &now());
        self.job.status = Some(status);
        self.events.extend(update.outcome.filter(|_| finished).map(|outcome| outcome.reason));
    }

    fn delete(&mut self, uid: &str, uncounted: bool) {
        if uncounted {
            self.release(uid);
        }
        let pod = self.pods.iter_mut().find(|pod| pod::uid(pod) == uid).expect("deleted pod exists");
        pod.metadata.deletion_timestamp = Some(now());
    }

    fn release(&mut self, uid: &str) {
        for pod in self.pods.iter_mut().filter(|pod| pod::uid(pod) == uid) {
            pod.metadata.finalizers = None;
        }
    }

    /// Simulates the kubelet: fails terminating Pods and removes those without a finalizer.
    fn sync_kubelet(&mut self) {
        for pod in self.pods.iter_mut().filter(|pod| pods::is_terminating(pod)) {
            pod.status = from_value(json!({"phase": "Failed"})).expect("a status");
        }
        self.pods.retain(|pod| !pods::is_deleting(pod) || pod::is_tracked(pod));
    }

    /// Finishes the oldest active Pod with exit code `code`. Returns `false` if there is none.
    fn finish_one(&mut self, code: i32) -> bool {
        let Some(pod) = self.pods.iter_mut().find(|pod| pods::is_active(pod)) else { return false };
        let phase = if code == 0 { "Succeeded" } else { "Failed" };
        let terminated = json!({"exitCode": code, "finishedAt": "2024-01-01T00:00:00Z"});
        let container = json!({"name": "c", "image": "i", "imageID": "", "ready": false, "restartCount": 0,
            "state": {"terminated": terminated}});
        pod.status = from_value(json!({"phase": phase, "containerStatuses": [container]})).expect("a status");
        true
    }

    fn settle(&mut self) {
        for _ in 0..6 {
            self.reconcile(usize::MAX);
            self.sync_kubelet();
        }
    }

    fn status(&self) -> Value {
        let mut status = serde_json::to_value(&self.job.status).expect("encoding succeeds");
        let fields = status.as_object_mut().expect("a status");
        for time in ["startTime", "completionTime", "uncountedTerminatedPods"] {
            fields.remove(time);
        }

        let conditions = fields.remove("conditions").unwrap_or_default();
        let types = conditions.as_array().into_iter().flatten();
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let types = types.map(|condition| {
            format!("{}={} {}", text(&condition["type"]), text(&condition["status"]), text(&condition["reason"]))
        });
        fields.insert("conditions".to_owned(), json!(types.collect::<Vec<_>>()));
        status
    }
}

#[test]
fn runs_up_to_parallelism_until_completions_reached() {
    let mut cluster = Cluster::new(json!({"spec": {"parallelism": 2, "completions": 3}}));
    cluster.settle();
    assert_eq!(cluster.status(), json!({"active": 2, "ready": 0, "terminating": 0, "conditions": []}));
    assert!(cluster.pods.iter().all(pod::is_tracked));
    cluster.finish_one(0);
    cluster.settle();
    assert_eq!(cluster.status(), json!({"active": 2, "succeeded": 1, "ready": 0, "terminating": 0, "conditions": []}));

    cluster.finish_one(0);
    cluster.settle();
    cluster.finish_one(0);
    cluster.settle();
    let conditions = ["SuccessCriteriaMet=True CompletionsReached", "Complete=True CompletionsReached"];
    assert_eq!(cluster.status(), json!({"succeeded": 3, "ready": 0, "terminating": 0, "conditions": conditions}));
    assert_eq!((cluster.events.as_slice(), cluster.created), (&["CompletionsReached".to_owned()][..], 3));
    assert!(cluster.pods.iter().all(|pod| !pod::is_tracked(pod)), "all pods are counted");
}

#[test]
fn failure_reasons_match_kubernetes_and_active_pods_are_deleted() {
    let indexed = json!({"completionMode": "Indexed", "completions": 2, "parallelism": 2});
    let with = |overrides: Value| {
        let mut spec = indexed.clone();
        json_patch::merge(&mut spec, &overrides);
        spec
    };
    let policy =
        |action: &str| json!({"rules": [{"action": action, "onExitCodes": {"operator": "In", "values": [42]}}]});

    // Job spec, Pod exit codes, the expected failure reason and the expected `status.failed`.
    let cases: &[(Value, &[i32], &str, i32)] = &[
        (json!({"backoffLimit": 1}), &[1, 1], "BackoffLimitExceeded", 2),
        (json!({"backoffLimit": 0, "parallelism": 3, "completions": 3}), &[1], "BackoffLimitExceeded", 3),
        (json!({"podFailurePolicy": policy("FailJob")}), &[42], "PodFailurePolicy", 1),
        (with(json!({"backoffLimitPerIndex": 0})), &[1, 1], "FailedIndexes", 2),
        (with(json!({"backoffLimitPerIndex": 1, "maxFailedIndexes": 0})), &[1, 1, 1], "MaxFailedIndexesExceeded", 4),
        (
            with(json!({"backoffLimitPerIndex": 5, "podFailurePolicy": policy("FailIndex")})),
            &[42, 42],
            "FailedIndexes",
            2,
        ),
    ];

    for (spec, exits, reason, failed) in cases {
        let mut cluster = Cluster::new(json!({"spec": spec}));
        cluster.settle();
        for code in *exits {
            assert!(cluster.finish_one(*code), "{reason}: expected an active pod");
            cluster.settle();
        }

        let status = cluster.status();
        assert_eq!(
            status["conditions"],
            json!([format!("FailureTarget=True {reason}"), format!("Failed=True {reason}")])
        );
        assert_eq!((&status["failed"], &status["active"]), (&json!(failed), &Value::Null), "{reason}");
        assert_eq!(cluster.events, [*reason]);
        assert!(cluster.pods.iter().all(|pod| !pods::is_active(pod)));
    }
}

#[test]
fn failure_ignored_by_policy_is_not_counted() {
    let policy = json!({"rules": [{"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]}]});
    let mut cluster = Cluster::new(json!({"spec": {"backoffLimit": 0, "podFailurePolicy": policy}}));
    cluster.settle();
    cluster.finish_one(9);
    let disrupted = json!([{"type": "DisruptionTarget", "status": "True"}]);
    cluster.pods[0].status.get_or_insert_default().conditions = from_value(disrupted).expect("conditions");
    cluster.settle();
    assert_eq!((cluster.created, cluster.status()["active"].clone()), (2, json!(1)));
    cluster.finish_one(0);
    cluster.settle();
    assert_eq!(cluster.events, ["CompletionsReached"]);
}

#[test]
fn suspended_job_has_no_start_time_until_it_finishes() {
    let start_time = |cluster: &Cluster| cluster.job.status.clone().unwrap_or_default().start_time;
    let mut cluster = Cluster::new(json!({}));
    cluster.settle();
    cluster.job.spec.get_or_insert_default().suspend = Some(true);
    cluster.settle();
    assert_eq!(start_time(&cluster), None);

    cluster.job.status.get_or_insert_default().failed = Some(7);
    cluster.settle();
    assert!(is_finished(&cluster.job));
    assert_eq!(start_time(&cluster), Some(now()));
}

#[test]
fn suspend_deletes_pods_uncounted_and_resume_recreates_them() {
    let mut cluster = Cluster::new(json!({"spec": {"parallelism": 2, "completions": 2}}));
    cluster.settle();
    cluster.job.spec.get_or_insert_default().suspend = Some(true);
    cluster.settle();
    let status = json!({"ready": 0, "terminating": 0, "conditions": ["Suspended=True JobSuspended"]});
    assert_eq!((cluster.status(), cluster.pods.len()), (status, 0));

    cluster.job.spec.get_or_insert_default().suspend = Some(false);
    cluster.settle();
    assert_eq!(cluster.status()["active"], 2);
    while cluster.finish_one(0) {
        cluster.settle();
    }

    let conditions = [
        "Suspended=False JobResumed",
        "SuccessCriteriaMet=True CompletionsReached",
        "Complete=True CompletionsReached",
    ];
    assert_eq!(cluster.status()["conditions"], json!(conditions));
}

#[test]
fn indexed_job_labels_pods_and_tracks_failures_per_index() {
    let spec = json!({"completionMode": "Indexed", "completions": 4, "parallelism": 3, "backoffLimitPerIndex": 1,
        "successPolicy": {"rules": [{"succeededIndexes": "0,3", "succeededCount": 2}]}});
    let mut cluster = Cluster::new(json!({"spec": spec}));
    cluster.settle();
    let pod = serde_json::to_value(&cluster.pods[1]).expect("encoding succeeds");
    assert_eq!(pod["metadata"]["generateName"], "work-1-");
    assert_eq!(pod["metadata"]["labels"], json!({"job": "work", pod::INDEX: "1"}));
    assert_eq!(pod["spec"]["hostname"], "work-1");
    assert_eq!(pod["spec"]["containers"][0]["env"][0]["name"], "JOB_COMPLETION_INDEX");

    cluster.finish_one(7);
    cluster.settle();
    let retries = cluster.pods.iter().filter(|pod| pods::is_active(pod));
    let retries = retries.filter(|pod| pod::index(&cluster.job, pod) == Some(0)).collect::<Vec<_>>();
    assert_eq!(
        (retries.len(), pod::failures(retries[0])),
        (1, (1, 0)),
        "the replacement pod carries the failure count"
    );

    while cluster.finish_one(0) {
        cluster.settle();
    }
    assert_eq!(cluster.status()["conditions"][0], "SuccessCriteriaMet=True SuccessPolicy");
    assert_eq!(cluster.status()["failed"], 1);
}

#[test]
fn backoff_doubles_with_failures_and_resets_on_success() {
    let terminated = |phase: &str, second: i64| {
        let time = Time(now().0 - SignedDuration::from_secs(second));
        Arc::new(Pod {
            metadata: Default::default(),
            spec: None,
            status: from_value(
                json!({"phase": phase, "containerStatuses": [{"name": "c", "image": "i", "imageID": "", "ready": false,
                "restartCount": 0, "state": {"terminated": {"exitCode": 1, "finishedAt": time}}}]}),
            )
            .expect("a status"),
        })
    };

    let none = BackoffRecord::default();
    let wait = |failures: &BackoffRecord| failures.wait(now().0).map(|wait| wait.as_secs());
    let once = none.with(&[], &[terminated("Failed", 1)]);
    let twice = once.with(&[], &[terminated("Failed", 0)]);
    assert_eq!((wait(&none), wait(&once), wait(&twice)), (None, Some(9), Some(20)));

    let many = (0..40).fold(none, |failures, _| failures.with(&[], &[terminated("Failed", 0)]));
    assert_eq!(wait(&many), Some(600));
    assert_eq!(wait(&many.with(&[terminated("Succeeded", 0)], &[])), None);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn each_pod_is_counted_once_despite_interruptions(
        parallelism in 1_i32..4, completions in 1_i32..6, indexed in any::<bool>(),
        exits in prop::collection::vec((0_i32..2, 0_usize..4), 1..30),
    ) {
        let mode = if indexed { "Indexed" } else { "NonIndexed" };
        let spec = json!({"parallelism": parallelism, "completions": completions, "backoffLimit": 100, "completionMode": mode});
        let mut cluster = Cluster::new(json!({"spec": spec}));
        let mut succeeded = 0;
        let mut failed = 0;
        for (code, writes) in exits {
            cluster.reconcile(writes);
            if cluster.finish_one(code) {
                succeeded += i32::from(code == 0);
                failed += i32::from(code != 0);
            }
            cluster.reconcile(writes);
            prop_assert!(to_i32(cluster.pods.iter().filter(|pod| pods::is_active(pod)).count()) <= parallelism);
        }

        cluster.settle();
        let status = cluster.job.status.clone().unwrap_or_default();
        prop_assert_eq!(status.succeeded.unwrap_or_default(), succeeded);
        prop_assert_eq!(status.failed.unwrap_or_default(), failed);
        prop_assert!(succeeded <= completions);

        while cluster.finish_one(0) {
            cluster.settle();
        }
        prop_assert_eq!(&cluster.events, &["CompletionsReached"]);
        prop_assert_eq!(cluster.job.status.unwrap_or_default().succeeded, Some(completions));
    }
}
