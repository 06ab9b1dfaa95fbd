//! `coracle secret`.

use std::{
    fs,
    io::{Seek, Write},
    net::SocketAddr,
    process::Command,
    thread,
};

use super::{cli, deploy, expect_exit, get, serve};
use crate::{
    cluster::{Cluster, coracle, guest},
    poll::{TIMEOUT, poll},
};

/// Returns `coracle secret` for the app `app`, with the words of `arguments` and with `input` on stdin.
fn secret(cluster: &Cluster, arguments: &str, input: &str) -> Command {
    let mut file = tempfile::tempfile().expect("create file");
    file.write_all(input.as_bytes()).and_then(|()| file.rewind()).expect("write file");

    let mut command = cli(cluster, &["secret"]);
    command.args(arguments.split(' ')).args(["--app", "app"]).current_dir(cluster.data()).stdin(file);
    command
}

fn set(cluster: &Cluster, name: &str, value: &str) -> String {
    let (stdout, stderr) = expect_exit(0, &mut secret(cluster, &format!("set {name}"), value));
    stdout + &stderr
}

fn deploy_app(cluster: &Cluster, arguments: &[&str]) -> SocketAddr {
    deploy(cluster, &guest("probe-http.wasm"), &[&["--name", "app"], arguments].concat())
}

/// Waits until the node's proxy has left the old Pod, which has another value.
fn wait_for_env(address: SocketAddr, name: &str, expected: &str) {
    let check = || Some(get(address, &format!("/env/{name}"))).filter(|value| value != expected).map_or(Ok(()), Err);
    poll(TIMEOUT, check).expect("the guest gets the value");
}

fn generation(cluster: &Cluster) -> u32 {
    cluster.field("deployment/app", ".metadata.generation").parse().expect("a number")
}

#[test]
fn secret_survives_deployments_and_rollbacks() {
    let cluster = Cluster::up();
    deploy_app(&cluster, &[]);
    let address = deploy_app(&cluster, &["--secret", "FLAG=flag"]);

    assert!(!set(&cluster, "TOKEN", "hunter2 $(POD_NAME)\n").contains("hunter2"));
    wait_for_env(address, "TOKEN", "hunter2 $(POD_NAME)");
    assert_eq!(get(address, "/cat/etc/secrets/TOKEN"), "hunter2 $(POD_NAME)");
    assert_eq!(get(address, "/cat/etc/secrets/FLAG"), "flag");

    let (_, stderr) = expect_exit(1, &mut serve(&cluster, &guest("probe-http.wasm"), &["--name", "app", "--detach"]));
    assert!(stderr.contains("removes the secret FLAG"), "{stderr}");
    let address = deploy_app(&cluster, &["--yes"]);
    assert_eq!(get(address, "/env/TOKEN"), "hunter2 $(POD_NAME)");

    set(&cluster, "TOKEN", "rotated");
    wait_for_env(address, "TOKEN", "rotated");
    for revision in ["1", "3"] {
        expect_exit(0, &mut cli(&cluster, &["rollback", "app", "--to", revision]));
        assert_eq!(get(address, "/env/TOKEN"), "rotated");
    }
    wait_for_env(address, "FLAG", "flag");

    expect_exit(0, &mut secret(&cluster, "delete TOKEN", ""));
    wait_for_env(address, "TOKEN", "");
}

#[test]
fn empty_value_in_an_env_file_leaves_the_secret() {
    let cluster = Cluster::up();
    let address = deploy_app(&cluster, &[]);
    set(&cluster, "TOKEN", "hunter2");

    fs::write(cluster.data().join(".env"), "TOKEN=\nOTHER=1\n").expect("write file");
    let (_, stderr) = expect_exit(0, &mut secret(&cluster, "set --env-file .env", ""));

    assert!(stderr.contains("skipping TOKEN"), "{stderr}");
    wait_for_env(address, "OTHER", "1");
    wait_for_env(address, "TOKEN", "hunter2");
}

#[test]
fn only_a_change_or_an_unfinished_one_rolls_the_app() {
    let cluster = Cluster::up();
    fs::write(cluster.data().join(".env"), "\u{feff}A=1\r\nexport B='2\r\n3'\r\n").expect("write file");
    let address = deploy_app(&cluster, &[]);

    expect_exit(0, &mut secret(&cluster, "set --env-file .env", ""));
    wait_for_env(address, "B", "2\n3");
    assert!(set(&cluster, "A", "1").contains("A: unchanged"));
    assert_eq!(cluster.kubectl(&["get", "replicasets", "-o", "name"]).lines().count(), 2);

    // The state that an interrupted command leaves.
    let patch = r#"{"metadata": {"annotations": {"coracle.dev/rollout-pending": "x"}}, "stringData": {"A": "new"}}"#;
    cluster.kubectl(&["patch", "secret/app-secrets", "--type=merge", "--patch", patch]);
    set(&cluster, "A", "new");
    wait_for_env(address, "A", "new");

    let finished = generation(&cluster);
    set(&cluster, "A", "new");
    assert_eq!(generation(&cluster), finished);
}

