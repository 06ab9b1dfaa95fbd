//! The subcommands that inspect an app, and the app's name from the current directory.

use std::{fs, path::Path, process::Command};

use serde_json::{Value, json};

use super::{cli, deploy, expect_exit, get};
use crate::{
    cluster::{Cluster, guest},
    http,
};

fn in_dir(cluster: &Cluster, dir: &Path, arguments: &[&str]) -> Command {
    let mut command = cli(cluster, arguments);
    command.current_dir(dir);
    command
}

fn json_of(mut command: Command) -> Value {
    serde_json::from_str(&expect_exit(0, command.args(["-o", "json"])).0).expect("parse JSON")
}

fn wait_for_status(cluster: &Cluster, matches: impl Fn(&str) -> bool) -> String {
    cluster.poll(|| {
        let (status, _) = expect_exit(0, &mut cli(cluster, &["status", "app"]));
        if matches(&status) { Ok(status) } else { Err(status) }
    })
}

#[test]
fn status_shows_the_failed_requests_of_the_current_version() {
    let cluster = Cluster::up();
    let address = deploy(&cluster, &guest("probe-http.wasm"), &["--name=app"]);
    for (path, code) in [("/trap", 500), ("/trap", 500), ("/status/502", 502), ("/status/404", 404)] {
        assert_eq!(http::get(address, path).expect("get response").code, code);
    }

    let status =
        wait_for_status(&cluster, |status| status.contains("traps: 2, 5xx responses: 1; last error: wasm trap"));
    assert_eq!(status.matches("RequestsFailed").count(), 1, "{status}");

    // The Events are enough for a user who can only read one namespace.
    cluster.kubectl(&["create", "rolebinding", "viewer", "--clusterrole=view", "--serviceaccount=default:default"]);
    let config = cluster.kubectl(&["config", "view", "--raw", "-o", "json"]);
    let mut config: Value = serde_json::from_str(&config).expect("parse kubeconfig");
    config["users"][0]["user"] = json!({"token": cluster.kubectl(&["create", "token", "default"]).trim()});
    let kubeconfig = tempfile::NamedTempFile::new().expect("create file");
    fs::write(&kubeconfig, config.to_string()).expect("write kubeconfig");
    cluster.poll(|| {
        let output = cli(&cluster, &["status", "app"]).env("KUBECONFIG", kubeconfig.path()).output().expect("run");
        if String::from_utf8_lossy(&output.stdout).contains("traps: 2") { Ok(()) } else { Err(format!("{output:?}")) }
    });

    expect_exit(0, &mut cli(&cluster, &["restart", "app"]));
    wait_for_status(&cluster, |status| !status.contains("RequestsFailed"));
}

#[test]
fn status_reports_a_failing_revision_while_the_previous_one_serves() {
    let cluster = Cluster::up();
    deploy(&cluster, &guest("probe-http.wasm"), &["--name=app"]);
    let change = json!([
        {"op": "add", "path": "/spec/template/spec/containers/0/image", "value": "coracle.local/absent:v1"},
        {"op": "add", "path": "/spec/template/spec/containers/0/imagePullPolicy", "value": "Never"},
    ]);
    cluster.kubectl(&["patch", "deployment", "app", "--type=json", "-p", &change.to_string()]);

    wait_for_status(&cluster, |status| status.contains("Revision 2 is failing, and revision 1 still serves"));
    let status = json_of(cli(&cluster, &["status", "app"]));
    let fields = ["revision", "revisionFailing", "earlierServingRevision", "readyReplicas"].map(|name| &status[name]);
    assert_eq!(json!(fields), json!([2, true, 1, 1]));
}

#[test]
fn logs_since_leaves_out_earlier_lines() {
    let cluster = Cluster::up();
    let address = deploy(&cluster, &guest("probe-http.wasm"), &["--name=app"]);
    get(address, "/log/marker");
    let logs = |since: &str| expect_exit(0, &mut cli(&cluster, &["logs", "app", "--since", since])).0;

    cluster.poll(|| if logs("1h").contains("marker") { Ok(()) } else { Err("no marker".to_owned()) });
    assert!(logs("2000-01-01T00:00:00Z").contains("marker"));
    assert_eq!(logs("2200-01-01T00:00:00Z"), "");
}

