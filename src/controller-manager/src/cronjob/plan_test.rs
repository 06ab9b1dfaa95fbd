use serde_json::{Value, from_value, json};

use super::*;

fn cron(overrides: Value) -> CronJob {
    let mut cron = json!({
        "metadata": {"name": "cron", "namespace": "default", "uid": "c", "creationTimestamp": "2024-01-01T00:00:30Z"},
        "spec": {
            "schedule": "*/10 * * * *", "concurrencyPolicy": "Allow",
            "successfulJobsHistoryLimit": 1, "failedJobsHistoryLimit": 1,
            "jobTemplate": {"metadata": {"labels": {"a": "b"}}, "spec": {"template": {"spec": {"containers": []}}}},
        },
    });
    json_patch::merge(&mut cron, &overrides);
    from_value(cron).expect("a CronJob")
}

fn named_job(name: &str, finished: Option<&str>, started: &str) -> Arc<Job> {
    let conditions: Vec<_> = finished.iter().map(|type_| json!({"type": type_, "status": "True"})).collect();
    let completed = finished.filter(|type_| *type_ == "Complete").map(|_| started);
    let status = json!({"conditions": conditions, "startTime": started, "completionTime": completed});
    Arc::new(from_value(json!({"metadata": {"name": name, "uid": name}, "status": status})).expect("a Job"))
}

fn at(time: &str) -> Timestamp {
    time.parse().expect("a time")
}

fn reasons(plan: &Plan) -> Vec<&str> {
    plan.events.iter().map(|event| event.reason).collect()
}

#[test]
fn starts_due_job_and_requeues_for_next_time() {
    let early = plan(&cron(json!({})), &[], at("2024-01-01T00:09:59Z"));
    assert!(early.start.is_none());
    assert_eq!(early.requeue_at, Some(at("2024-01-01T00:10:00Z")));
    let mut due = plan(&cron(json!({"spec": {"timeZone": "Asia/Tokyo"}})), &[], at("2024-01-01T00:10:00Z"));
    assert_eq!(due.requeue_at, Some(at("2024-01-01T00:20:00Z")));

    let (job, scheduled) = due.start.take().expect("due");
    let metadata = serde_json::to_value(&job.metadata).expect("encoding succeeds");
    assert_eq!(metadata["name"], format!("cron-{}", scheduled.as_second() / 60));
    assert_eq!(metadata["annotations"], json!({SCHEDULED_TIMESTAMP: "2024-01-01T09:10:00+09:00"}));
    assert_eq!(metadata["labels"], json!({"a": "b"}));

    due.started(ObjectReference { uid: Some("j".to_owned()), ..Default::default() }, scheduled);
    let cron = CronJob { status: Some(due.status), ..cron(json!({})) };
    let again = plan(&cron, &[named_job("j", None, "2024-01-01T00:10:00Z")], at("2024-01-01T00:10:05Z"));
    assert!(again.start.is_none() && again.events.is_empty(), "the Job is not started twice");
}

#[test]
fn starts_only_latest_missed_job_within_deadline() {
    let starts = |overrides: Value, now: &str| {
        let plan = plan(&cron(overrides), &[], at(now));
        let start = plan.start.as_ref().map(|(_, scheduled)| scheduled.to_string());
        (start, reasons(&plan).join(" "))
    };
    let some = |time: &str| Some(time.to_owned());
    assert_eq!(starts(json!({}), "2024-01-01T02:05:00Z"), (some("2024-01-01T02:00:00Z"), String::new()));

    let long = starts(json!({}), "2025-01-01T00:05:00Z");
    assert_eq!(long, (some("2025-01-01T00:00:00Z"), "TooManyMissedTimes".to_owned()));
    let long_deadline = json!({"spec": {"startingDeadlineSeconds": 600}});
    assert_eq!(starts(long_deadline, "2025-01-01T00:05:00Z"), (some("2025-01-01T00:00:00Z"), String::new()));

    let short_deadline = json!({"spec": {"startingDeadlineSeconds": 60}});
    assert_eq!(starts(short_deadline, "2025-01-01T00:05:00Z"), (None, String::new()));
    assert_eq!(starts(json!({"spec": {"suspend": true}}), "2024-01-01T02:05:00Z"), (None, String::new()));
    assert_eq!(
        starts(json!({"spec": {"schedule": "x"}}), "2024-01-01T02:05:00Z"),
        (None, "UnparseableSchedule".to_owned())
    );
    assert_eq!(
        starts(json!({"spec": {"timeZone": "No/Where"}}), "2024-01-01T02:05:00Z"),
        (None, "UnknownTimeZone".to_owned())
    );
}

