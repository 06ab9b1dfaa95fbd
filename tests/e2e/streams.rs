//! Streaming subcommands: `kubectl exec`, `attach`, `port-forward`, `cp` and `run -i`.

use std::{
    net::SocketAddr,
    process::{Output, Stdio},
};

use crate::{
    cluster::{Cluster, root},
    http, linux,
    manifest::Pod,
    ports::free_port,
    process::StdoutLines,
};

/// Starts a cluster with an idle two-container Pod `p`. Requires root.
fn cluster_with_pod() -> Cluster {
    let (cluster, image) = linux::cluster();
    let pod = Pod::shell("p", &image, "Never", "echo awake; exec sleep 100000");
    cluster.apply(&pod.add_container("other", &image, "command: [sleep, '100000']"));
    cluster.wait_for("condition=Ready", "pod/p");
    cluster
}

fn stdout_and_stderr(output: &Output) -> (String, String) {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (text(&output.stdout), text(&output.stderr))
}

#[test]
pub fn exec_returns_separate_streams_and_exit_code() {
    test_support::require_root!();
    let cluster = cluster_with_pod();
    let output = cluster.try_kubectl(&["exec", "p", "-c", "c", "--", "sh", "-c", "echo out; echo err >&2; exit 3"]);
    let (out, err) = stdout_and_stderr(&output);
    assert_eq!((output.status.code(), out.as_str()), (Some(3), "out\n"));
    assert!(err.starts_with("err\n") && err.contains("terminated with exit code 3"), "{err}");

    // `wc` prints only after EOF on stdin has been forwarded.
    let long = "0123456789abcde\n".repeat(1 << 18);
    assert_eq!(cluster.kubectl_with(&["exec", "-i", "p", "-c", "c", "--", "wc", "-c"], &long).trim(), "4194304");
    assert_eq!(cluster.kubectl_with(&["exec", "-i", "p", "-c", "c", "--", "cat"], &long), long);

    let output = cluster.try_kubectl(&["exec", "p", "-c", "c", "--", "no-such-program"]);
    let (_, err) = stdout_and_stderr(&output);
    assert!(!output.status.success() && err.contains("executable file not found in $PATH"), "{err}");
}

#[test]
fn invalid_stream_requests_return_upstream_errors() {
    test_support::require_root!();
    let cluster = cluster_with_pod();
    let stderr_of_failure = |arguments: &[&str]| {
        let output = cluster.try_kubectl(arguments);
        assert!(!output.status.success(), "{arguments:?}");
        stdout_and_stderr(&output).1
    };
    let err = stderr_of_failure(&["exec", "p", "-c", "missing", "--", "true"]);
    assert!(err.contains("container missing is not valid for pod p") || err.contains("container not found"), "{err}");

    let all = "/api/v1/namespaces/default/pods/p/exec?command=true&stdout=true";
    let err = stderr_of_failure(&["get", "--raw", all]);
    assert!(err.contains("a container name must be specified for pod p, choose one of: [c other]"), "{err}");
    let err = stderr_of_failure(&["get", "--raw", &format!("{all}&container=c")]);
    assert!(err.contains("Upgrade request required"), "{err}");

    // The `get` verb is not enough to open a stream, whichever protocol is used.
    cluster.kubectl(&["create", "role", "looks", "--verb=get", "--resource=pods,pods/exec,pods/portforward"]);
    cluster.kubectl(&["create", "rolebinding", "looks", "--role=looks", "--user=bob"]);
    for arguments in [["exec", "p", "-c", "c", "--", "true"].as_slice(), &["port-forward", "p", ":80"]] {
        let err = stderr_of_failure(&[&["--as=bob"], arguments].concat());
        assert!(err.contains("cannot create resource \"pods/"), "{err}");
    }
}

