//! A process that hangs is replaced: the runtime by its agent, and the agent by systemd.

use std::{net::SocketAddr, os::unix::net::UnixDatagram};

use rustix::process::Signal;
use serde_json::json;

use crate::{cluster::Cluster, http, plaintext::Plaintext, poll::TIMEOUT, process::signal};

const IMAGE: &str = "coracle.local/probe-http:v1";
const PASSWORD: &str = "correct-horse-battery-staple";

#[test]
fn frozen_runtime_is_replaced_and_resumes_its_http_containers() {
    let cluster = Cluster::up();
    cluster.import("probe-http.wasm", IMAGE);
    cluster.kubectl(&["create", "service", "clusterip", "db", "--tcp=5432"]);
    cluster.kubectl(&["create", "secret", "generic", "db", &format!("--from-literal=PASSWORD={PASSWORD}")]);
    let container = json!({"name": "c", "image": IMAGE, "envFrom": [{"secretRef": {"name": "db"}}]});
    let spec = json!({"restartPolicy": "Never", "containers": [container]});
    cluster.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web"}, "spec": spec}).to_string());
    cluster.wait_for("condition=Ready", "pod/web");
    cluster.kubectl(&["exec", "web", "--", "sh", "-c", "echo kept > /tmp/state"]);
    let pod = SocketAddr::new(cluster.field("pod/web", ".status.podIP").parse().expect("valid IP"), 8080);

    let frozen = cluster.runtime_pid();
    // A worker that is frozen too does not notice the exit of its runtime, and keeps its port.
    for pid in [frozen, cluster.worker_pid()] {
        signal(pid, Signal::STOP).expect("stop the process");
    }

    let body = |path| http::get_until_ok(pod, path).0.body;
    assert_eq!(body("/env/PASSWORD"), PASSWORD);
    assert_eq!(body("/env/DB_SERVICE_PORT"), "5432");
    assert_eq!(body("/cat/tmp/state"), "kept\n");
    assert_ne!(cluster.runtime_pid(), frozen);
    assert_eq!(
        Plaintext::new(PASSWORD).files(&cluster.data().join("agent/runtime/sandboxes")),
        [] as [&std::path::Path; 0]
    );
}

#[test]
fn systemd_watchdog_is_fed_after_start_up() {
    let dir = tempfile::tempdir().expect("create directory");
    let path = dir.path().join("notify");
    let socket = UnixDatagram::bind(&path).expect("bind socket");
    socket.set_read_timeout(Some(TIMEOUT)).expect("set timeout");

    // The sender blocks once a few messages are queued.
    let systemd = std::thread::spawn(move || {
        let messages = std::iter::repeat_with(|| {
            let mut message = [0; 64];
            let length = socket.recv(&mut message).expect("receive a notification");
            String::from_utf8_lossy(&message[..length]).into_owned()
        });
        messages.skip_while(|message| message != "READY=1").take(3).collect::<Vec<_>>()
    });

    let _cluster =
        Cluster::up_after_script(&format!("export NOTIFY_SOCKET={} WATCHDOG_USEC=600000", path.display()), &[]);
    assert_eq!(systemd.join().expect("no panic"), ["READY=1", "WATCHDOG=1", "WATCHDOG=1"]);
}
