use std::fs;

use auth::UserInfo;
use component_base::{Clock, OsEntropy, clock::ManualClock};
use futures::FutureExt;
use http::Method;
use jiff::SignedDuration;
use serde_json::{Value, json};

use super::{
    observed_body::COPY_BYTES_MAX,
    policy::{Level, Stage},
    redact::{self, Sensitivity},
    rotating_file::RotatingFile,
    *,
};
use crate::chain::RequestInfo;

const HEADER: &str = "apiVersion: audit.k8s.io/v1\nkind: Policy\n";

fn info(path: &str) -> RequestInfo {
    RequestInfo::parse(&Method::GET, &path.parse().unwrap())
}

fn clock() -> Arc<ManualClock> {
    Arc::new(ManualClock::new("2026-01-31T12:00:00Z".parse().unwrap()))
}

#[test]
fn rules_match_like_those_of_kubernetes() {
    let user = UserInfo { name: "ann".into(), groups: vec!["dev".into()], ..UserInfo::default() };
    let (pod, log, node) = ("/api/v1/namespaces/n/pods/p", "/api/v1/namespaces/n/pods/p/log", "/api/v1/nodes/a");
    let paths = [pod, log, node, "/apis/apps/v1/deployments", "/healthz", "/healthz/etcd"];

    for (rule, expected) in [
        ("users: [ann]", "111111"),
        ("users: [bob]", "000000"),
        ("userGroups: [ops, dev]", "111111"),
        ("userGroups: [ops]", "000000"),
        ("verbs: [list]", "000100"),
        ("namespaces: [n]", "110000"),
        ("namespaces: ['']", "001100"),
        ("resources: [{group: ''}]", "111000"),
        ("resources: [{group: '*'}]", "111100"),
        ("resources: [{resources: [pods]}]", "100000"),
        ("resources: [{resources: [pods/log]}]", "010000"),
        ("resources: [{resources: [pods/*]}]", "110000"),
        ("resources: [{resources: ['*/log']}]", "010000"),
        ("resources: [{resources: ['*'], resourceNames: [a]}]", "001000"),
        ("nonResourceURLs: [/healthz]", "000010"),
        ("nonResourceURLs: [/healthz*]", "000011"),
        ("nonResourceURLs: ['*']", "000011"),
    ] {
        let policy = Policy::parse(&format!("{HEADER}rules: [{{level: Metadata, {rule}}}]")).unwrap();
        let matched = paths.map(|path| if policy.evaluate(&info(path), Some(&user)).is_some() { "1" } else { "0" });
        assert_eq!(matched.concat(), expected, "{rule}");
    }
}

#[test]
fn first_matching_rule_decides_and_inherits_from_the_policy() {
    let rules = "[{level: None, users: [ann]}, {level: Request, omitStages: [Panic]}, {level: Metadata}]";
    let text = format!("{HEADER}omitStages: [RequestReceived]\nomitManagedFields: true\nrules: {rules}");
    let (policy, ann) = (Policy::parse(&text).unwrap(), UserInfo { name: "ann".into(), ..UserInfo::default() });
    assert!(policy.evaluate(&info("/version"), Some(&ann)).is_none());

    let settings = policy.evaluate(&info("/version"), None).unwrap();
    assert_eq!((settings.level, settings.omit_managed_fields), (Level::Request, true));
    assert_eq!(settings.omit_stages, [Stage::RequestReceived, Stage::Panic]);
}

#[test]
fn invalid_policy_is_rejected_with_the_field() {
    for (rules, expected) in [
        ("[]", "no rules"),
        ("[{}]", "missing field `level`"),
        ("[{level: All}]", "rules[0].level: unknown variant `All`"),
        ("[{level: None, user: [a]}]", "unknown field `user`"),
        ("[{level: None, omitStages: [Done]}]", "unknown variant `Done`"),
        ("[{level: None, nonResourceURLs: [healthz]}]", "rules[0].nonResourceURLs"),
        ("[{level: None, nonResourceURLs: ['/a*/b']}]", "rules[0].nonResourceURLs"),
        ("[{level: None, nonResourceURLs: [/a], namespaces: [n]}]", "cannot also have"),
        ("[{level: None}, {level: None, resources: [{group: apps/v1}]}]", "rules[1].resources.group"),
        ("[{level: None, resources: [{resourceNames: [a]}]}]", "requires at least one resource"),
    ] {
        let error = Policy::parse(&format!("{HEADER}rules: {rules}")).unwrap_err();
        assert!(error.contains(expected), "{rules}: {error}");
    }
    assert!(Policy::parse("apiVersion: audit.k8s.io/v1beta1\nkind: Policy\nrules: [{level: None}]").is_err());
}