#[test]
pub fn exec_tty_has_the_client_terminal_size() {
    test_support::require_root!();
    let cluster = cluster_with_pod();
    let command = cluster.kubectl_command(&[
        "exec",
        "-it",
        "p",
        "-c",
        "c",
        "--",
        "sh",
        "-c",
        "'tty; until stty size | grep -v ^0; do sleep 0.05; done; echo $TERM'",
    ]);
    let args = std::iter::once(command.get_program()).chain(command.get_args());
    let args: Vec<_> = args.map(|arg| arg.to_string_lossy().into_owned()).collect();

    // `script` runs kubectl on a pseudo-terminal.
    let output = std::process::Command::new("script")
        .args(["-qefc", &format!("stty rows 33 cols 99; {}", args.join(" ")), "/dev/null"])
        .env("HOME", cluster.data())
        .stdin(Stdio::null())
        .output()
        .expect("run script");
    let (out, err) = stdout_and_stderr(&output);
    assert!(
        out.contains("/dev/pts/0") && out.contains("33 99") && out.contains("xterm"),
        "{out}{err}{}",
        cluster.last_logs()
    );
}

#[test]
pub fn kubectl_cp_copies_both_ways_and_contains_hostile_archives() {
    test_support::require_root!();
    let cluster = cluster_with_pod();
    let dir = tempfile::tempdir().expect("create directory");
    let source = dir.path().join("there");
    let copy = dir.path().join("back");
    std::fs::create_dir_all(source.join("deep")).expect("create directory");
    let bytes: Vec<u8> = (0..3_000_000_u32).flat_map(|number| number.to_le_bytes()).collect();
    std::fs::write(source.join("deep/file"), &bytes).expect("access file");
    cluster.kubectl(&["cp", "-c", "c", &source.to_string_lossy(), "p:/tmp/copied"]);
    cluster.kubectl(&["cp", "-c", "c", "p:/tmp/copied", &copy.to_string_lossy()]);
    assert!(std::fs::read(copy.join("deep/file")).expect("access file") == bytes, "the file has changed");

    // CVE-2019-1002101, CVE-2019-11251: the container's `tar` returns a malicious archive.
    let archive = hostile_archive(dir.path());
    let replace_tar = "cat > /tmp/hostile.tar && rm /bin/tar && \
               printf '#!/bin/sh\ncat /tmp/hostile.tar\n' > /bin/tar && chmod +x /bin/tar";
    cluster.kubectl_with(&["exec", "-i", "p", "-c", "c", "--", "sh", "-c", replace_tar], &archive);
    let safe = dir.path().join("safe");
    cluster.try_kubectl(&["cp", "-c", "c", "p:/tmp/copied", &safe.join("inner/deep/back").to_string_lossy()]);
    let escaped = || ["up", "linked", "absolute"].map(|name| dir.path().join(name).exists());
    assert_eq!(escaped(), [false; 3]);

    // Control: extracting the same archive without checks does escape.
    let file = dir.path().join("hostile.tar");
    std::fs::write(&file, archive).expect("write data");
    std::fs::create_dir_all(safe.join("careless")).expect("create directory");
    let mut tar = std::process::Command::new("tar");
    tar.args(["--absolute-names", "-xf"]).arg(&file).arg("-C").arg(safe.join("careless")).output().expect("run tar");
    assert_eq!(escaped(), [true; 3]);
}

/// Builds an archive of `/tmp/copied` whose entries escape to `outside`, two levels above the extraction directory.
fn hostile_archive(outside: &std::path::Path) -> String {
    let absolute = outside.join("absolute");
    let outside = outside.to_string_lossy();
    let mut archive = tar::Builder::new(Vec::new());
    for (path, link) in [
        ("tmp/copied/../../../../up", ""),
        ("tmp/copied/link", &*outside),
        ("tmp/copied/link/linked", ""),
        (&*absolute.to_string_lossy(), ""),
    ] {
        let mut header = tar::Header::new_gnu();
        // Write the names directly, because the `tar` crate's setters reject such paths.
        header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
        header.as_old_mut().linkname[..link.len()].copy_from_slice(link.as_bytes());
        header.set_entry_type(if link.is_empty() { tar::EntryType::Regular } else { tar::EntryType::Symlink });
        header.set_mode(0o644);
        header.set_size(0);
        header.set_cksum();
        archive.append(&header, std::io::empty()).expect("append to archive");
    }

    String::from_utf8(archive.into_inner().expect("finish archive")).expect("the archive is ASCII")
}

