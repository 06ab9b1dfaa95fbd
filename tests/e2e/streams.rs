//! Streams between clients and containers: `kubectl exec`, `attach`, `port-forward`, `cp` and `run -i`.

use std::{
    io::{BufRead, BufReader},
    net::SocketAddr,
    process::{Child, ChildStdout, Output, Stdio},
};

use crate::{
    cluster::{Cluster, root},
    http,
    linux::{self, pod},
    sharing::free_port,
};

/// A Pod `p` with a shell that waits, in a cluster of its own. Requires root.
fn shell() -> Cluster {
    let (cluster, image) = linux::cluster();
    let other = format!("  - {{name: other, image: '{image}', command: [sleep, '100000']}}\n");
    cluster.apply(&pod("p", &image, "Never", "echo awake; exec sleep 100000", &other));
    cluster.wait_for("condition=Ready", "pod/p");
    cluster
}

fn texts(output: &Output) -> (String, String) {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (text(&output.stdout), text(&output.stderr))
}

#[test]
pub fn a_command_in_a_container_has_its_own_streams_and_exit_code() {
    test_support::require_root!();
    let cluster = shell();
    let output = cluster.try_kubectl(&["exec", "p", "-c", "c", "--", "sh", "-c", "echo out; echo err >&2; exit 3"]);
    let (out, err) = texts(&output);
    assert_eq!((output.status.code(), out.as_str()), (Some(3), "out\n"));
    assert!(err.starts_with("err\n") && err.contains("terminated with exit code 3"), "{err}");

    // Its end has to arrive too, or nothing is counted.
    let long = "0123456789abcde\n".repeat(1 << 18);
    assert_eq!(cluster.kubectl_with(&["exec", "-i", "p", "-c", "c", "--", "wc", "-c"], &long).trim(), "4194304");
    assert_eq!(cluster.kubectl_with(&["exec", "-i", "p", "-c", "c", "--", "cat"], &long), long);

    let output = cluster.try_kubectl(&["exec", "p", "-c", "c", "--", "no-such-program"]);
    let (_, err) = texts(&output);
    assert!(!output.status.success() && err.contains("executable file not found in $PATH"), "{err}");
}

#[test]
fn what_cannot_be_connected_is_said_in_kubernetes_words() {
    test_support::require_root!();
    let cluster = shell();
    let refused = |arguments: &[&str]| {
        let output = cluster.try_kubectl(arguments);
        assert!(!output.status.success(), "{arguments:?}");
        texts(&output).1
    };
    let err = refused(&["exec", "p", "-c", "nobody", "--", "true"]);
    assert!(err.contains("container nobody is not valid for pod p") || err.contains("container not found"), "{err}");
    let all = "/api/v1/namespaces/default/pods/p/exec?command=true&stdout=true";
    let err = refused(&["get", "--raw", all]);
    assert!(err.contains("a container name must be specified for pod p, choose one of: [c other]"), "{err}");
    let err = refused(&["get", "--raw", &format!("{all}&container=c")]);
    assert!(err.contains("Upgrade request required"), "{err}");

    // Who may only look at streams may not open them, by whichever protocol.
    cluster.kubectl(&["create", "role", "looks", "--verb=get", "--resource=pods,pods/exec,pods/portforward"]);
    cluster.kubectl(&["create", "rolebinding", "looks", "--role=looks", "--user=bob"]);
    for arguments in [["exec", "p", "-c", "c", "--", "true"].as_slice(), &["port-forward", "p", ":80"]] {
        let err = refused(&[&["--as=bob"], arguments].concat());
        assert!(err.contains("cannot create resource \"pods/"), "{err}");
    }
}

#[test]
pub fn a_terminal_has_the_clients_size() {
    test_support::require_root!();
    let cluster = shell();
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
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    let words: Vec<_> = words.map(|word| word.to_string_lossy().into_owned()).collect();
    // It gives the command a terminal of this side.
    let output = std::process::Command::new("script")
        .args(["-qefc", &format!("stty rows 33 cols 99; {}", words.join(" ")), "/dev/null"])
        .env("HOME", cluster.data())
        .stdin(Stdio::null())
        .output()
        .expect("script runs");
    let (out, err) = texts(&output);
    assert!(
        out.contains("/dev/pts/0") && out.contains("33 99") && out.contains("xterm"),
        "{out}{err}{}",
        cluster.last_logs()
    );
}

