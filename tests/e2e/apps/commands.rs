//! Operating an app with the `coracle` binary alone.

use std::{
    io::Write,
    net::{SocketAddr, TcpListener},
    path::Path,
    process::{Command, Stdio},
};

use serde_json::Value;
use test_support::RecordingServer;

use super::{cli, http_component, spin_project};
use crate::{
    cluster::{Cluster, coracle, coracle_after_script, guest},
    developer_loop::{Process, deploy, expect_exit, get, run, serve},
    http,
    ports::{free_node_port, free_port},
};

/// libfaketime leaves files in `/dev/shm`, so root makes that private.
const IN_TWO_HOURS: &str = "mount -t tmpfs none /dev/shm
    export FAKETIME=+2h FAKETIME_DONT_FAKE_MONOTONIC=1 NO_FAKE_STAT=1
    LD_PRELOAD=$(ls /usr/lib/*/faketime/libfaketimeMT.so.1); export LD_PRELOAD";

#[test]
fn app_is_listed_scaled_rolled_back_and_deleted() {
    let mut cluster = Cluster::up();
    let succeed = |arguments: &[&str]| expect_exit(0, &mut cli(&cluster, arguments)).0;
    let fail = |arguments: &[&str]| expect_exit(1, &mut cli(&cluster, arguments)).1;
    cluster.import("probe-http.wasm", "shop:v1");
    deploy(&cluster, Path::new("shop:v1"), &["--env", "VERSION=1"]);
    assert_eq!(fail(&["rollback", "shop"]), "error: shop has no earlier revision\n");
    let address = deploy(&cluster, Path::new("shop:v1"), &["--env", "VERSION=2", "--secret", "KEY=abc"]);
    assert_eq!(get(address, "/env/KEY"), "abc");

    assert_eq!(succeed(&["scale", "shop", "2"]), format!("shop: 2/2 ready\nhttp://{address}\n"));
    assert_eq!(
        succeed(&["list"]),
        format!("NAME   NAMESPACE   STATUS      URL\nshop   default     2/2 ready   http://{address}\n")
    );
    assert_eq!(succeed(&["status", "shop"]).matches(" Running ").count(), 2);
    succeed(&["rollback", "shop"]);
    cluster.poll(|| {
        http::get(address, "/env/VERSION").ok().filter(|response| response.body == "1").ok_or_else(String::new)
    });

    succeed(&["delete", "shop"]);
    assert_eq!(cluster.kubectl(&["get", "deployments,services,secrets", "-l", "coracle.dev/app", "-o", "name"]), "");
    assert!(fail(&["status", "shop"]).starts_with("error: no app \"shop\" in namespace default"));
    cluster.kubectl(&["create", "deployment", "other", "--image=shop:v1"]);
    assert!(fail(&["delete", "other"]).contains("was not created by `coracle run`"));

    cluster.stop();
    let (_, stderr) = expect_exit(1, &mut cli(&cluster, &["list"]));
    assert!(stderr.starts_with("error: failed to reach any server") && stderr.lines().count() == 1, "{stderr}");
}

/// Runs `command` on a pseudo-terminal on which `input` is typed. Returns the exit code and the output.
fn at_terminal(command: &Command, input: &str) -> (Option<i32>, String) {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    let line: Vec<_> = words.map(|word| format!("'{}'", word.display())).collect();
    let mut script = Command::new("script");
    script.args(["-qefc", &line.join(" "), "/dev/null"]);
    script.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));

    let mut child = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("run script");
    let mut stdin = child.stdin.take().expect("stdin is piped");
    stdin.write_all(input.as_bytes()).expect("type the input");
    let output = child.wait_with_output().expect("wait for script");
    (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned())
}

#[test]
fn removals_are_named_and_need_confirmation_at_a_terminal() {
    let cluster = Cluster::up();
    let command = |arguments: &[&str]| serve(&cluster, &guest("probe-http.wasm"), arguments);
    let env = || cluster.field("deployment/probe-http", ".spec.template.spec.containers[0].env[*].name");
    expect_exit(0, &mut command(&["-d", "--secret", "TOKEN=hunter2", "-e", "A=1", "-e", "B=1"]));
    cluster.kubectl(&["set", "env", "deployment/probe-http", "FOREIGN=1"]);
    cluster.kubectl(&["scale", "deployment/probe-http", "--replicas=2"]);

    let (code, output) = at_terminal(&command(&["-d", "-e", "A=1", "-e", "B=1"]), "n\n");
    assert_eq!(code, Some(1), "{output}");
    assert!(output.contains("removes the secret TOKEN") && output.contains("replicas from 2 to 1"), "{output}");
    assert!(!output.contains("hunter2") && output.contains("removes the environment variable FOREIGN"), "{output}");
    assert_eq!(at_terminal(&command(&["--watch", "--rm"]), "\n").0, Some(1));
    assert!(env().contains("TOKEN"));

    assert_eq!(at_terminal(&command(&["-d", "-e", "A=1", "-e", "B=1"]), "y\n").0, Some(0));
    assert_eq!(at_terminal(&command(&["-d", "-e", "A=1", "--yes"]), "n\n").0, Some(0));
    let (_, stderr) = expect_exit(0, &mut command(&["-d"]));
    assert!(stderr.contains("warning: this run removes the environment variable A"), "{stderr}");
    assert_eq!(env(), "POD_NAME");

    let (_, stderr) = expect_exit(0, &mut command(&["-d"]));
    assert!(!stderr.contains("this run"), "{stderr}");
}

#[test]
fn rollback_restores_the_previous_secrets() {
    let cluster = Cluster::up();
    let deploy = |arguments: &[&str]| deploy(&cluster, &guest("probe-http.wasm"), arguments);
    let secrets = || cluster.kubectl(&["get", "secrets", "-l", "coracle.dev/app", "-o", "name"]).lines().count();
    deploy(&["--secret", "KEY=good"]);
    deploy(&["--secret", "KEY=good", "--env", "VERSION=2"]);
    assert_eq!(secrets(), 1);
    let address = deploy(&["--secret", "KEY=bad"]);
    assert_eq!(get(address, "/env/KEY"), "bad");

    expect_exit(0, &mut cli(&cluster, &["rollback", "probe-http"]));
    cluster.poll(|| {
        http::get(address, "/env/KEY").ok().filter(|response| response.body == "good").ok_or_else(String::new)
    });

    // Without its ReplicaSet, the bad revision cannot return.
    let idle = r#"jsonpath={.items[?(@.spec.replicas==0)].metadata.name}"#;
    for name in cluster.kubectl(&["get", "replicasets", "-o", idle]).split_whitespace() {
        cluster.kubectl(&["delete", "replicaset", name]);
    }
    deploy(&["--secret", "KEY=good"]);
    assert_eq!(secrets(), 2, "a recent Secret may belong to a simultaneous deployment");

    let mut later = coracle_after_script(IN_TWO_HOURS);
    later.arg("deploy").arg(guest("probe-http.wasm")).args(["--secret", "KEY=good"]);
    expect_exit(0, later.env("KUBECONFIG", cluster.data().join("admin.kubeconfig")));
    assert_eq!(secrets(), 1);
}

#[test]
fn revision_label_is_not_derived_from_secrets() {
    let revision = |secret| {
        let arguments = ["run", "shop:v1", "--secret", secret, "--dry-run", "-o", "json"];
        let list: Value = serde_json::from_str(&expect_exit(0, coracle().args(arguments)).0).unwrap();
        let deployment = list["items"].as_array().unwrap().last().unwrap();
        deployment["spec"]["template"]["metadata"]["labels"]["coracle.dev/revision"].as_str().unwrap().to_owned()
    };

    // Anyone who can list Pods could otherwise test guesses against the label.
    assert_eq!(revision("PIN=1234"), revision("PIN=5678"));
}

#[test]
fn followed_logs_include_the_pods_of_a_later_revision() {
    let cluster = Cluster::up();
    let deploy = |version| deploy(&cluster, &guest("probe-http.wasm"), &["--env", version]);
    get(deploy("VERSION=1"), "/log/first-line");
    let logs = Process::spawn(cli(&cluster, &["logs", "probe-http", "--follow"]));
    logs.wait_for("first-line");

    get(deploy("VERSION=2"), "/log/second-line");

    assert!(logs.wait_for("-line").ends_with("second-line"));
}

#[test]
fn prebuilt_app_runs_without_its_toolchain() {
    let cluster = Cluster::up();
    let dir = tempfile::tempdir().unwrap();
    let keys = format!("source = '{}'\nbuild.command = 'absent-compiler'", guest("probe-http.wasm").display());
    let project = spin_project(dir.path(), &http_component("web", "/...", &keys));

    let (_, stderr) = expect_exit(1, &mut run(&cluster, &project, &["--detach"]));
    assert!(stderr.contains("pass --no-build"), "{stderr}");
    assert_eq!(get(deploy(&cluster, &project, &["--no-build"]), "/"), "probe\n");
}

#[test]
fn app_in_the_host_network_reaches_localhost_and_is_updated_on_its_port() {
    let cluster = Cluster::up();
    let database = RecordingServer::start(|_| Some(b"rows".to_vec()));
    let port = free_port();
    let address = SocketAddr::from(([127, 0, 0, 1], port));
    deploy(&cluster, &guest("probe-http.wasm"), &[]);

    for version in ["1", "2"] {
        let arguments = ["-d", "--host-network", "--port", &port.to_string(), "--env", &format!("VERSION={version}")];
        let (url, _) = expect_exit(0, &mut run(&cluster, &guest("probe-http.wasm"), &arguments));
        assert_eq!(url, format!("http://{address}\n"));
        assert_eq!(get(address, "/env/VERSION"), version);
    }
    assert_eq!(get(address, &format!("/fetch/http/localhost:{}/", database.address.port())), "rows");
}

#[test]
fn handler_without_http_runs_without_a_service() {
    let cluster = Cluster::up();
    let triggers = "coracle.dev/triggers=[{type: cron, cron_expression: '0 0 * * *'}]";
    let (stdout, stderr) =
        expect_exit(0, &mut run(&cluster, &guest("probe-events.wasm"), &["-d", "--annotation", triggers]));

    assert!(
        stdout.is_empty() && stderr.contains("Deploying to context") && !stderr.contains("warning"),
        "{stdout}{stderr}"
    );
    assert_eq!(cluster.kubectl(&["get", "services", "-o", "name"]).trim(), "service/kubernetes");
}

#[test]
fn node_port_of_another_program_is_an_error() {
    let cluster = Cluster::up();
    let port = free_node_port();
    let _other = TcpListener::bind(("127.0.0.1", port)).unwrap();

    // The second run finds the Service unchanged, and sees no Event.
    for _ in 0..2 {
        let (stdout, stderr) =
            expect_exit(1, &mut run(&cluster, &guest("hello-http.wasm"), &["-d", "--node-port", &port.to_string()]));
        assert!(stdout.is_empty() && stderr.contains("a process on the host uses the port"), "{stdout}{stderr}");
    }
}