#[test]
fn concurrency_policy_allows_replaces_or_forbids() {
    let active = json!({"status": {"active": [{"name": "a", "uid": "a"}], "lastScheduleTime": "2024-01-01T00:10:00Z"}});
    let running = [named_job("a", None, "2024-01-01T00:10:00Z")];
    let planned = |policy: &str| {
        let mut overrides = active.clone();
        overrides["spec"] = json!({"concurrencyPolicy": policy});
        let plan = plan(&cron(overrides), &running, at("2024-01-01T00:20:00Z"));
        (plan.start.is_some(), plan.replace.len(), reasons(&plan).join(" "))
    };
    assert_eq!(planned("Allow"), (true, 0, String::new()));
    assert_eq!(planned("Replace"), (true, 1, String::new()));
    assert_eq!(planned("Forbid"), (false, 0, "JobAlreadyActive".to_owned()));
}

#[test]
fn finished_jobs_update_status_and_oldest_are_pruned() {
    let active = json!([{"name": "new", "uid": "new"}, {"name": "lost", "uid": "lost"}]);
    let jobs = [
        named_job("new", Some("Complete"), "2024-01-01T00:08:00Z"),
        named_job("old", Some("Complete"), "2024-01-01T00:01:00Z"),
        named_job("bad", Some("Failed"), "2024-01-01T00:02:00Z"),
        named_job("stray", None, "2024-01-01T00:03:00Z"),
    ];
    let plan = plan(&cron(json!({"status": {"active": active}})), &jobs, at("2024-01-01T00:09:00Z"));
    assert_eq!(reasons(&plan), ["SawCompletedJob", "UnexpectedJob", "MissingJob"]);
    assert_eq!(plan.events[0].message, "Saw completed job: new, condition: Complete");
    assert_eq!(plan.prune.iter().map(|job| name(job)).collect::<Vec<_>>(), ["old"]);

    let status = serde_json::to_value(&plan.status).expect("encoding succeeds");
    assert_eq!(status, json!({"lastSuccessfulTime": "2024-01-01T00:08:00Z"}));
}

#[test]
fn every_schedule_that_passes_validation_starts_a_job() {
    for schedule in ["0,30, * * * *", ",30 * * * *", "*-5 * * * *", "*/30 * * * ?", "CRON_TZ=Asia/Tokyo 30 9 * * *"] {
        let plan = plan(&cron(json!({"spec": {"schedule": schedule}})), &[], at("2024-01-01T00:30:00Z"));
        assert!(plan.events.is_empty(), "{schedule}: {:?}", reasons(&plan));
        assert_eq!(plan.start.map(|(_, scheduled)| scheduled), Some(at("2024-01-01T00:30:00Z")), "{schedule}");
    }
}

#[test]
fn job_that_is_missing_from_the_status_is_recovered() {
    let cron = cron(json!({"spec": {"concurrencyPolicy": "Forbid", "successfulJobsHistoryLimit": 0}}));
    let (mut job, scheduled) = plan(&cron, &[], at("2024-01-01T00:10:00Z")).start.expect("due");
    job.metadata.uid = Some("j".to_owned());

    let running = plan(&cron, &[Arc::new(*job.clone())], at("2024-01-01T00:20:00Z"));
    assert_eq!(reasons(&running), ["JobAlreadyActive"]);
    assert_eq!(running.status.last_schedule_time, Some(Time(scheduled)));

    job.status = named_job("j", Some("Complete"), "2024-01-01T00:10:00Z").status.clone();
    let finished = plan(&cron, &[Arc::new(*job)], at("2024-01-01T00:15:00Z"));
    assert!(finished.start.is_none() && finished.prune.is_empty() && finished.status.active.is_none());
}