#[test]
fn failed_rollout_restores_the_previous_value() {
    let cluster = Cluster::up();
    set(&cluster, "TOKEN", "old");
    let address = deploy_app(&cluster, &[]);
    let stored = cluster.field("secret/app-secrets", ".data");

    cluster.kubectl(&["cordon", "node"]);
    let (_, stderr) = expect_exit(1, &mut secret(&cluster, "set TOKEN --timeout 5", "new"));
    // The Pods that the previous version starts must not get the new value.
    let (_, later) = stderr.split_once("Restored the previous secrets").unwrap_or_default();
    assert!(later.contains("Restored the previous version"), "{stderr}");
    assert_eq!(cluster.field("secret/app-secrets", ".data"), stored);
    assert_eq!(get(address, "/env/TOKEN"), "old");
    let is_restored = || (get(address, "/cat/etc/secrets/TOKEN") == "old").then_some(()).ok_or("it is new");
    poll(TIMEOUT, is_restored).expect("the file has the previous value");
}

#[test]
fn required_secret_must_be_set_and_cannot_be_deleted() {
    let cluster = Cluster::up();
    let project = tempfile::tempdir().expect("create directory");
    fs::copy(guest("probe-http.wasm"), project.path().join("app.wasm")).expect("copy guest");
    let file = "name = 'app'\nsecrets = ['TOKEN']\n[build]\noutput = 'app.wasm'\n";
    fs::write(project.path().join("coracle.toml"), file).expect("write file");

    let (_, stderr) = expect_exit(1, &mut serve(&cluster, project.path(), &["--detach"]));
    assert!(stderr.contains("not set: TOKEN"), "{stderr}");
    assert_eq!(cluster.kubectl(&["get", "deployments,services", "-l", "coracle.dev/app", "-o", "name"]), "");

    set(&cluster, "TOKEN", "value");
    let (_, stderr) = expect_exit(1, secret(&cluster, "delete TOKEN", "").current_dir(&project));
    assert!(stderr.contains("coracle.toml requires the secret TOKEN"), "{stderr}");

    assert_eq!(get(deploy(&cluster, project.path(), &[]), "/env/TOKEN"), "value");
    let (_, stderr) = expect_exit(1, &mut secret(&cluster, "delete TOKEN", ""));
    assert!(stderr.contains("the deployed version requires the secret TOKEN"), "{stderr}");
}

#[test]
fn flag_never_hides_a_secret() {
    let cluster = Cluster::up();
    let address = deploy_app(&cluster, &["--secret", "TOKEN=flag"]);

    assert!(set(&cluster, "TOKEN", "stored").contains("replaces the variable TOKEN"));
    wait_for_env(address, "TOKEN", "stored");
    assert_eq!(get(address, "/cat/etc/secrets/TOKEN"), "stored");
    expect_exit(0, &mut cli(&cluster, &["rollback", "app", "--to", "1"]));
    assert_eq!(get(address, "/env/TOKEN"), "stored");

    for flag in ["--secret", "--env", "--variable"] {
        let arguments = ["--name", "app", "--detach", flag, "TOKEN=flag"];
        let (_, stderr) = expect_exit(1, &mut serve(&cluster, &guest("probe-http.wasm"), &arguments));
        assert!(stderr.contains("TOKEN would override a secret"), "{stderr}");
    }
}

#[test]
fn concurrent_commands_lose_nothing() {
    let cluster = Cluster::server();
    let names = ["A", "B", "C", "D", "E", "F"];
    let commands = names.map(|name| secret(&cluster, &format!("set {name} -n new"), name));
    thread::scope(|scope| {
        for mut command in commands {
            scope.spawn(move || expect_exit(0, &mut command));
        }
    });

    let (listed, _) = expect_exit(0, &mut secret(&cluster, "list -n new -o json", ""));
    let expected = names.map(|name| serde_json::json!({"name": name}));
    assert_eq!(serde_json::from_str::<Vec<serde_json::Value>>(&listed).expect("JSON"), expected);
}

#[test]
fn secret_of_another_tool_is_left_alone() {
    let cluster = Cluster::up();
    cluster.kubectl(&["create", "secret", "generic", "app-secrets", "--from-literal=TOKEN=theirs"]);

    for arguments in ["set TOKEN", "delete TOKEN"] {
        let (_, stderr) = expect_exit(1, &mut secret(&cluster, arguments, "mine"));
        assert!(stderr.contains("was not created by `coracle secret`"), "{stderr}");
    }
    assert_eq!(get(deploy_app(&cluster, &[]), "/env/TOKEN"), "");
}

#[test]
fn misplaced_value_is_not_printed() {
    for arguments in ["A=hunter2", "A hunter2", "A --hunter2", "A -----hunter2", "A = hunter2", "hunter2!"] {
        let mut command = coracle();
        command.args(["secret", "set", "--app", "app", "--kubeconfig", "/dev/null"]).args(arguments.split(' '));
        let (stdout, stderr) = expect_exit(1, &mut command);
        assert!(stdout.is_empty() && stderr.contains("name of a secret") && !stderr.contains("hunter"), "{stderr}");
    }
}
