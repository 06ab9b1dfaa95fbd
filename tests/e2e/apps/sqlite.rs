//! Where an app's SQLite databases are: replicated, deleted with the container, or on a libSQL server.

use std::{
    collections::BTreeSet,
    fs,
    io::{BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpListener},
    path::{Path, PathBuf},
    thread,
};

use serde_json::{Value, json};

use super::{cli, http_component, push, spin_project};
use crate::{
    cluster::{Cluster, guest},
    developer_loop::{deploy, expect_exit, get, run},
    http,
    ports::{free_node_port, free_port},
};

/// Adds a row, and responds with the number of rows before it.
const COUNT: &str = "/sqlite/count";
const LOCATION: &str = r".spec.template.metadata.annotations.coracle\.dev/sqlite";
/// Without the annotations that Coracle's kubelet sets.
pub const FOREIGN_NODE: &str = "{apiVersion: v1, kind: Node, metadata: {name: foreign}, spec: {unschedulable: true}}";

/// Writes a Spin application around `probe-spin`, and returns its directory and the path of its schema file.
fn project(parent: &Path) -> (PathBuf, String) {
    let keys = format!("source = '{}'\nsqlite_databases = ['default']", guest("probe-spin.wasm").display());
    let schema = parent.join("schema.sql");
    fs::write(&schema, "CREATE TABLE t (x UNIQUE)").expect("write the schema");
    (spin_project(parent, &http_component("probe", "/...", &keys)), schema.display().to_string())
}

/// Returns the names of the Pods that are not terminating.
fn pods(cluster: &Cluster, selector: &str) -> BTreeSet<String> {
    let list: Value = serde_json::from_str(&cluster.kubectl(&["get", "pods", "-l", selector, "-o", "json"])).unwrap();
    let metadata = list["items"].as_array().unwrap().iter().map(|pod| &pod["metadata"]);
    metadata.filter(|it| it["deletionTimestamp"].is_null()).map(|it| it["name"].as_str().unwrap().to_owned()).collect()
}

/// Calls [`COUNT`] on each Pod in turn.
fn count_on(cluster: &Cluster, pods: &BTreeSet<String>) -> Vec<String> {
    let count =
        |pod| cluster.kubectl(&["get", "--raw", &format!("/api/v1/namespaces/default/pods/{pod}:8080/proxy{COUNT}")]);
    pods.iter().map(count).collect()
}

/// Makes an app look like one from a release that did not set the annotation.
pub fn remove_pod_annotation(cluster: &Cluster, app: &str, key: &str) {
    let patch = json!({"spec": {"template": {"metadata": {"annotations": {key: null}}}}});
    cluster.kubectl(&["patch", "deployment", app, "--patch", &patch.to_string()]);
}

#[test]
fn replicas_share_a_database_that_survives_a_redeploy_and_deletion() {
    let cluster = Cluster::up();
    let dir = tempfile::tempdir().unwrap();
    let (project, schema) = project(dir.path());
    let deploy =
        |more: &[&str]| deploy(&cluster, &project, &[&["-p", "8080", "--sqlite-schema", &schema], more].concat());

    deploy(&["--replicas", "2"]);
    assert_eq!(cluster.field("deployment/app", LOCATION), "cluster");
    let first = pods(&cluster, "coracle.dev/app=app");
    assert_eq!(count_on(&cluster, &first), ["0", "1"]);

    deploy(&["--replicas", "2", "--env", "VERSION=2"]);
    let second = &pods(&cluster, "coracle.dev/app=app") - &first;
    assert_eq!(count_on(&cluster, &second), ["2", "3"]);

    assert_eq!(get(deploy(&["--name", "other"]), COUNT), "0");
    assert_eq!(get(deploy(&["--name", "partner", "--annotation", "coracle.dev/sqlite=cluster:app"]), COUNT), "4");
    assert_eq!(get(deploy(&["--name", "partner"]), COUNT), "5");

    expect_exit(0, &mut cli(&cluster, &["delete", "app"]));
    assert_eq!(get(deploy(&[]), COUNT), "6");
}

