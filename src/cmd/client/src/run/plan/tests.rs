//! Tests of the objects that result from a project file and flags.

use std::fs;

use serde_json::{Value, json};

use super::*;
use crate::{
    project_file::settings::Binding,
    run::{Existing, Target, manifests::Kind, parse},
};

fn plan(file: &str, flags: &str) -> Result<Plan, CliError> {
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
fn environment_has_its_own_key_value_store() {
    let template = template("environments.staging = {}", "--environment staging");
    assert_eq!(template["metadata"]["annotations"][KEY_VALUE.key], "cluster:shop-staging");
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
fn adapted_app_reuses_instances_and_has_a_probe_unless_its_file_differs() {
    let settings = |file| {
        let Plan { name, mut options, .. } = plan(file, "").unwrap();
        options.add_adapter_defaults(Adapter::Python);
        let target = Target { namespace: "default".to_owned(), name };
        let objects = options.workload(Kind::Http, &target, "image", "secret", &[], &Existing::default()).objects;
        let template = &objects.last().unwrap()["spec"]["template"];
        json!([
            template["metadata"]["annotations"]["coracle.dev/requests-per-instance"],
            template["spec"]["enableServiceLinks"],
            template["spec"]["containers"][0]["startupProbe"]["httpGet"]["path"],
        ])
    };

    assert_eq!(settings(""), json!(["10000", false, "/.well-known/coracle/health"]));
    assert_eq!(settings("requests_per_instance = 1\nservice_links = true\nhealth = '/'"), json!(["1", true, "/"]));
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

#[test]
fn health_of_a_job_is_an_error_only_as_a_flag() {
    assert!(plan("health = '/'", "").unwrap().options.check_health(Kind::Job).is_ok());
    assert!(plan("", "--health /").unwrap().options.check_health(Kind::Job).is_err());
}

#[test]
fn keys_that_the_target_cannot_honour_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("package.json"), "{}").unwrap();
    let run = parse(&[dir.path().to_str().unwrap()]);

    for (target, key, expected) in [
        ("wasm", "start_command = 'node .'", "`start_command` needs a build with"),
        ("wasm", "volumes.data = { path = '/data', files = ['a.db'] }", "`files` of a volume needs"),
        ("linux", "migrations = 'sql'", "cannot have `migrations`"),
        ("linux", "assets.directory = 'public'", "cannot have `assets`"),
        ("linux", "build.entry = 'missing.js'", "`build.entry` names no file"),
        ("linux", "build.dockerfile = 'Missing'", "`build.dockerfile` names no file"),
        ("linux", "volumes.data.path = '/app/'", "would hide the project's files"),
    ] {
        fs::write(dir.path().join(FILE_NAME), format!("name = 'shop'\ntarget = '{target}'\n{key}")).unwrap();
        let error = Origin::locate(&run).unwrap().plan(&run).err().unwrap().to_string();
        assert!(error.contains(expected), "{key}: {error}");
    }
}

/// Plans a project with these files and without flags.
fn plan_project(files: &[(&str, &str)]) -> (tempfile::TempDir, Plan) {
    let dir = tempfile::tempdir().unwrap();
    for (file, content) in files {
        let path = dir.path().join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    let run = parse(&[dir.path().to_str().unwrap(), "--name", "shop"]);
    let plan = Origin::locate(&run).unwrap().plan(&run).unwrap();
    (dir, plan)
}

/// Returns the build command and the entry module.
fn javascript_build(plan: &Plan) -> (Option<&str>, Option<&str>) {
    let command = if let Project::Command { line, .. } = &plan.project { Some(line.as_str()) } else { None };
    match plan.project.innermost() {
        Project::Adapted { adapter: Adapter::JavaScript, entry, .. } => (command, entry.as_deref()),
        other => panic!("{other:?}"),
    }
}

const VITE_PACKAGE: (&str, &str) =
    ("package.json", r#"{"scripts": {"build": "vite build"}, "devDependencies": {"@cloudflare/vite-plugin": "1"}}"#);
const REDIRECT: (&str, &str) = (".wrangler/deploy/config.json", r#"{"configPath": "../../out/server/wrangler.json"}"#);
const GENERATED: (&str, &str) = (
    "out/server/wrangler.json",
    r#"{"main": "index.js", "assets": {"directory": "../client", "run_worker_first": ["/admin/*"]},
        "vars": {"DROPPED": "a", "ADDED": "b"}, "kv_namespaces": [{"binding": "SESSION"}, {"binding": "CACHE"}]}"#,
);

#[test]
fn generated_configuration_replaces_the_input_of_the_build() {
    let source = r#"{"main": "./app.ts", "vars": {"DROPPED": "a"}, "kv_namespaces": [{"binding": "CACHE"}]}"#;
    let file = "build = { command = 'make', entry = 'app.ts' }\nassets.directory = 'out'\nbindings.CACHE.key_value = 'default'";
    let (_dir, plan) = plan_project(&[VITE_PACKAGE, ("wrangler.json", source), (FILE_NAME, file), REDIRECT, GENERATED]);

    assert_eq!(javascript_build(&plan), (Some("make"), Some("out/server/index.js")));
    assert!(plan.options.assets.unwrap().ends_with("out/client"));
    assert_eq!(plan.options.handler_first.unwrap(), ["/admin/*"]);
    assert_eq!(plan.options.base_env, [("ADDED".to_owned(), "b".to_owned())]);
    let stores = [("CACHE", "default"), ("SESSION", "session")];
    assert_eq!(
        plan.options.bindings,
        stores.map(|(name, store)| (name.into(), Binding::KeyValue(store.into()))).into()
    );
}

#[test]
fn generated_configuration_needs_no_wrangler_file() {
    assert_eq!(javascript_build(&plan_project(&[VITE_PACKAGE]).1), (Some("npm run build"), None));
    assert_eq!(javascript_build(&plan_project(&[VITE_PACKAGE, REDIRECT]).1), (Some("npm run build"), None));

    let (_dir, plan) = plan_project(&[VITE_PACKAGE, REDIRECT, GENERATED]);
    assert_eq!(javascript_build(&plan), (Some("npm run build"), Some("out/server/index.js")));
    assert_eq!(plan.options.bindings["SESSION"], Binding::KeyValue("default".to_owned()));
}

#[test]
fn own_entry_module_wins_over_a_generated_one() {
    let source = ("wrangler.json", r#"{"main": "app.ts"}"#);
    let file = (FILE_NAME, "build = { command = 'make', entry = 'wrapper.ts' }");
    let (_dir, plan) = plan_project(&[VITE_PACKAGE, source, file, REDIRECT, GENERATED]);

    assert_eq!(javascript_build(&plan), (Some("make"), Some("wrapper.ts")));
}

#[test]
fn build_script_runs_unless_the_worker_needs_none() {
    for (main, script, runs) in [
        (".svelte-kit/_worker.js", "wrangler types --check && vite build", true),
        ("dist/index.js", "esbuild src/index.ts --outdir=dist", true),
        ("@astrojs/cloudflare/entrypoints/server", "astro build", true),
        ("src/index.ts", "tsc", false),
        ("dist/index.js", "wrangler deploy --dry-run", false),
    ] {
        let package = json!({"scripts": {"build": script}}).to_string();
        let source = json!({"main": main}).to_string();
        let files =
            [("package.json", &*package), ("wrangler.json", &source), ("src/index.ts", ""), ("dist/index.js", "")];

        let (_dir, plan) = plan_project(&files);
        assert_eq!(javascript_build(&plan), (runs.then_some("npm run build"), Some(main)), "{script}");
    }
}
