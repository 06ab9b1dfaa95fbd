//! Tests of the removals between two runs with different flags.

use pod_annotations::{SQLITE, sqlite::CLUSTER};
use project::{Existing, Target};
use rollout::{
    guards::removals::{Snapshot, between, data_left, exposures},
    workload::Explicit,
};

use super::parse_workload;

/// Returns the explicit settings of a run of an image reference, and the objects that it creates.
fn plan(arguments: &str) -> (Explicit, Snapshot) {
    let options = parse_workload(&Vec::from_iter(arguments.split_whitespace()));
    let target = Target { namespace: "shop".to_owned(), name: "cart".to_owned() };
    let kind = options.kind(None).unwrap();
    let workload = options.workload(kind, &target, "image", "secret", &[(SQLITE.key, CLUSTER)], &Existing::default());
    (workload.explicit, Snapshot(workload.objects))
}

fn removals(before: &str, after: &str) -> Vec<String> {
    let (explicit, after) = plan(after);
    between(&plan(before).1, &after, "cart", explicit)
}

#[test]
fn each_omitted_option_is_named_without_its_value() {
    for (before, expected) in [
        ("--secret TOKEN=hunter2", &["the secret TOKEN"][..]),
        ("--env MODE=hunter2", &["the environment variable MODE"]),
        ("--env POD_NAME=hunter2", &["the environment variable POD_NAME"]),
        ("--variable api_key=hunter2", &["the variable api_key"]),
        ("--annotation a/b=hunter2", &["the annotation a/b"]),
        ("--annotation coracle.dev/key-value=redis://:hunter2@valkey", &["key-value data in a Redis server"]),
        ("--annotation coracle.dev/blobstore=s3://hunter2", &["blobstore data in an S3 bucket"]),
        ("--sqlite-schema Cargo.toml", &["the schema file"]),
        ("--runtime-config Cargo.toml", &["the runtime configuration"]),
        ("--volume data:/data", &["the mount data:/data", "SQLite data in the volume data, and uses the replicated"]),
        ("--health /hunter2", &["the health check"]),
        ("--memory 64Mi --cpu 1", &["the CPU limit", "the memory limit"]),
        ("--assets dist", &["the static files"]),
        ("--migrations migrations", &["the migrations"]),
        ("--replicas 3", &["the replicas from 3 to 1"]),
        ("--port 3000", &["the port from 3000 to 8080"]),
        ("--host cart.example", &["the host name cart.example", "opens a node port"]),
        ("--port-forward", &["opens a node port"]),
        ("--host-network", &["the node's network", "opens a node port"]),
        ("--job", &["replaces the Job", "opens a node port"]),
        ("-- hunter2", &["the arguments"]),
    ] {
        let named = removals(before, "");
        assert_eq!(named.len(), expected.len(), "{before}: {named:?}");
        for (removal, expected) in named.iter().zip(expected) {
            assert!(removal.contains(expected), "{before}: {removal}");
            assert!(!removal.contains("hunter2"), "{before}: {removal}");
        }
        assert_eq!(removals(before, before), [""; 0]);
    }
}

#[test]
fn added_options_and_changed_values_remove_nothing() {
    for (before, after) in [
        ("", "--secret A=1 --env B=1 --replicas 2 --host cart.example --annotation a=1"),
        ("--secret A=1 --env B=1 --annotation a=1 -- x", "--secret A=2 --env B=2 --annotation a=2 -- y"),
        ("--env A=1", "--secret A=1"),
        ("--replicas 3 --port 3000", "--replicas 2 --port 4000"),
        ("--port-forward", "--node-port 30080"),
        ("--node-port 30080", ""),
        ("--volume a:/a", "--volume a:/a --volume b:/b"),
        ("", "--annotation coracle.dev/sqlite=cluster:cart --annotation coracle.dev/key-value=cluster"),
    ] {
        assert_eq!(removals(before, after), [""; 0], "{before} to {after}");
    }
}

#[test]
fn databases_follow_the_claim_and_not_its_mount_path() {
    let is_moved = |before, after| removals(before, after).iter().any(|removal| removal.contains("SQLite data"));

    assert!(is_moved("", "-v a:/data"));
    assert!(is_moved("-v a:/data", "-v b:/data"));
    assert!(is_moved("-v a:/a -v b:/b", "-v b:/b -v a:/a"));
    assert!(is_moved("-v a:/a --annotation coracle.dev/sqlite=/a/db", "-v a:/a"));
    assert!(is_moved("-v a:/a --annotation coracle.dev/sqlite=cluster", "-v a:/a"));
    assert!(!is_moved("-v a:/data", "-v a:/other/"));
}

#[test]
fn only_a_change_of_storage_leaves_data() {
    let template = |arguments| plan(arguments).1.get("Deployment", "/spec/template").unwrap();
    let leaves = |before, after| !data_left(&template(before), &template(after), "cart").is_empty();

    assert!(leaves("-v a:/a", "-v a:/a --annotation coracle.dev/sqlite=cluster"));
    assert!(leaves("-v a:/a -v b:/b", "-v a:/a"));
    assert!(leaves("--runtime-config Cargo.toml", ""));
    assert!(!leaves("-v a:/a --env A=1", "-v a:/other -v b:/b"));
}

#[test]
fn only_losing_a_secret_an_ingress_or_a_private_service_is_an_exposure() {
    let exposes = |before, after| {
        let (explicit, after) = plan(after);
        !exposures(&plan(before).1, &after, "cart", explicit).is_empty()
    };

    assert!(exposes("--secret KEY=a", ""));
    assert!(!exposes("--secret KEY=a --env MODE=a", "--secret KEY=b"));
    assert!(exposes("--port-forward", ""));
    assert!(exposes("--host a.example", ""));
    assert!(exposes("--host a.example", "--node-port 30080"));
    assert!(exposes("--host a.example", "--host-network"));
    assert!(!exposes("--host a.example", "--host b.example"));
    assert!(!exposes("--host a.example", "--port-forward"));
    assert!(!exposes("--port-forward", "--node-port 30080"));
    assert!(!exposes("--job", ""));
    assert!(!exposes("--env A=1", ""));
}

#[test]
fn server_that_becomes_a_job_loses_its_deployment_and_service() {
    let expected = ["replaces the Deployment and its revisions with a Job (--port)", "removes the Service"];
    assert_eq!(removals("", "--job"), expected);
}

#[test]
fn new_app_has_no_removals() {
    let (explicit, after) = plan("");
    assert_eq!(between(&Snapshot::default(), &after, "cart", explicit), [""; 0]);
}
