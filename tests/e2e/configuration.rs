//! Options from the command line, the environment and a file.

use std::{fs, process::Output};

use serde_json::Value;

use crate::{
    cluster::{coracle, start_and_wait},
    sharing::free_port,
};

fn said(output: &Output) -> String {
    assert!(!output.status.success(), "it should have failed: {}", String::from_utf8_lossy(&output.stdout));
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn a_flag_counts_before_a_variable_a_variable_before_the_file_and_the_file_before_the_default() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("config.yaml");
    let text =
        "listen: 127.0.0.1:1\nserver-name: of-the-file\ncluster-domain: file.local\nagent:\n  join: [https://a:1]\n";
    fs::write(&file, text).expect("written");
    let show = |verb: &str, arguments: &[&str]| {
        let mut command = coracle();
        command.env("CORACLE_CONFIG", &file).env("CORACLE_LISTEN", "127.0.0.1:2");
        command.env("CORACLE_SERVER_NAME", "of-the-environment");
        let output = command.args(["config", "show", "-o", "json", verb]).args(arguments).output().expect("it runs");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        serde_json::from_slice::<Value>(&output.stdout).expect("JSON")
    };
    let shown = show("server", &["--listen", "127.0.0.1:3"]);
    let option = |shown: &Value, name: &str| {
        let all = shown["options"].as_array().expect("a list");
        let one = all.iter().find(|option| option["name"] == name).unwrap_or_else(|| panic!("no {name} in {shown}"));
        (one["value"].clone(), one["source"].as_str().expect("a text").to_owned())
    };
    let place = |line: u8| format!("{}:{line}", file.display());
    assert_eq!(option(&shown, "listen"), ("127.0.0.1:3".into(), "flag".to_owned()));
    assert_eq!(option(&shown, "server-name"), ("of-the-environment".into(), "env CORACLE_SERVER_NAME".to_owned()));
    assert_eq!(option(&shown, "cluster-domain"), ("file.local".into(), place(3)));
    assert_eq!(option(&shown, "service-cidr"), ("127.96.0.0/16".into(), "default".to_owned()));
    let shown = show("agent", &[]);
    assert_eq!(option(&shown, "join"), (vec!["https://a:1"].into(), place(5)));
    assert_eq!(shown["file"], file.to_str().expect("a text"));
}

#[test]
fn a_server_runs_as_its_file_says_and_not_at_all_when_that_is_wrong() {
    let folder = tempfile::tempdir().expect("a folder");
    let (file, data, port) = (folder.path().join("config.yaml"), folder.path().join("data"), free_port());
    let server = || {
        let mut command = coracle();
        command.args(["server", "--config"]).arg(&file);
        command
    };
    let good = format!("data-dir: {}\nlisten: 127.0.0.1:{port}\n", data.display());
    for (wrong, parts) in [
        ("lisen: 127.0.0.1:1", &["config.yaml:3", "\"lisen\"", "perhaps \"listen\" is meant"][..]),
        ("tls-san: {a: b}", &["config.yaml:3", "a list of texts"]),
        ("data-dir: again", &["config.yaml:3", "second time", "line 1"]),
        ("etcd-listen: nowhere", &["'nowhere'", "etcd-listen is set at", "config.yaml:3"]),
        ("join: https://127.0.0.1:1", &["--token-file"]),
    ] {
        fs::write(&file, format!("{good}{wrong}\n")).expect("written");
        let said = said(&server().output().expect("it runs"));
        for part in parts {
            assert!(said.contains(part), "{wrong}: {part:?} is not in {said:?}");
        }
        assert!(!data.exists(), "nothing is touched");
    }
    fs::write(&file, good).expect("written");
    let log = folder.path().join("log");
    let mut child = start_and_wait(server(), &log, "Coracle serves at https://127.0.0.1");
    assert!(data.join("admin.kubeconfig").exists());
    // Errors mean that it has ended already.
    let _ = child.kill();
    let _ = child.wait();
}