#[test]
fn schema_file_runs_before_traffic_and_neither_a_failure_nor_an_import_loses_data() {
    let cluster = Cluster::up();
    let dir = tempfile::tempdir().unwrap();
    let (project, schema) = project(dir.path());
    let node_port = free_node_port().to_string();
    let deploy = |code: i32, sql: &str, version: &str| {
        fs::write(&schema, sql).unwrap();
        let arguments = ["--detach", "--node-port", &node_port, "--env", version, "--sqlite-schema", &schema];
        expect_exit(code, &mut run(&cluster, &project, &arguments))
    };
    let sql = |arguments: &[&str]| expect_exit(0, cli(&cluster, &["sql"]).args(arguments));
    let reset = "DROP TABLE IF EXISTS t; CREATE TABLE t (x UNIQUE);";

    let (url, _) = deploy(0, reset, "VERSION=1");
    let address: SocketAddr = url.trim().trim_start_matches("http://").parse().unwrap();
    assert_eq!(sql(&["app", ".schema t"]).0.trim(), "CREATE TABLE t (x UNIQUE);");
    assert_eq!(get(address, COUNT), "0");

    let (_, stderr) = deploy(1, "DELETE FROM t;\nALTER TABLE t ADD COLUMN x;", "VERSION=2");
    assert!(stderr.contains("default.sql: line 2: duplicate column name: x"), "{stderr}");
    assert_eq!(get(address, COUNT), "1");

    let file = dir.path().join("other.db");
    let rows = "CREATE TABLE t (x UNIQUE); INSERT INTO t VALUES ('a'), ('b'), ('c')";
    rusqlite::Connection::open(&file).unwrap().execute_batch(rows).unwrap();
    sql(&["import", "app", file.to_str().unwrap(), "--yes"]);
    deploy(0, reset, "VERSION=3");
    assert_eq!(get(address, COUNT), "3");

    let (_, stderr) = sql(&["delete", "app", "--yes"]);
    assert!(stderr.contains("schema file runs again"), "{stderr}");
    sql(&["app", rows]);
    let (_, stderr) = deploy(1, reset, "VERSION=4");
    assert!(stderr.contains("line 1 would delete the rows of table \"t\""), "{stderr}");
    assert_eq!(get(address, COUNT), "3");
}

#[test]
fn database_without_an_annotation_survives_a_restart_and_a_temporary_one_starts_with_its_schema() {
    let cluster = Cluster::up();
    let dir = tempfile::tempdir().unwrap();
    let (project, schema) = project(dir.path());
    let count = |app: &str| count_on(&cluster, &pods(&cluster, &format!("coracle.dev/app={app}")));
    let wait = |app: &str| cluster.kubectl(&["rollout", "status", &format!("deployment/{app}")]);

    let arguments = ["-p", "8080", "--sqlite-schema", &schema];
    deploy(&cluster, &project, &arguments);
    remove_pod_annotation(&cluster, "app", "coracle.dev/sqlite");
    deploy(
        &cluster,
        &project,
        &[&arguments[..], &["--name=cache", "--annotation=coracle.dev/sqlite=temporary"]].concat(),
    );

    for (app, rows) in [("app", "1"), ("cache", "0")] {
        wait(app);
        assert_eq!(count(app), ["0"], "{app}");
        cluster.kubectl(&["rollout", "restart", &format!("deployment/{app}")]);
        wait(app);
        assert_eq!(count(app), [rows], "{app}");

        let (status, _) = expect_exit(0, &mut cli(&cluster, &["status", app]));
        assert_eq!(status.contains("SQLite in the replicated databases"), app == "app", "{status}");
    }

    let (_, stderr) = expect_exit(1, &mut cli(&cluster, &["sql", "cache", "CREATE TABLE unread (x)"]));
    assert!(stderr.contains("is in its container") && stderr.contains("cluster:cache"), "{stderr}");
}

#[test]
fn adding_or_removing_a_volume_moves_the_databases_only_with_consent() {
    let cluster = Cluster::up();
    let command = |more: &[&str]| run(&cluster, &guest("probe.wasm"), &[more, &["--", "exit", "0"]].concat());

    expect_exit(0, &mut command(&[]));
    assert_eq!(cluster.field("job/probe", LOCATION), "cluster");

    let (_, stderr) = expect_exit(1, &mut command(&["--volume", "data:/data"]));
    assert!(stderr.contains("add --annotation coracle.dev/sqlite=cluster"), "{stderr}");
    expect_exit(0, &mut command(&["--volume", "data:/data", "--yes"]));
    assert_eq!(cluster.field("job/probe", LOCATION), "/data");

    let (_, stderr) = expect_exit(0, &mut command(&["--yes"]));
    assert!(stderr.contains("leaves the SQLite data in the volume data"), "{stderr}");
    assert_eq!(cluster.field("job/probe", LOCATION), "cluster");
}

