//! Exec and logs over the legacy WebSocket subprotocols that the upstream tests use.

use super::checklist::Checklist;
use crate::{cluster::root, linux, manifest::Pod};

/// Opens a Pod subresource with the given subprotocol and prints each message.
const CLIENT: &str = r#"
import sys, websocket
from kubernetes import client, config
config.load_kube_config(sys.argv[1])
own = client.Configuration.get_default_copy()
tls = {"ca_certs": own.ssl_ca_cert, "certfile": own.cert_file, "keyfile": own.key_file}
url = own.host.replace("https", "wss") + "/api/v1/namespaces/default/pods/p/" + sys.argv[2]
connection = websocket.create_connection(url, subprotocols=[sys.argv[3]], sslopt=tls, timeout=30)
while connection.connected:
    kind, data = connection.recv_data()
    if kind == websocket.ABNF.OPCODE_CLOSE:
        break
    print(data)
"#;

#[test]
fn legacy_subprotocols_are_supported() {
    let packages = root().join(".tools/python");
    assert!(packages.join("kubernetes").exists(), "`scripts/setup.sh test` fetches Python's client");
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let mut checklist = Checklist::for_test("websockets::legacy_subprotocols_are_supported");
    cluster.apply(&Pod::shell("p", &image, "Always", "echo container is alive; exec sleep 100000"));
    cluster.wait_for("condition=Ready", "pod/p");

    let connect = |path: &str, protocol: &str| {
        let output = std::process::Command::new("python3")
            .args(["-c", CLIENT])
            .arg(cluster.data().join("admin.kubeconfig"))
            .args([path, protocol])
            .env("PYTHONPATH", &packages)
            .output()
            .expect("run python");
        String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
    };
    let exec =
        connect("exec?stdout=1&stderr=1&container=c&command=echo&command=remote+execution+test", "channel.k8s.io");
    let case = "Pods should support remote command execution over websockets";

    // An empty message signals that the stream is open. This subprotocol sends no status on success.
    checklist.record(case, exec, "b'\\x01'\nb'\\x01remote execution test\\n'\n");
    let log = connect("log?container=c", "binary.k8s.io");
    let case = "Pods should support retrieving logs from the container over websockets";
    checklist.record(case, log, "b'container is alive\\n'\n");
    checklist.finish();
}