#[test]
pub fn files_are_copied_both_ways() {
    test_support::require_root!();
    let cluster = shell();
    let folder = tempfile::tempdir().expect("a folder");
    let (there, back) = (folder.path().join("there"), folder.path().join("back"));
    std::fs::create_dir_all(there.join("deep")).expect("a folder");
    let bytes: Vec<u8> = (0..3_000_000_u32).flat_map(|number| number.to_le_bytes()).collect();
    std::fs::write(there.join("deep/file"), &bytes).expect("a file");
    cluster.kubectl(&["cp", "-c", "c", &there.to_string_lossy(), "p:/tmp/copied"]);
    cluster.kubectl(&["cp", "-c", "c", "p:/tmp/copied", &back.to_string_lossy()]);
    assert!(std::fs::read(back.join("deep/file")).expect("a file") == bytes, "the file has changed");

    // CVE-2019-1002101, CVE-2019-11251: a container that says what it likes when it is asked for its files.
    let archive = hostile_archive(folder.path());
    let lie = "cat > /tmp/hostile.tar && rm /bin/tar && \
               printf '#!/bin/sh\ncat /tmp/hostile.tar\n' > /bin/tar && chmod +x /bin/tar";
    cluster.kubectl_with(&["exec", "-i", "p", "-c", "c", "--", "sh", "-c", lie], &archive);
    let safe = folder.path().join("safe");
    cluster.try_kubectl(&["cp", "-c", "c", "p:/tmp/copied", &safe.join("inner/deep/back").to_string_lossy()]);
    let escaped = || ["up", "linked", "absolute"].map(|name| folder.path().join(name).exists());
    assert_eq!(escaped(), [false; 3]);
    // Who believes the archive is led out.
    let file = folder.path().join("hostile.tar");
    std::fs::write(&file, archive).expect("written");
    std::fs::create_dir_all(safe.join("careless")).expect("a folder");
    let mut tar = std::process::Command::new("tar");
    tar.args(["--absolute-names", "-xf"]).arg(&file).arg("-C").arg(safe.join("careless")).output().expect("tar runs");
    assert_eq!(escaped(), [true; 3]);
}

/// Files of `/tmp/copied` that are to land in `outside`, two folders above where they are unpacked.
fn hostile_archive(outside: &std::path::Path) -> String {
    let (outside, absolute) = (outside.to_string_lossy(), outside.join("absolute"));
    let mut archive = tar::Builder::new(Vec::new());
    for (path, link) in [
        ("tmp/copied/../../../../up", ""),
        ("tmp/copied/link", &*outside),
        ("tmp/copied/link/linked", ""),
        (&*absolute.to_string_lossy(), ""),
    ] {
        let mut header = tar::Header::new_gnu();
        // Nobody who means well would write such names, so no function does.
        header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
        header.as_old_mut().linkname[..link.len()].copy_from_slice(link.as_bytes());
        header.set_entry_type(if link.is_empty() { tar::EntryType::Regular } else { tar::EntryType::Symlink });
        header.set_mode(0o644);
        header.set_size(0);
        header.set_cksum();
        archive.append(&header, std::io::empty()).expect("archived");
    }
    String::from_utf8(archive.into_inner().expect("an archive")).expect("it is all ASCII")
}

#[test]
pub fn a_containers_own_program_is_spoken_to() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let script = "echo ready; while read word; do echo heard $word; echo aside >&2; done; echo over";
    let input = "    stdin: true\n    stdinOnce: true\n";
    cluster.apply(&pod("p", &image, "Never", script, input));
    cluster.wait_for("condition=Ready", "pod/p");
    let output = cluster.try_kubectl_with(&["attach", "-i", "p"], "one\ntwo\n");
    let (out, err) = texts(&output);
    assert!(out.contains("heard one\nheard two\n") && err.contains("aside"), "{out}{err}{}", cluster.last_logs());
    // Its input ended with its first client's.
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/p");
    assert_eq!(cluster.kubectl(&["logs", "p"]).lines().filter(|line| line.starts_with("heard")).count(), 2);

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
    let (out, err) = texts(&output);
    assert!(output.status.code() == Some(4) && out.contains("got it"), "{:?} {out}{err}", output.status);
}

#[test]
fn a_wasm_container_is_attached_to_and_says_why_it_runs_no_command() {
    let cluster = Cluster::up();
    cluster.import("probe.wasm", "coracle.local/probe:v1");
    cluster.apply(
        "apiVersion: v1\nkind: Pod\nmetadata: {name: p}\nspec:\n  restartPolicy: Never\n  containers:\n  \
         - {name: c, image: 'coracle.local/probe:v1', args: [stdin], stdin: true, stdinOnce: true}\n",
    );
    cluster.wait_for("condition=Ready", "pod/p");
    let (_, err) = texts(&cluster.try_kubectl(&["exec", "p", "--", "sh"]));
    assert!(err.contains("a WebAssembly container has no programs beside its own"), "{err}");
    let long = "x".repeat(200_000);
    let (out, err) = texts(&cluster.try_kubectl_with(&["attach", "-i", "p"], &long));
    assert!(out.contains("200000 bytes"), "{out}{err}{}", cluster.last_logs());
}