#[test]
pub fn attach_connects_to_the_main_process() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let script = "echo ready; while read word; do echo received $word; echo aside >&2; done; echo over";
    let input = "stdin: true, stdinOnce: true";
    cluster.apply(&Pod::shell("p", &image, "Never", script).container(input));
    cluster.wait_for("condition=Ready", "pod/p");
    let output = cluster.try_kubectl_with(&["attach", "-i", "p"], "one\ntwo\n");
    let (out, err) = stdout_and_stderr(&output);
    assert!(out.contains("received one\nreceived two\n") && err.contains("aside"), "{out}{err}{}", cluster.last_logs());

    // With `stdinOnce`, stdin closes when the first client disconnects.
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/p");
    assert_eq!(cluster.kubectl(&["logs", "p"]).lines().filter(|line| line.starts_with("received")).count(), 2);

    let overrides = r#"--overrides={"spec": {"hostNetwork": true}}"#;
    let image = format!("--image={image}");
    let run = [
        "run",
        "r",
        "-i",
        "--rm",
        "--restart=Never",
        &image,
        overrides,
        "--",
        "sh",
        "-c",
        "read w; echo got $w; exit 4",
    ];
    let output = cluster.try_kubectl_with(&run, "it\n");
    let (out, err) = stdout_and_stderr(&output);
    assert!(output.status.code() == Some(4) && out.contains("got it"), "{:?} {out}{err}", output.status);
}

#[test]
fn wasm_container_supports_attach() {
    let cluster = Cluster::up();
    cluster.import("probe.wasm", "coracle.local/probe:v1");
    cluster.apply(&Pod::probe("p", &["stdin"]).container("stdin: true, stdinOnce: true"));
    cluster.wait_for("condition=Ready", "pod/p");

    let long = "x".repeat(200_000);
    let (out, err) = stdout_and_stderr(&cluster.try_kubectl_with(&["attach", "-i", "p"], &long));
    assert!(out.contains("200000 bytes"), "{out}{err}{}", cluster.last_logs());
}

/// A running `kubectl port-forward`.
struct PortForward {
    /// Local listen address.
    address: SocketAddr,
    _stdout: StdoutLines,
}

impl PortForward {
    fn start(cluster: &Cluster, target: &str, port: u16) -> Self {
        let mut stdout = StdoutLines::spawn(cluster.kubectl_command(&["port-forward", target, &format!(":{port}")]));
        let line = stdout.next().unwrap_or_default();
        let address = line.split(' ').find_map(|word| word.parse().ok());
        let address = address.unwrap_or_else(|| panic!("{line:?}{}", cluster.last_logs()));
        Self { address, _stdout: stdout }
    }
}

#[test]
fn port_forward_works_for_linux_and_wasm_pods() {
    let both = test_support::check_root().then(linux::cluster);
    let (cluster, image) = match both {
        Some((cluster, image)) => (cluster, Some(image)),
        None => (Cluster::up(), None),
    };
    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");
    cluster.apply(&Pod::http("wasm"));

    cluster.wait_for("condition=Ready", "pod/wasm");
    let forward = PortForward::start(&cluster, "pod/wasm", 8080);

    // Both concurrent and sequential connections.
    let clients: Vec<_> = (0..4)
        .map(|_| {
            std::thread::spawn({
                let address = forward.address;
                move || (0..5).for_each(|_| assert!(http::get(address, "/").is_ok()))
            })
        })
        .collect();
    clients.into_iter().for_each(|client| client.join().expect("all requests succeed"));

    let Some(image) = image else { return };
    let port = free_port();
    let script = format!("echo hello > /tmp/index.html; exec httpd -f -h /tmp -p {port}");
    let listens = format!("readinessProbe: {{tcpSocket: {{port: {port}}}, periodSeconds: 1}}");
    cluster.apply(&Pod::shell("linux", &image, "Always", &script).container(listens));
    cluster.wait_for("condition=Ready", "pod/linux");
    let forward = PortForward::start(&cluster, "pod/linux", port);
    assert_eq!(http::get_until_ok(forward.address, "/").0.body, "hello\n");
}

