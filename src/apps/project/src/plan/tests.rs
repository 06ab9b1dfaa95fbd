//! Tests of the plans that result from a project's files.

use std::fs;

use rollout::workload::Kind;
use serde_json::json;

use super::*;
use crate::{Existing, Reporter, Target, file::settings::Binding};

/// Plans a Wasm binary with these keys.
fn plan(keys: &str) -> Plan {
    plan_project(&[(FILE_NAME, &format!("build.output = 'shop.wasm'\n{keys}"))]).1
}

#[test]
fn adapted_app_reuses_instances_and_has_a_probe_unless_its_file_differs() {
    let settings = |file| {
        let Plan { name, mut options, .. } = plan(file);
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
fn health_of_a_job_is_an_error_only_as_a_flag() {
    let reporter = Reporter::new(drop);
    let mut flags = WorkloadOptions { health: Some("/".to_owned()), ..WorkloadOptions::default() };

    assert!(plan("health = '/'").options.check_health(Kind::Job, &reporter).is_ok());
    assert!(flags.check_health(Kind::Job, &reporter).is_err());
}

#[test]
fn keys_that_the_target_cannot_honour_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("package.json"), "{}").unwrap();
    let given = Overrides { path: Some(dir.path().to_owned()), ..Overrides::default() };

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
        let error = Origin::locate(&given).unwrap().plan(&given).err().unwrap().to_string();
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

    let given = Overrides { path: Some(dir.path().to_owned()), name: Some("shop".to_owned()), ..Overrides::default() };
    let plan = Origin::locate(&given).unwrap().plan(&given).unwrap();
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
