//! Streams over WebSocket as Kubernetes' tests open them: with its first protocols.

use super::list::Rows;
use crate::{
    cluster::root,
    linux::{self, pod},
};

/// Asks for a path with a protocol, and prints what comes in the messages.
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
fn kubernetes_first_protocols_are_spoken() {
    let packages = root().join(".tools/python");
    assert!(packages.join("kubernetes").exists(), "`scripts/setup.sh test` fetches Python's client");
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let mut rows = Rows::of("websockets::kubernetes_first_protocols_are_spoken");
    cluster.apply(&pod("p", &image, "Always", "echo container is alive; exec sleep 100000", ""));
    cluster.wait_for("condition=Ready", "pod/p");
    let talk = |path: &str, protocol: &str| {
        let output = std::process::Command::new("python3")
            .args(["-c", CLIENT])
            .arg(cluster.data().join("admin.kubeconfig"))
            .args([path, protocol])
            .env("PYTHONPATH", &packages)
            .output()
            .expect("python runs");
        String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
    };
    let exec = talk("exec?stdout=1&stderr=1&container=c&command=echo&command=remote+execution+test", "channel.k8s.io");
    let row = "Pods should support remote command execution over websockets";
    // An empty message first, which says that all is well; nothing of how it ended, which is well too.
    rows.show(row, exec, "b'\\x01'\nb'\\x01remote execution test\\n'\n");
    let log = talk("log?container=c", "binary.k8s.io");
    let row = "Pods should support retrieving logs from the container over websockets";
    rows.show(row, log, "b'container is alive\\n'\n");
    rows.end();
}