#[test]
fn job_opens_the_database_of_the_cron_job_that_owns_it() {
    let cluster = Cluster::up();
    let dir = tempfile::tempdir().unwrap();
    let image = push(&cluster, &project(dir.path()).0);
    expect_exit(0, &mut cli(&cluster, &["sql", "report", "CREATE TABLE t (x); INSERT INTO t VALUES (-1)"]));
    expect_exit(0, &mut cli(&cluster, &["sql", "report-29000000", "CREATE TABLE t (x)"]));

    let container = json!({"name": "app", "image": image, "ports": [{"containerPort": 8080}]});
    let pod = json!({"restartPolicy": "Never", "containers": [container]});
    let job = json!({"template": {"spec": pod}});
    let cron_job = json!({"schedule": "0 0 1 1 *", "suspend": true, "jobTemplate": {"spec": job}});
    for (kind, name, spec) in [("CronJob", "report", cron_job), ("Job", "report-29000000", job)] {
        cluster.apply(
            &json!({"apiVersion": "batch/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}).to_string(),
        );
    }
    cluster.kubectl(&["create", "job", "by-hand", "--from=cronjob/report"]);

    for (job, app, rows) in [("by-hand", "report", "1"), ("report-29000000", "report-29000000", "0")] {
        cluster.wait_for("jsonpath={.status.ready}=1", &format!("job/{job}"));
        assert_eq!(count_on(&cluster, &pods(&cluster, &format!("job-name={job}"))), [rows], "{job}");
        let (status, _) = expect_exit(0, &mut cli(&cluster, &["status", job]));
        assert!(status.contains(&format!("the replicated databases {app}/*")), "{status}");
    }
}

#[test]
fn new_spin_apps_get_replicated_databases() {
    let cluster = Cluster::up();
    let dir = tempfile::tempdir().unwrap();
    let image = push(&cluster, &project(dir.path()).0);
    cluster.wait_for("create", "crd/spinapps.core.spinkube.dev");
    cluster.wait_until_established("crd/spinapps.core.spinkube.dev");
    let apply = |name: &str, replicas: u32, annotations: Value| {
        let spec = json!({"image": image, "executor": "containerd-shim-spin", "replicas": replicas, "podAnnotations": annotations});
        let app = json!({"apiVersion": "core.spinkube.dev/v1alpha1", "kind": "SpinApp", "metadata": {"name": name}, "spec": spec});
        cluster.apply(&app.to_string());
        cluster.wait_for(&format!("jsonpath={{.status.readyReplicas}}={replicas}"), &format!("spinapp/{name}"));
        cluster.field(&format!("deployment/{name}"), LOCATION)
    };

    assert_eq!(apply("new", 1, json!({})), "cluster");
    assert_eq!(apply("named", 1, json!({"coracle.dev/sqlite": "cluster:new"})), "cluster:new");

    cluster.apply(FOREIGN_NODE);
    cluster.wait_for_events(&["foreign RegisteredNode"]);
    assert_eq!(apply("later", 1, json!({})), "cluster");
    assert_eq!(apply("new", 2, json!({})), "cluster");
}

#[test]
fn libsql_server_gets_the_token_and_its_errors_reach_the_guest() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let server = listener.local_addr().unwrap();
    let request = thread::spawn(move || reject_one_request(&listener));

    let cluster = Cluster::up();
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("runtime-config.toml");
    fs::write(
        &config,
        format!("[sqlite_database.default]\ntype = 'libsql'\nurl = 'http://{server}'\ntoken = 'hunter2'"),
    )
    .unwrap();
    let port = free_port();
    let arguments = ["--detach", "--host-network", "--port", &port.to_string(), "--runtime-config"];
    let (url, _) = expect_exit(0, run(&cluster, &project(dir.path()).0, &arguments).arg(&config));
    let address: SocketAddr = url.trim().trim_start_matches("http://").parse().unwrap();

    let error = http::get(address, COUNT).unwrap().body;
    assert!(error.contains("rejected the token (401 Unauthorized: expired)"), "{error}");
    let request = request.join().unwrap();
    assert!(request.starts_with("POST /v3/pipeline HTTP/1.1\r\n"), "{request}");
    assert!(request.contains("authorization: Bearer hunter2\r\n") && request.contains(r#""sql":"BEGIN""#), "{request}");

    let error = http::get(address, COUNT).unwrap().body;
    assert!(error.contains(&format!("failed to query the libSQL server {server}: ")), "{error}");
    assert!(error.to_lowercase().contains("refused"), "{error}");
    assert!(!cluster.kubectl(&["logs", "deployment/app"]).contains("hunter2"));
}

/// Responds with 401 to the first request, and returns it.
fn reject_one_request(listener: &TcpListener) -> String {
    let mut stream = BufReader::new(listener.accept().unwrap().0);
    let mut request = String::new();
    while !request.ends_with("\r\n\r\n") {
        assert_ne!(stream.read_line(&mut request).unwrap(), 0, "{request}");
    }
    let length = request.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok()).expect(&request);
    stream.by_ref().take(length).read_to_string(&mut request).unwrap();

    let response = "HTTP/1.1 401 Unauthorized\r\nconnection: close\r\ncontent-length: 7\r\n\r\nexpired";
    stream.get_mut().write_all(response.as_bytes()).unwrap();
    request
}
