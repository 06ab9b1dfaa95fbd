//! Configuration from flags, environment variables and the config file.

use std::{fs, process::Output};

use serde_json::Value;

use crate::{cluster::coracle, ports::free_port, process::start_and_wait};

fn stderr(output: &Output) -> String {
    assert!(!output.status.success(), "expected the command to fail: {}", String::from_utf8_lossy(&output.stdout));
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn precedence_is_flag_then_environment_then_file_then_default() {
    let dir = tempfile::tempdir().expect("create directory");
    let file = dir.path().join("config.yaml");
    let text =
        "listen: 127.0.0.1:1\nserver-name: of-the-file\ncluster-domain: file.local\nagent:\n  join: [https://a:1]\n";
    fs::write(&file, text).expect("write data");

    let show = |subcommand: &str, arguments: &[&str]| {
        let mut command = coracle();
        command.env("CORACLE_CONFIG", &file).env("CORACLE_LISTEN", "127.0.0.1:2");
        command.env("CORACLE_SERVER_NAME", "of-the-environment");
        let output =
            command.args(["config", "show", "-o", "json", subcommand]).args(arguments).output().expect("run command");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        serde_json::from_slice::<Value>(&output.stdout).expect("valid JSON")
    };
    let shown = show("server", &["--listen", "127.0.0.1:3"]);
    let option = |shown: &Value, name: &str| {
        let all = shown["options"].as_array().expect("JSON array");
        let one = all.iter().find(|option| option["name"] == name).unwrap_or_else(|| panic!("no {name} in {shown}"));
        (one["value"].clone(), one["source"].as_str().expect("valid string").to_owned())
    };

    let location = |line: u8| format!("{}:{line}", file.display());
    assert_eq!(option(&shown, "listen"), ("127.0.0.1:3".into(), "flag".to_owned()));
    assert_eq!(option(&shown, "server-name"), ("of-the-environment".into(), "env CORACLE_SERVER_NAME".to_owned()));
    assert_eq!(option(&shown, "cluster-domain"), ("file.local".into(), location(3)));
    assert_eq!(option(&shown, "data-dir"), ("coracle-data".into(), "default".to_owned()));

    let shown = show("agent", &[]);
    assert_eq!(option(&shown, "join"), (vec!["https://a:1"].into(), location(5)));
    assert_eq!(shown["file"], file.to_str().expect("valid string"));
}

#[test]
fn server_uses_config_file_and_rejects_an_invalid_one() {
    let dir = tempfile::tempdir().expect("create directory");
    let file = dir.path().join("config.yaml");
    let data = dir.path().join("data");
    let port = free_port();
    let server = || {
        let mut command = coracle();
        command.args(["server", "--config"]).arg(&file);
        command
    };

    let valid = format!("data-dir: {}\nlisten: 127.0.0.1:{port}\n", data.display());
    for (invalid, parts) in [
        ("lisen: 127.0.0.1:1", &["config.yaml:3", "\"lisen\"", "did you mean \"listen\"?"][..]),
        ("tls-san: {a: b}", &["config.yaml:3", "a list of strings"]),
        ("data-dir: again", &["config.yaml:3", "duplicate key", "line 1"]),
        ("etcd-listen: nowhere", &["'nowhere'", "etcd-listen is set at", "config.yaml:3"]),
        ("join: https://127.0.0.1:1", &["--token-file"]),
    ] {
        fs::write(&file, format!("{valid}{invalid}\n")).expect("write data");
        let stderr = stderr(&server().output().expect("run command"));
        for part in parts {
            assert!(stderr.contains(part), "{invalid}: {part:?} is not in {stderr:?}");
        }
        assert!(!data.exists(), "the data directory must not be created");
    }

    fs::write(&file, valid).expect("write data");
    let log = dir.path().join("log");
    let _server = start_and_wait(server(), &log, "Coracle serves at https://127.0.0.1");
    assert!(data.join("admin.kubeconfig").exists());
}
