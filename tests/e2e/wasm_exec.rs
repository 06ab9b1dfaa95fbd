//! `kubectl exec` and `cp`, exec probes and hooks in Wasm containers.

use std::{
    fs,
    io::{Read, Write},
    path::Path,
    process::{Child, Command, Stdio},
};

use serde_json::json;
use sha2::{Digest, Sha256};

use crate::{
    cluster::{Cluster, coracle, guest},
    manifest::Pod,
};

fn cluster() -> Cluster {
    let cluster = Cluster::up();
    cluster.import("probe.wasm", "coracle.local/probe:v1");
    let hook = "--from-literal=hook=#!/bin/sh\necho \"$GREETING from $1\" > \"$2\"\n";
    cluster.kubectl(&["create", "configmap", "config", "--from-literal=key=value", hook]);
    cluster
}

/// Starts an idle Pod `p` with an emptyDir at `/data` and a ConfigMap at `/config`.
fn cluster_with_pod() -> Cluster {
    let cluster = cluster();
    let pod = Pod::probe("p", &["sleep", "600000"])
        .container("command: [probe], env: [{name: GREETING, value: hello}]")
        .volume_at("data", "/data", "emptyDir: {}")
        .volume_at("config", "/config", "configMap: {name: config, defaultMode: 0755}");
    cluster.apply(&pod);
    cluster.wait_for("condition=Ready", "pod/p");
    cluster
}

fn sh(cluster: &Cluster, script: &str) -> String {
    cluster.kubectl(&["exec", "p", "--", "sh", "-c", script])
}