/// A `kubectl port-forward` that runs.
struct Forward {
    child: Child,
    /// Where it listens.
    address: SocketAddr,
    /// What it says: it ends when nobody could read that.
    _said: BufReader<ChildStdout>,
}

impl Forward {
    fn start(cluster: &Cluster, target: &str, port: u16) -> Self {
        let mut command = cluster.kubectl_command(&["port-forward", target, &format!(":{port}")]);
        let mut child = command.stdout(Stdio::piped()).spawn().expect("kubectl runs");
        let (mut said, mut line) = (BufReader::new(child.stdout.take().expect("piped")), String::new());
        said.read_line(&mut line).expect("a line");
        let address = line.split(' ').find_map(|word| word.parse().ok());
        let address = address.unwrap_or_else(|| panic!("{line:?}{}", cluster.last_logs()));
        Self { child, address, _said: said }
    }
}

impl Drop for Forward {
    fn drop(&mut self) {
        // Errors mean that it has ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn ports_of_pods_of_both_kinds_are_forwarded() {
    let both = test_support::check_root().then(linux::cluster);
    let (cluster, image) = match both {
        Some((cluster, image)) => (cluster, Some(image)),
        None => (Cluster::up(), None),
    };
    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");
    cluster.apply(
        "apiVersion: v1\nkind: Pod\nmetadata: {name: wasm}\nspec:\n  containers:\n  \
         - {name: c, image: 'coracle.local/probe-http:v1', ports: [{containerPort: 8080}]}\n",
    );
    cluster.wait_for("condition=Ready", "pod/wasm");
    let forward = Forward::start(&cluster, "pod/wasm", 8080);
    // Connections side by side and one after the other.
    let askers: Vec<_> = (0..4)
        .map(|_| {
            std::thread::spawn({
                let address = forward.address;
                move || (0..5).for_each(|_| assert!(http::get(address, "/").is_ok()))
            })
        })
        .collect();
    askers.into_iter().for_each(|asker| asker.join().expect("it was answered"));

    let Some(image) = image else { return };
    let port = free_port();
    let script = format!("echo hello > /tmp/index.html; exec httpd -f -h /tmp -p {port}");
    let listens = format!("    readinessProbe: {{tcpSocket: {{port: {port}}}, periodSeconds: 1}}\n");
    cluster.apply(&pod("linux", &image, "Always", &script, &listens));
    cluster.wait_for("condition=Ready", "pod/linux");
    let forward = Forward::start(&cluster, "pod/linux", port);
    assert_eq!(http::get_until_ok(forward.address, "/").0.body, "hello\n");
}

/// What Python's client is told to do: by itself, then by the protocols of its predecessors, which have no end of input.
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
place = settings.host.replace("https", "wss", 1) + "/api/v1/namespaces/default/pods/p/"
log, exec = "log?container=c", "exec?container=c&command=echo&command=hello&stdout=true"
for path, protocol in [(log, "base64.binary.k8s.io"), (log, "binary.k8s.io"), (exec, "base64.channel.k8s.io")]:
    connection = websocket.create_connection(place + path, sslopt=tls, subprotocols=[protocol], timeout=30)
    said = []
    while (frame := connection.recv_data())[0] != websocket.ABNF.OPCODE_CLOSE:
        said.append(frame[1])
    print(protocol, said)
# As browsers watch, with a protocol that they need for their token.
place = place.replace("/pods/p/", "/pods?watch=true&fieldSelector=metadata.name%3Dp")
event = json.loads(websocket.create_connection(place, sslopt=tls, subprotocols=["base64.binary.k8s.io"], timeout=30).recv())
print(event["type"], event["object"]["metadata"]["name"])
"#;

#[test]
pub fn pythons_client_runs_commands() {
    let packages = root().join(".tools/python");
    assert!(packages.join("kubernetes").exists(), "`scripts/setup.sh test` fetches Python's client");
    test_support::require_root!();
    let cluster = shell();
    let output = std::process::Command::new("python3")
        .args(["-c", PYTHON])
        .arg(cluster.data().join("admin.kubeconfig"))
        .env("PYTHONPATH", packages)
        .output()
        .expect("python runs");
    let (out, err) = texts(&output);
    let expected = "hello\ngot it 5\n404\nv4.channel.k8s.io\nchannel.k8s.io\n\
                    base64.binary.k8s.io [b'YXdha2UK']\nbinary.k8s.io [b'awake\\n']\n\
                    base64.channel.k8s.io [b'1', b'1aGVsbG8K']\nADDED p\n";
    assert_eq!(out, expected, "{err}{}", cluster.last_logs());
}