#[test]
fn project_file_selects_the_app_and_its_namespace() {
    let cluster = Cluster::up();
    cluster.kubectl(&["create", "namespace", "team"]);
    let options = ["--name=shop", "--namespace=team", "--annotation=coracle.dev/key-value=cluster:shop"];
    deploy(&cluster, &guest("probe-http.wasm"), &options);
    let project = tempfile::tempdir().expect("create directory");
    let file = project.path().join("coracle.toml");
    fs::write(&file, "name = \"shop\"\nnamespace = \"team\"\n").expect("write project file");
    let dir = project.path().join("docs");
    fs::create_dir(&dir).expect("create directory");
    let command = |arguments: &[&str]| in_dir(&cluster, &dir, arguments);
    let fail = |arguments: &[&str]| expect_exit(1, &mut command(arguments)).1;

    for arguments in [["status"].as_slice(), &["status", "shop"]] {
        let status = json_of(command(arguments));
        assert_eq!([&status["name"], &status["namespace"]], ["shop", "team"]);
    }
    assert!(fail(&["status", "other"]).contains("in namespace default"));
    assert_eq!(json_of(command(&["list"]))["apps"][0]["namespace"], "team");
    assert_eq!(json_of(command(&["list", "-n", "default"])), json!({"apps": []}));
    assert_eq!(json_of(command(&["list", "-A"]))["apps"][0]["name"], "shop");

    expect_exit(0, &mut command(&["scale", "2"]));
    assert_eq!(json_of(command(&["status"]))["replicas"], 2);

    expect_exit(0, &mut command(&["sql", "CREATE TABLE t (a)"]));
    assert_eq!(json_of(cli(&cluster, &["sql", "list", "-n", "team"]))["databases"][0]["app"], "shop");
    expect_exit(0, &mut command(&["kv", "set", "key", "value"]));
    let keys = json_of(cli(&cluster, &["kv", "list", "-n", "team", "--store=shop/default"]));
    assert_eq!(keys, json!({"keys": ["key"]}));

    assert!(fail(&["delete"]).contains("pass --yes"));
    assert!(expect_exit(0, &mut command(&["delete", "--yes"])).0.contains("deleted shop"));

    fs::write(&file, "name = \"shop\"\nnamespce = \"team\"\n").expect("write project file");
    assert!(fail(&["delete", "shop"]).contains("coracle.toml"), "an invalid file must not select another namespace");
}

#[test]
fn status_and_logs_work_for_daemon_sets_and_stateful_sets() {
    let cluster = Cluster::up();
    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");

    for (kind, name) in [("DaemonSet", "agent"), ("StatefulSet", "queue")] {
        let container = json!({"name": name, "image": "coracle.local/probe-http:v1"});
        let template = json!({"metadata": {"labels": {"app": name}}, "spec": {"containers": [container]}});
        let spec = json!({"selector": {"matchLabels": {"app": name}}, "template": template});
        cluster.apply(&json!({"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}));
        cluster.kubectl(&["rollout", "status", &format!("{kind}/{name}")]);

        let status = json_of(cli(&cluster, &["status", name]));
        assert_eq!([&status["kind"], &status["status"]], [kind, "1/1 ready"]);
        let pod = status["pods"][0]["name"].as_str().expect("a Pod");
        let ip = cluster.field(&format!("pod/{pod}"), ".status.podIP");
        get(format!("{ip}:8080").parse().expect("an address"), "/log/marker");
        cluster.poll(|| {
            let (logs, _) = expect_exit(0, &mut cli(&cluster, &["logs", name]));
            if logs.contains("marker") { Ok(()) } else { Err(logs) }
        });

        let (_, stderr) = expect_exit(1, &mut cli(&cluster, &["restart", name]));
        assert!(stderr.contains(&format!("{name} is a {kind}")), "{stderr}");
    }
}

#[test]
fn deletion_of_an_app_without_data_names_only_its_image() {
    let cluster = Cluster::up();
    deploy(&cluster, &guest("probe-http.wasm"), &["--name=app"]);

    let (_, stderr) = expect_exit(0, &mut cli(&cluster, &["delete", "app"]));
    let [_, command] = Vec::from_iter(stderr.lines())[..] else { panic!("expected two lines: {stderr}") };
    expect_exit(0, &mut cli(&cluster, &Vec::from_iter(command.split_whitespace().skip(1))));
    assert_eq!(json_of(cli(&cluster, &["image", "list", "--cluster"])), json!([]));
}