/// Returns kubectl's exit code and stderr.
fn failure(cluster: &Cluster, arguments: &[&str]) -> (Option<i32>, String) {
    let output = cluster.try_kubectl(arguments);
    (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
}

/// Reads the child's stdout until it has printed `expected`.
fn read_until(child: &mut Child, expected: &str) {
    let mut bytes = Vec::new();
    while !bytes.ends_with(expected.as_bytes()) {
        let mut byte = [0];
        let read = child.stdout.as_mut().expect("stdout is piped").read_exact(&mut byte);
        assert!(read.is_ok(), "expected {expected:?} in {:?}", String::from_utf8_lossy(&bytes));
        bytes.extend(byte);
    }
}

#[test]
fn exec_runs_tools_and_programs_with_the_guests_files() {
    let cluster = cluster_with_pod();
    assert_eq!(cluster.kubectl(&["exec", "p", "--", "/bin/cat", "/config/key"]), "value");
    assert_eq!(
        sh(&cluster, "echo $GREETING > /tmp/a; probe cat /tmp/a; probe write /data/b c; ls /data"),
        "hello\nb\n"
    );
    assert_eq!(
        sh(&cluster, "GREETING=bye probe env | grep GREETING; echo abc | probe stdin"),
        "GREETING=bye\n4 bytes\n"
    );
    assert_eq!(cluster.kubectl(&["logs", "p"]), "");

    let long = "0123456789abcde\n".repeat(1 << 18);
    assert!(cluster.kubectl_with(&["exec", "-i", "p", "--", "cat"], &long) == long);
    assert_eq!(cluster.kubectl_with(&["exec", "-i", "p", "--", "probe", "stdin"], &long), "4194304 bytes\n");

    for (command, code, message) in [
        (&["sh", "-c", "echo oops >&2; exit 3"][..], 3, "oops"),
        (&["probe", "trap"], 134, "unreachable"),
        (&["touch", "/config/new"], 1, "Read-only file system"),
        (&["bash"], 1, "executable file not found in $PATH"),
    ] {
        let (actual, stderr) = failure(&cluster, &[&["exec", "p", "--"], command].concat());
        assert!(actual == Some(code) && stderr.contains(message), "{command:?}: {actual:?} {stderr}");
    }
    assert_eq!(cluster.field("pod/p", ".status.phase"), "Running");
}

#[test]
fn exec_runs_other_programs_of_the_image() {
    let mut layer = tar::Builder::new(Vec::new());
    for (name, path) in [("hello-http.wasm", "web.wasm"), ("probe-p1.wasm", "bin/p1"), ("probe-p3.wasm", "p3.wasm")] {
        layer.append_path_with_name(guest(name), path).expect("append a guest");
    }
    let layer = layer.into_inner().expect("finish the layer");
    let config = json!({
        "architecture": "wasm", "os": "wasip1", "config": {"Entrypoint": ["/web.wasm"]},
        "rootfs": {"type": "layers", "diff_ids": [format!("sha256:{}", hex::encode(Sha256::digest(&layer)))]},
    });
    let manifest = json!([{"Config": "config.json", "RepoTags": [], "Layers": ["layer.tar"]}]);

    let file = tempfile::NamedTempFile::new().expect("create a file");
    let mut archive = tar::Builder::new(file.as_file());
    for (name, data) in [
        ("layer.tar", layer),
        ("config.json", config.to_string().into()),
        ("manifest.json", manifest.to_string().into()),
    ] {
        let mut header = tar::Header::new_gnu();
        header.set_size(data.len() as u64);
        header.set_mode(0o644);
        archive.append_data(&mut header, name, &data[..]).expect("append a file");
    }
    archive.finish().expect("finish the archive");

    let cluster = Cluster::up();
    let mut import = coracle();
    import.args(["image", "import", "--name", "coracle.local/multi:v1", "--data-dir"]).arg(cluster.data());
    let output = import.arg(file.path()).output().expect("run coracle");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    cluster.kubectl(&["run", "p", "--image=coracle.local/multi:v1"]);
    cluster.wait_for("condition=Ready", "pod/p");

    assert_eq!(cluster.kubectl(&["exec", "p", "--", "/p3.wasm", "hello", "0"]), "hello\n");
    assert_eq!(sh(&cluster, "mkdir d; cd d; p1 write a 1; p1 write /tmp/b 2; p1 cat /d/a; cat /d/a /tmp/b"), "112");
    assert_eq!(sh(&cluster, "{ p1 flood 1000000; echo $? > code; } | grep -q line; cat code"), "141\n");
    let (code, stderr) = failure(&cluster, &["exec", "p", "--", "/web.wasm"]);
    assert!(code == Some(126) && stderr.contains("is an HTTP component"), "{stderr}");
}

#[test]
fn interactive_shell_works_on_a_terminal() {
    let cluster = cluster_with_pod();
    let kubectl = cluster.kubectl_command(&["exec", "-it", "p", "--", "sh"]);
    let words: Vec<_> = std::iter::once(kubectl.get_program()).chain(kubectl.get_args()).collect();

    // `script` runs kubectl on a pseudo-terminal.
    let mut script = Command::new("timeout");
    script.args(["60", "script", "-qefc"]).arg(words.join(" ".as_ref())).arg("/dev/null").env("HOME", cluster.data());
    let mut child = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("run script");

    for (keys, expected) in [
        ("", "/ $ "),
        ("cd /datx\x7fa\r", "/data $ "),
        ("probe stdin\rabc\r\x04", "4 bytes\r\n/data $ "),
        ("echo $GREETING; probe spin\r", "hello\r\n"),
        ("\x03", "^C\r\n/data $ "),
        ("\x04", "terminated with exit code 130"),
    ] {
        child.stdin.as_mut().expect("stdin is piped").write_all(keys.as_bytes()).expect("type the keys");
        read_until(&mut child, expected);
    }
    assert_eq!(child.wait().expect("wait for script").code(), Some(130));
}

#[test]
fn kubectl_cp_copies_directories_both_ways() {
    let cluster = cluster_with_pod();
    let dir = tempfile::tempdir().expect("create a directory");
    let local = |name: &str| dir.path().join(name).to_string_lossy().into_owned();

    let large: Vec<u8> = (0..1_000_000_u32).flat_map(u32::to_le_bytes).collect();
    let long_name = format!("{0}/{0}", "n".repeat(200));
    let files = [
        ("deep/large", &large[..]),
        ("-rf", b"dash"),
        ("a 'b' $c*\né", b"odd"),
        (&long_name, b"long"),
        (".empty", b""),
    ];
    for (name, content) in files {
        let path = dir.path().join("source").join(name);
        fs::create_dir_all(path.parent().expect("a parent")).expect("create a directory");
        fs::write(path, content).expect("write a file");
    }
    fs::create_dir(local("source/empty dir")).expect("create a directory");

    cluster.kubectl(&["cp", &local("source"), "p:/data"]);
    assert_eq!(cluster.kubectl(&["exec", "p", "--", "probe", "cat", "/data/source/-rf"]), "dash");
    for (copy, retries) in [("copy", "--retries=0"), ("resumable", "--retries=2")] {
        cluster.kubectl(&["cp", retries, "p:/data/source", &local(copy)]);
        for (name, content) in files {
            assert!(fs::read(Path::new(&local(copy)).join(name)).expect(name) == content, "{name} differs");
        }
        assert!(Path::new(&local(copy)).join("empty dir").is_dir());
    }

    cluster.kubectl(&["cp", "--no-preserve", &local("source/-rf"), "p:/tmp/renamed"]);
    cluster.kubectl(&["cp", "p:tmp/renamed", &local("single")]);
    assert_eq!(fs::read_to_string(local("single")).expect("read the copy"), "dash");

    let (code, stderr) = failure(&cluster, &["cp", &local("single"), "p:/config/new"]);
    assert!(code == Some(1) && stderr.contains("Read-only file system"), "{stderr}");
}

#[test]
fn session_ends_with_its_client_or_container() {
    let cluster = cluster_with_pod();
    let start = |script| {
        let mut kubectl = cluster.kubectl_command(&["exec", "p", "--", "sh", "-c", script]);
        let mut child = kubectl.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("run kubectl");
        read_until(&mut child, "started\n");
        child
    };
    let session_threads = || {
        let tasks = fs::read_dir(format!("/proc/{}/task", cluster.worker_pid())).expect("list the threads");
        tasks
            .flatten()
            .filter(|task| fs::read(task.path().join("comm")).is_ok_and(|name| name == b"wasm-exec\n"))
            .count()
    };

    let mut client = start("echo started; while :; do :; done");
    assert_eq!(session_threads(), 1);
    client.kill().expect("kill kubectl");
    client.wait().expect("wait for kubectl");
    cluster.poll(|| if session_threads() == 0 { Ok(()) } else { Err("the session is still running".to_owned()) });

    let mut client = start("echo started; sleep 1000");
    cluster.kubectl(&["delete", "pod", "p"]);
    assert_eq!(client.wait().expect("wait for kubectl").code(), Some(137));
}

#[test]
fn exec_probes_and_hooks_run_in_an_http_pod() {
    let cluster = cluster();
    cluster.import("hello-http.wasm", "coracle.local/hello:v1");
    let dir = tempfile::tempdir().expect("create a directory");
    cluster.apply(&format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: p}}
spec:
  containers:
  - name: c
    image: coracle.local/hello:v1
    env: [{{name: GREETING, value: hello}}]
    volumeMounts: [{{name: host, mountPath: /host}}, {{name: config, mountPath: /config}}]
    lifecycle:
      postStart: {{exec: {{command: [/config/hook, postStart, /tmp/ready]}}}}
      preStop: {{exec: {{command: [/config/hook, preStop, /host/stopped]}}}}
    readinessProbe:
      exec: {{command: [sh, -c, 'grep -qx \"hello from postStart\" /tmp/ready || sleep 1000']}}
      periodSeconds: 1
      failureThreshold: 1
  volumes: [{{name: host, hostPath: {{path: '{}'}}}}, {{name: config, configMap: {{name: config, defaultMode: 0755}}}}]
",
        dir.path().display()
    ));
    cluster.wait_for("condition=Ready", "pod/p");

    sh(&cluster, "rm /tmp/ready");
    cluster.wait_for("condition=Ready=false", "pod/p");
    cluster.kubectl(&["delete", "pod", "p"]);
    assert_eq!(fs::read_to_string(dir.path().join("stopped")).expect("the hook has run"), "hello from preStop\n");
}

#[test]
fn volume_at_the_root_keeps_the_termination_log() {
    let cluster = cluster();
    let writer = |name, path| Pod::probe(name, &["write", path, "bye"]);
    let volume = writer("volume", "/message").container("terminationMessagePath: /message").volume_at(
        "root",
        "/",
        "emptyDir: {}",
    );
    let read_only =
        writer("read-only", "/dev/termination-log").container("securityContext: {readOnlyRootFilesystem: true}");
    for (name, pod) in [("volume", volume), ("read-only", read_only)] {
        cluster.apply(&pod);
        let message = "jsonpath={.status.containerStatuses[0].state.terminated.message}=bye";
        cluster.wait_for(message, &format!("pod/{name}"));
    }
}
