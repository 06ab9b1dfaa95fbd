//! Tests of the objects that result from flags alone.

use cluster_network::exposed_ports::HOST_FIREWALL_ANNOTATION;
use project::{Error, Existing, Target};
use rollout::workload::{REVISION_LABEL, Workload};
use serde_json::{Value, json};

use super::parse_workload;

fn workload(serves_http: bool, arguments: &[&str]) -> Result<Workload, Error> {
    let options = parse_workload(arguments);
    let exports = if serves_http { images::Kind::Http } else { images::Kind::Command };
    let target = Target { namespace: "shop".to_owned(), name: "cart".to_owned() };
    Ok(options.workload(options.kind(Some(exports))?, &target, "image", "cart-secret", &[], &Existing::default()))
}

fn container(workload: &Workload) -> &Value {
    &workload.objects.last().unwrap()["spec"]["template"]["spec"]["containers"][0]
}

#[test]
fn command_is_a_job_unless_it_has_a_port() {
    assert_eq!(workload(false, &[]).unwrap().objects[0]["kind"], "Job");

    let server = workload(false, &["--port", "7000"]).unwrap();
    assert_eq!(server.objects[0]["spec"]["ports"][0]["port"], 7000);
    assert_eq!(container(&server)["ports"][0]["containerPort"], 7000);
}

#[test]
fn host_replaces_the_node_port_with_an_ingress() {
    let objects = workload(false, &["--port", "7000", "--host", "cart.example"]).unwrap().objects;

    let service = &objects[0]["spec"];
    let rule = &objects[1]["spec"]["rules"][0];
    assert_eq!(service["type"], "ClusterIP");
    assert_eq!(rule["host"], "cart.example");
    assert_eq!(rule["http"]["paths"][0]["backend"]["service"]["port"]["name"], service["ports"][0]["name"]);
    assert!(workload(false, &["--host", "cart.example"]).unwrap_err().to_string().contains("--port"));
}

#[test]
fn only_a_node_port_that_was_not_requested_honors_the_firewall() {
    let annotations = |arguments| workload(true, arguments).unwrap().objects[0]["metadata"]["annotations"].clone();

    assert_eq!(annotations(&[]), json!({HOST_FIREWALL_ANNOTATION: "true"}));
    assert_eq!(annotations(&["--node-port", "30080"]), Value::Null);
}

#[test]
fn options_that_do_not_apply_are_rejected() {
    assert!(workload(false, &["--replicas", "2"]).unwrap_err().to_string().contains("--port"));
    assert!(workload(true, &["--", "x"]).unwrap_err().to_string().contains("no arguments"));
}

#[test]
fn last_value_of_a_repeated_variable_wins() {
    let arguments = ["-e", "A=1", "-e", "A=b=2", "-e", "POD_NAME=x", "--variable", "api_key=k"];
    let expected = json!([
        {"name": "A", "value": "b=2"},
        {"name": "POD_NAME", "value": "x"},
        {"name": "SPIN_VARIABLE_API_KEY", "value": "k"},
    ]);
    assert_eq!(container(&workload(true, &arguments).unwrap())["env"], expected);
}

#[test]
fn sqlite_annotation_overrides_the_first_volume() {
    let sqlite = |arguments: &[&str]| {
        let options = parse_workload(arguments);
        options.annotation(pod_annotations::SQLITE.key).map(str::to_owned)
    };

    assert_eq!(sqlite(&[]), None);
    assert_eq!(sqlite(&["-v", "a:/a", "-v", "b:/b"]).as_deref(), Some("/a"));
    assert_eq!(sqlite(&["-v", "a:/a", "--annotation", "coracle.dev/sqlite=cluster"]).as_deref(), Some("cluster"));
}

#[test]
fn revision_changes_with_the_pod_spec_only() {
    let revision = |arguments| {
        workload(true, arguments).unwrap().objects[1]["spec"]["template"]["metadata"]["labels"][REVISION_LABEL].take()
    };
    assert_eq!(revision(&[]), revision(&["--replicas", "3"]));
    assert_ne!(revision(&[]), revision(&["-e", "A=1"]));
}
