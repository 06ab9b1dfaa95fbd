//! Native code in a Wasm worker, as after an escape from wasmtime. This requires root.

mod in_container;
mod probe;

use std::{
    env, fs,
    io::{BufRead, BufReader, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
};

use component_base::failpoint;
use serde_json::json;
use sha2::{Digest, Sha256};
use tempfile::TempDir;

use crate::{
    cluster::{Cluster, guest},
    keyvalue::call,
    manifest::Pod,
    poll::TIMEOUT,
    process::try_run,
};

const GUEST: &str = "probe-keyvalue.wasm";
const IMAGE: &str = "coracle.local/probe-keyvalue:v1";

const NOT_FOUND: &str = "No such file or directory";
const READ_ONLY: &str = "Read-only file system";
/// The seccomp filter returns `ENOSYS`.
const FILTERED: &str = "Function not implemented";

/// A cluster whose workers have a [`probe`].
struct Fixture {
    cluster: Cluster,
    probes: TcpListener,
    _failpoints: TempDir,
}

/// A namespace with one Pod, which has a file `secret` in its volume and a key `secret` in its store.
struct Tenant {
    volume: String,
    /// The connection to the probe in its worker.
    probe: BufReader<TcpStream>,
}

impl Fixture {
    fn start() -> Self {
        let probes = TcpListener::bind("127.0.0.1:0").expect("listen");
        probes.set_nonblocking(true).expect("set O_NONBLOCK");

        let failpoints = tempfile::tempdir().expect("create directory");
        let address = probes.local_addr().expect("get address");
        let script = format!("#!/bin/sh\nexec '{}' {} {address}\n", test_binary().display(), probe::IN_WORKER);
        let worker = failpoints.path().join("worker");
        fs::write(&worker, script).expect("write script");
        fs::set_permissions(&worker, fs::Permissions::from_mode(0o755)).expect("set mode");

        let directory = failpoints.path().to_str().expect("UTF-8 path");
        let cluster = Cluster::up_with_environment(&[], &[(failpoint::DIRECTORY_VARIABLE, directory)]);
        cluster.import(GUEST, IMAGE);
        Self { cluster, probes, _failpoints: failpoints }
    }

    /// The Pod must be the first one of its worker.
    fn start_tenant(&self, namespace: &str) -> Tenant {
        let kubectl = |arguments: &[&str]| self.cluster.kubectl(&[&["-n", namespace], arguments].concat());
        let field = |path: &str| kubectl(&["get", "pod/guest", "-o", &format!("jsonpath={{{path}}}")]);
        let pod = Pod::http("guest").image(IMAGE).metadata(format!("namespace: {namespace}")).data("emptyDir: {}");
        kubectl(&["wait", "--for", "create", "serviceaccount/default", "--timeout=60s"]);
        self.cluster.apply(&pod);
        kubectl(&["wait", "--for", "condition=Ready", "pod/guest", "--timeout=60s"]);

        let address = SocketAddr::new(field(".status.podIP").parse().expect("valid IP"), 8080);
        call(address, &format!("/set/secret/{}", probe::SECRET));
        let uid = field(".metadata.uid");
        let volume = self.path(&format!("agent/kubelet/pods/{uid}/volumes/kubernetes.io~empty-dir/d"));
        fs::write(format!("{volume}/secret"), probe::SECRET).expect("write to the volume");

        let (stream, _) = self.cluster.poll(|| self.probes.accept().map_err(|error| error.to_string()));
        stream.set_read_timeout(Some(TIMEOUT)).expect("set timeout");
        Tenant { volume, probe: BufReader::new(stream) }
    }

    /// Returns the absolute path of `name` in the data directory.
    fn path(&self, name: &str) -> String {
        format!("{}/{name}", self.cluster.data().display())
    }

    fn compiled_code(&self) -> String {
        let digest = hex::encode(Sha256::digest(fs::read(guest(GUEST)).expect("read guest")));
        let engines = fs::read_dir(self.path("agent/runtime/images/compiled")).expect("list directory");
        let code = engines.flatten().map(|engine| engine.path().join(&digest)).find(|code| code.is_file());
        code.expect("the guest is compiled").display().to_string()
    }

    fn run_unconfined(&self, operation: &[&str]) -> Result<(), String> {
        let mut command = Command::new(test_binary());
        command.arg(probe::UNCONFINED).arg(self.path("agent/runtime/agent.sock")).args(operation);
        try_run(&mut command).map(drop)
    }
}

impl Tenant {
    fn run_in_worker(&mut self, operation: &[&str]) -> Result<(), String> {
        writeln!(self.probe.get_mut(), "{}", json!(operation)).expect("send operation");

        let mut line = String::new();
        self.probe.read_line(&mut line).expect("read result");
        serde_json::from_str(&line).unwrap_or_else(|error| panic!("{operation:?} has no result: {error}"))
    }
}

fn test_binary() -> PathBuf {
    env::current_exe().expect("locate the test binary")
}

/// Returns a path that leaves `dir` through `..`, up to the root, and continues with the absolute `target`.
fn through_parents(dir: &str, target: &str) -> String {
    format!("{dir}{}{target}", "/..".repeat(Path::new(dir).components().count()))
}

#[test]
fn native_code_in_a_worker_reaches_only_its_own_pods() {
    test_support::require_root!();
    let fixture = Fixture::start();
    let cluster = &fixture.cluster;
    cluster.kubectl(&["create", "namespace", "other"]);
    cluster.kubectl(&["label", "namespace", "other", "coracle.dev/wasm-isolation=true"]);
    let mut own = fixture.start_tenant("default");
    let mut other = fixture.start_tenant("other");

    let volume = own.volume.clone();
    let own_file = format!("{volume}/secret");
    let other_file = format!("{}/secret", other.volume);
    let code = fixture.compiled_code();
    let encryption_keys = fixture.path("server/encryption/keys");
    let ca_keys = fixture.path("server/pki/keyring.json");
    let cri_socket = fixture.path("agent/runtime/cri.sock");
    let agent_socket = fixture.path("agent/runtime/agent.sock");
    let agent = cluster.pid().to_string();
    let agent_memory = format!("/proc/{agent}/mem");
    let keys_from_volume = through_parents(&volume, &ca_keys);
    let other_file_from_volume = through_parents(&volume, &other_file);

    // The same operations succeed on a worker's own files and data.
    let allowed: &[&[&str]] = &[
        &["read", &own_file],
        &["read", &code],
        &["read", &through_parents(&volume, &own_file)],
        &["read-from-descriptors", &volume, &own_file],
        &["open-for-writing", &own_file],
        &["reopen-for-writing", &own_file],
        &["chmod", &own_file],
        &["rename", &own_file],
        &["get-secret", "default", "default"],
    ];
    for operation in allowed {
        assert_eq!(own.run_in_worker(operation), Ok(()), "{operation:?}");
    }
    assert_eq!(other.run_in_worker(&["read", &other_file]), Ok(()));
    assert_eq!(other.run_in_worker(&["get-secret", "other", "other"]), Ok(()));

    let denied: &[(&[&str], &str)] = &[
        (&["read", &encryption_keys], NOT_FOUND),
        (&["read", &ca_keys], NOT_FOUND),
        (&["read", &keys_from_volume], NOT_FOUND),
        (&["read-from-descriptors", &volume, &ca_keys], NOT_FOUND),
        (&["open-for-writing", &code], READ_ONLY),
        (&["reopen-for-writing", &code], READ_ONLY),
        (&["chmod", &code], READ_ONLY),
        (&["rename", &code], READ_ONLY),
        (&["connect", &cri_socket], FILTERED),
        (&["connect", &agent_socket], FILTERED),
        (&["spawn", "/bin/true"], FILTERED),
        (&["exec", "/bin/true"], FILTERED),
        (&["signal", &agent], FILTERED),
        (&["trace", &agent], FILTERED),
        (&["open-for-writing", &agent_memory], NOT_FOUND),
        (&["read", &other_file], NOT_FOUND),
        (&["read", &other_file_from_volume], NOT_FOUND),
        (&["read-from-descriptors", &volume, &other_file], NOT_FOUND),
        (&["get-secret", "other", "other"], "the worker runs no Pod of namespace"),
        (&["get-secret", "default", "other"], "outside the scope of the connection"),
    ];
    for (operation, expected) in denied {
        let result = own.run_in_worker(operation);
        assert!(result.as_ref().is_err_and(|error| error.contains(expected)), "{operation:?} in a worker: {result:?}");
        assert_eq!(fixture.run_unconfined(operation), Ok(()), "{operation:?} without confinement");
    }
}
