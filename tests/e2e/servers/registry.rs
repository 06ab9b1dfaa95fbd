//! The cluster registry with several servers.

use std::fs;

use super::{Servers, agent::Agent};
use crate::{
    cluster::{coracle, guest},
    cluster_registry::counter_pod,
    ports::free_cidrs,
    process::succeeded,
};

/// The kubeconfig extension that lists all servers.
const SERVERS_EXTENSION: &str = "coracle.dev/servers";

/// Returns `counter-cli` with a custom section of 9 MiB, so that it is pushed in several chunks.
fn large_guest() -> Vec<u8> {
    let mut binary = fs::read(guest("counter-cli.wasm")).expect("read guest");
    // The section's ID, its size in LEB128, and a name of one byte.
    binary.extend([0, 0x80, 0x80, 0xc0, 0x04, 1, b'x']);
    binary.extend((2..9 << 20).map(|offset: u32| (offset % 251) as u8));
    binary
}

#[test]
fn acknowledged_push_survives_the_loss_of_the_receiving_server() {
    let (_slot, cidrs) = free_cidrs();
    let mut servers = Servers::form(0);
    servers.arguments = cidrs;
    servers.grow_to(3);
    let token = servers.token("agent");
    let dir = servers.dir.path().to_owned();
    fs::write(dir.join("app.wasm"), large_guest()).expect("write data");

    // Without the list of servers, the client uses server 0 only.
    let kubeconfig = fs::read_to_string(servers.data(0).join("admin.kubeconfig")).expect("read kubeconfig");
    assert!(kubeconfig.contains(SERVERS_EXTENSION));
    fs::write(dir.join("kubeconfig"), kubeconfig.replace(SERVERS_EXTENSION, "unused")).expect("write data");

    // Server 2 misses the push, and server 0 is lost right after it.
    servers.kill(2);
    servers.create(0, &["configmap", "after-election"]);
    let push = coracle().current_dir(&dir).args(["image", "push", "app.wasm", "--kubeconfig", "kubeconfig"]).output();
    servers.kill(0);
    let (image, _) = succeeded(push.expect("run command"));
    fs::remove_dir_all(servers.data(0)).expect("remove directory");
    servers.start(2, None);

    let token_file = servers.dir.path().join("agent-token");
    fs::write(&token_file, token).expect("write token");
    // The list includes the servers that are down.
    let _agent = Agent::join(&servers, &servers.ports, "node", &token_file);
    fs::write(dir.join("pod.yaml"), counter_pod("app", &image).to_string()).expect("write data");
    servers.create(1, &["-f", dir.join("pod.yaml").to_str().expect("valid string")]);
    servers.retry_kubectl(1, &["wait", "--for=jsonpath={.status.phase}=Succeeded", "pod/app", "--timeout=30s"]);

    // Server 2 catches up: it gets the manifest, the config and the layer.
    servers.poll(|| {
        let files = fs::read_dir(servers.data(2).join("server/registry/blobs/sha256")).into_iter().flatten().count();
        if files == 3 { Ok(()) } else { Err(format!("server 2 has {files} files")) }
    });
}
