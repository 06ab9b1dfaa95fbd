//! The oldest and the newest supported FastAPI and Django, as Wasm.

use std::{fs, net::SocketAddr};

use serde_json::{Value, json};
use tempfile::TempDir;

use super::{
    cli, expect_exit, get,
    notes_api::{curl, wait_until},
    projects::{build_and_deploy, build_caches, copy},
};
use crate::{
    cluster::{Cluster, coracle, root},
    http,
};

#[test]
fn oldest_fastapi_runs_with_rust_extensions() {
    fastapi_runs("fastapi==0.119.0");
}

#[test]
fn newest_fastapi_runs_with_rust_extensions() {
    fastapi_runs("fastapi==0.170.10");
}

#[test]
fn oldest_django_works_with_its_defaults() {
    django_works("django==5.2.20");
}

#[test]
fn newest_django_works_with_its_defaults() {
    django_works("django==6.1.4");
}

fn fastapi_runs(requirement: &str) {
    let project = initialized("fastapi", requirement);
    let cluster = Cluster::up();
    let address = build_and_deploy(&cluster, project.path());

    let ada = json!({"name": "ada", "password": "correct-horse"});
    assert_eq!(post(address, "/users", &ada), (201, json!({"name": "ada"})));
    let (code, body) = post(address, "/users", &json!({"name": "bob", "password": "short"}));
    assert_eq!((code, &body["detail"][0]["type"]), (422, &json!("string_too_short")), "{body}");
    assert!(get(address, "/openapi.json").contains(r#""minLength":8"#));

    expect_exit(0, &mut cli(&cluster, &["restart", "app"]));
    assert_eq!(post(address, "/login", &ada), (200, json!({"name": "ada"})));
    assert_eq!(post(address, "/login", &json!({"name": "ada", "password": "wrong-horse"})).0, 401);
}

fn django_works(requirement: &str) {
    let project = initialized("django-defaults", requirement);
    let cluster = Cluster::up();
    let address = build_and_deploy(&cluster, project.path());

    assert!(get(address, "/admin/login/").contains("/static/admin/css/base.css"));
    assert!(get(address, "/static/admin/css/base.css").contains("--primary"));
    assert_eq!(get(address, "/epoch"), "1970-01-01 05:30:00 +0530 IST");

    let status = |host| http::get_from_host(address, host, "/epoch").expect("get response").code;
    assert_eq!(["app.default.svc", "evil.example"].map(status), [200, 400]);
    let failure = http::get(address, "/fail").expect("get response");
    assert!(failure.code == 500 && !failure.body.contains("ZeroDivisionError"), "{failure:?}");
    wait_until(|| expect_exit(0, &mut cli(&cluster, &["logs", "app"])).0, |log| log.contains("ZeroDivisionError"));

    let script = "from mysite import queries; queries.print_differences()";
    let command = ["task", "app", "--", "python", "manage.py", "shell", "--no-imports", "-c", script];
    let (stdout, _) = expect_exit(0, &mut cli(&cluster, &command));
    let comparison: Value = serde_json::from_str(&stdout).unwrap_or_else(|error| panic!("{error}: {stdout}"));
    assert_eq!(comparison["differences"], json!({}));
    assert!(comparison["queries"].as_u64() > Some(100), "{comparison}");
}

/// Returns a copy of a fixture with one more requirement, for which `coracle init` has chosen Wasm.
fn initialized(fixture: &str, requirement: &str) -> TempDir {
    let project = tempfile::tempdir().expect("create directory");
    copy(&root().join("tests/e2e/developer_loop/fixtures").join(fixture), project.path());
    let requirements = project.path().join("requirements.txt");
    let listed = fs::read_to_string(&requirements).unwrap_or_default();
    fs::write(requirements, format!("{listed}{requirement}\n")).expect("write requirements");

    expect_exit(0, coracle().arg("init").current_dir(&project).envs(build_caches()));
    let settings = fs::read_to_string(project.path().join("coracle.toml")).expect("read project file");
    assert!(!settings.lines().any(|line| line == r#"target = "linux""#), "{settings}");
    project
}

fn post(address: SocketAddr, path: &str, body: &Value) -> (u16, Value) {
    let mut command = curl(address, path);
    command.args(["--header", "Content-Type: application/json", "--data-raw", &body.to_string()]);
    let (output, _) = expect_exit(0, command.args(["--write-out", "\n%{http_code}"]));

    let (body, code) = output.rsplit_once('\n').expect("a status line");
    (code.parse().expect("a status code"), serde_json::from_str(body).expect("a JSON body"))
}