/// Exercises the Python client with its default subprotocol, then with older ones that cannot half-close stdin.
const PYTHON: &str = r#"
import json
import sys
import websocket
from kubernetes import client, config
from kubernetes.stream import stream, portforward
config.load_kube_config(sys.argv[1])
api = client.CoreV1Api()
call = dict(name="p", namespace="default", container="c", stderr=True, stdout=True, tty=False)
print(stream(api.connect_get_namespaced_pod_exec, command=["echo", "hello"], stdin=False, **call).strip())
talk = stream(api.connect_get_namespaced_pod_exec, command=["sh", "-c", "read w; echo got $w; exit 5"], stdin=True,
              _preload_content=False, **call)
talk.write_stdin("it\n")
talk.run_forever(timeout=30)
print(talk.read_stdout().strip(), talk.returncode)
stream(api.connect_get_namespaced_pod_exec, command=["httpd", "-p", "8080", "-h", "/bin"], stdin=False, **call)
server = portforward(api.connect_get_namespaced_pod_portforward, "p", "default", ports="8080").socket(8080)
server.sendall(b"GET /nothing HTTP/1.0\r\n\r\n")
print(server.recv(12)[-3:].decode())
for protocol in ["v4.channel.k8s.io", "channel.k8s.io"]:
    api.api_client.set_default_header("sec-websocket-protocol", protocol)
    print(stream(api.connect_get_namespaced_pod_exec, command=["echo", protocol], stdin=False, **call).strip())

settings = api.api_client.configuration
tls = dict(ca_certs=settings.ssl_ca_cert, certfile=settings.cert_file, keyfile=settings.key_file)
base_url = settings.host.replace("https", "wss", 1) + "/api/v1/namespaces/default/pods/p/"
log, exec = "log?container=c", "exec?container=c&command=echo&command=hello&stdout=true"
for path, protocol in [(log, "base64.binary.k8s.io"), (log, "binary.k8s.io"), (exec, "base64.channel.k8s.io")]:
    connection = websocket.create_connection(base_url + path, sslopt=tls, subprotocols=[protocol], timeout=30)
    frames = []
    while (frame := connection.recv_data())[0] != websocket.ABNF.OPCODE_CLOSE:
        frames.append(frame[1])
    print(protocol, frames)
# Watch like a browser, which needs a subprotocol in order to pass its token.
base_url = base_url.replace("/pods/p/", "/pods?watch=true&fieldSelector=metadata.name%3Dp")
event = json.loads(websocket.create_connection(base_url, sslopt=tls, subprotocols=["base64.binary.k8s.io"], timeout=30).recv())
print(event["type"], event["object"]["metadata"]["name"])
# A protobuf message is a WatchEvent without a length prefix. Its object has the `k8s` envelope.
accept = ["Accept: application/vnd.kubernetes.protobuf"]
kind, event = websocket.create_connection(base_url, sslopt=tls, header=accept, timeout=30).recv_data()
print(kind == websocket.ABNF.OPCODE_BINARY, event[:8], b"k8s\0\n\t\n\x02v1\x12\x03Pod" in event)
"#;

#[test]
pub fn python_client_can_exec_forward_and_stream_logs() {
    let packages = root().join(".tools/python");
    assert!(packages.join("kubernetes").exists(), "`scripts/setup.sh test` fetches Python's client");

    test_support::require_root!();
    let cluster = cluster_with_pod();
    let output = std::process::Command::new("python3")
        .args(["-c", PYTHON])
        .arg(cluster.data().join("admin.kubeconfig"))
        .env("PYTHONPATH", packages)
        .output()
        .expect("run python");
    let (out, err) = stdout_and_stderr(&output);
    let expected = "hello\ngot it 5\n404\nv4.channel.k8s.io\nchannel.k8s.io\n\
                    base64.binary.k8s.io [b'YXdha2UK']\nbinary.k8s.io [b'awake\\n']\n\
                    base64.channel.k8s.io [b'1', b'1aGVsbG8K']\nADDED p\n\
                    True b'\\n\\x05ADDED\\x12' True\n";
    assert_eq!(out, expected, "{err}{}", cluster.last_logs());
}
