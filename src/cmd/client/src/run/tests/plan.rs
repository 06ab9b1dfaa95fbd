//! Tests of the objects that result from a project file and flags.

use std::fs;

use project::{
    Error, Existing, Origin, Plan, Project, Target,
    file::{FILE_NAME, ProjectFile},
};
use rollout::workload::Kind;
use serde_json::{Value, json};

use super::parse;

fn plan(file: &str, flags: &str) -> Result<Plan, Error> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(FILE_NAME);
    fs::write(&path, format!("name = 'shop'\nbuild.output = 'shop.wasm'\n{file}")).unwrap();
    fs::write(dir.path().join("vars.env"), "A=env-file\nTOKEN=hunter2\n").unwrap();

    let run = parse(&Vec::from_iter([path.to_str().unwrap()].into_iter().chain(flags.split_whitespace())));
    let mut plan = Origin::locate(&run)?.plan(&run)?;
    plan.options.read_files()?;
    Ok(plan)
}

fn object(file: &str, flags: &str, kind: &str, existing: &Existing) -> Value {
    let Plan { name, options, .. } = plan(file, flags).unwrap();
    let target = Target { namespace: "default".to_owned(), name };
    let workload = options.workload(Kind::Http, &target, "image", "secret", &[], existing);
    workload.objects.into_iter().find(|object| object["kind"] == kind).unwrap()
}

fn template(file: &str, flags: &str) -> Value {
    object(file, flags, "Deployment", &Existing::default())["spec"]["template"].clone()
}

fn variable(template: &Value, name: &str) -> Value {
    let env = template["spec"]["containers"][0]["env"].as_array().unwrap();
    env.iter().find(|variable| variable["name"] == name).unwrap()["value"].clone()
}

#[test]
fn flags_override_the_file_by_key() {
    let file = "env = { A = 'file', B = 'file' }\nvariables.c = 'file'\nresources = { memory = '64Mi', cpu = 0.5 }";
    let template = template(file, "--env B=flag --env SPIN_VARIABLE_C=flag --memory 1Gi");

    assert_eq!(["A", "B", "SPIN_VARIABLE_C"].map(|name| variable(&template, name)), ["file", "flag", "flag"]);
    assert_eq!(template["spec"]["containers"][0]["resources"], json!({"limits": {"memory": "1Gi", "cpu": "0.5"}}));
}

#[test]
fn env_file_does_not_expose_a_required_secret() {
    let template = template("env_file = 'vars.env'\nsecrets = ['TOKEN']", "");
    assert_eq!(variable(&template, "A"), "env-file");
    assert!(!template.to_string().contains("hunter2"), "{template}");
}

#[test]
fn conflicts_between_the_file_and_flags_are_rejected() {
    for (file, flags) in [
        ("hosts = ['shop.example']", "--node-port 30080"),
        ("hosts = ['shop.example']", "--port-forward"),
        ("host_network = true", "--host shop.example"),
        ("port = 80", "--job"),
        ("autoscaling.max = 3", "--replicas 2"),
        ("migrations = 'sql'\nsqlite_schema = 'schema.sql'", ""),
    ] {
        let error = plan(file, flags).err().expect(file);
        assert!(error.to_string().contains("cannot be used with"), "{file}: {error}");
    }
}

#[test]
fn scale_is_kept_unless_the_file_sets_it() {
    let replicas = |file, replicas| {
        let deployment =
            object(file, "", "Deployment", &Existing { has_secrets: false, replicas, is_unchecked: false });
        deployment["spec"].get("replicas").and_then(Value::as_u64)
    };

    assert_eq!(replicas("", Some(3)), Some(3));
    assert_eq!(replicas("replicas = 2", Some(3)), Some(2));
    assert_eq!(replicas("autoscaling.max = 5", None), None);
    assert_eq!(replicas("autoscaling = { min = 0, max = 5 }", Some(0)), Some(1));
}

#[test]
fn volume_belongs_to_one_environment_and_does_not_hold_sqlite() {
    let file = "volumes.data = { path = '/data', claim = 'live' }\nenvironments.staging = {}";
    let claim = object(file, "--environment staging", "PersistentVolumeClaim", &Existing::default());

    assert_eq!(claim["metadata"]["name"], "shop-staging-data");
    assert_eq!(plan(file, "").unwrap().options.annotation(pod_annotations::SQLITE.key), None);
}

#[test]
fn triggers_become_the_annotation() {
    let template = template("triggers = [{ type = 'mqtt', address = 'mqtt://broker', topic = 'a/#', qos = 1 }]", "");
    let annotation = template["metadata"]["annotations"][pod_annotations::TRIGGERS.key].as_str().unwrap();
    assert_eq!(spin_app::EventSource::parse_list("triggers", annotation).unwrap()[0].type_name(), "mqtt");
}

#[test]
fn every_setting_of_the_template_changes_the_revision() {
    let revision = |file| template(file, "")["metadata"]["labels"]["coracle.dev/revision"].clone();
    for file in ["health = '/'", "secrets = ['A']", "resources.cpu = 1", "migrations = 'sql'", "annotations.a = 1"] {
        assert_ne!(revision(file), revision(""), "{file}");
    }
}

#[test]
fn project_defaults_yield_to_flags_and_environments_and_fail_only_a_build() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(FILE_NAME);
    fs::write(&path, "name = 'shop'\nenvironments.built.build.output = 'shop.wasm'").unwrap();
    fs::write(dir.path().join("package.json"), r#"{"dependencies": {"next": "16"}}"#).unwrap();
    let project = |flags: &[&str]| {
        let run = parse(&[&[path.to_str().unwrap()], flags].concat());
        Origin::locate(&run).unwrap().plan(&run).ok().map(|plan| plan.project)
    };

    assert_eq!(project(&[]), None);
    assert!(matches!(project(&["--assets", "out"]), Some(Project::Site(_))));
    assert!(matches!(project(&["--environment", "built"]), Some(Project::Binary(_))));
    assert_eq!(ProjectFile::read(&path, None).unwrap().name.as_deref(), Some("shop"));
}