#[test]
fn secret_values_are_redacted_in_every_shape() {
    let metadata = json!({"name": "visible", "annotations": {"last-applied": "hidden"}, "data": {"key": "hidden"}});
    let secret = json!({"metadata": metadata, "data": {"type": "hidden"}, "strngData": {"path": "hidden"}});
    for (sensitivity, mut object) in [
        (Sensitivity::Secret, secret.clone()),
        (Sensitivity::Secret, json!({"items": [secret]})),
        (Sensitivity::Secret, json!({"rows": [{"cells": ["visible"], "object": secret}]})),
        (Sensitivity::Secret, json!([{"op": "add", "path": "/data/visible", "value": "hidden"}, "hidden"])),
        (Sensitivity::Secret, json!({"type": {"visible": "hidden"}, "metadata": "hidden"})),
        (Sensitivity::None, json!({"apiVersion": "v1", "kind": "Secret", "data": {"visible": "hidden"}})),
        (
            Sensitivity::Token,
            json!({"spec": {"token": "hidden", "audiences": ["visible"]}, "status": {"token": "hidden"}}),
        ),
    ] {
        redact::object(sensitivity, &mut object);
        assert!(object.to_string().contains("visible") && !object.to_string().contains("hidden"), "{object}");
    }
}

#[test]
fn file_is_rotated_by_size_and_backups_are_deleted_by_count_and_age() {
    let (dir, clock) = (tempfile::tempdir().unwrap(), clock());
    let (path, rotation) = (dir.path().join("audit.log"), Rotation { max_bytes: 4, max_backups: 2, max_age_days: 7 });
    fs::write(dir.path().join("audit-notes.log"), "x").unwrap();
    let files = || {
        let describe =
            |path: PathBuf| format!("{} {}", path.file_name().unwrap().display(), fs::read_to_string(&path).unwrap());
        let mut files: Vec<_> =
            fs::read_dir(dir.path()).unwrap().map(|entry| describe(entry.unwrap().path())).collect();
        files.sort();
        files
    };

    let mut file = RotatingFile::open(&path, rotation, clock.clone()).unwrap();
    for line in ["1;", "2;", "3;", "4;", "too long;", "5;"] {
        file.append(line.as_bytes()).unwrap();
    }
    let backups = ["audit-2026-01-31T12-00-00.001.log 3;4;", "audit-2026-01-31T12-00-00.002.log too long;"];
    assert_eq!(files(), [backups[0], backups[1], "audit-notes.log x", "audit.log 5;"]);

    clock.set(clock.now() + SignedDuration::from_hours(8 * 24));
    RotatingFile::open(&path, rotation, clock).unwrap().append(b"6;").unwrap();
    assert_eq!(files(), ["audit-notes.log x", "audit.log 5;6;"]);
}

/// Audits one request for a Pod, which `respond` serves. It is abandoned if that does not finish at once.
async fn last_event(respond: impl Future<Output = Body>) -> Value {
    let dir = tempfile::tempdir().unwrap();
    let (policy_file, log_path) = (dir.path().join("policy"), dir.path().join("log"));
    fs::write(&policy_file, format!("{HEADER}rules: [{{level: RequestResponse}}]")).unwrap();
    let config = Config { policy_file, log_path, rotation: Rotation::default() };
    let auditor = Auditor::open(&config, clock(), Arc::new(OsEntropy)).unwrap();

    let handler = |_| async {
        authenticated(&info("/api/v1/namespaces/n/pods/p"), Some(&UserInfo::default()));
        Response::new(respond.await)
    };
    if let Some(response) = auditor.clone().record(Request::default(), handler).now_or_never() {
        axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap();
    }

    auditor.flush().await;
    serde_json::from_str(fs::read_to_string(&config.log_path).unwrap().lines().nth(1).unwrap()).unwrap()
}

#[tokio::test]
async fn abandoned_request_is_completed_as_a_timeout() {
    let event = last_event(std::future::pending()).await;
    assert_eq!((&event["stage"], &event["responseStatus"]["code"]), (&json!("ResponseComplete"), &json!(504)));
    assert_eq!(event["stageTimestamp"], "2026-01-31T12:00:00.000000Z");
}

#[tokio::test]
async fn panic_replaces_the_last_stage() {
    let event = last_event(async {
        panicked();
        Body::empty()
    });
    let event = event.await;
    assert_eq!((&event["stage"], &event["responseStatus"]["code"]), (&json!("Panic"), &json!(500)));
}

#[tokio::test]
async fn oversized_response_is_left_out_and_marked() {
    let event = last_event(async { Body::from(json!({"data": "x".repeat(COPY_BYTES_MAX)}).to_string()) }).await;
    assert_eq!(
        (&event["responseObject"], &event["annotations"]["audit.k8s.io/truncated"]),
        (&Value::Null, &json!("true"))
    );
}
