//! A reboot clears the volumes in memory. Init containers run again when their Pod has lost what they set up, and only then.

use std::{fs, net::SocketAddr, process::Command};

use mount_utils::mounts::unmount_under;

use crate::{
    cluster::{Cluster, coracle},
    http::get_until_ok,
    linux,
    manifest::Pod,
};

const IN_MEMORY: &str = "emptyDir: {medium: Memory}";
const MOUNTS: &str = "volumeMounts: [{name: d, mountPath: /data}]";

/// Restarts the node while the server stays down.
fn reboot_offline(cluster: &mut Cluster) {
    cluster.kill();
    cluster.shut_down_node();
    unmount_under(cluster.data()).expect("unmount volumes");
    cluster.start_agent();
}

fn address(cluster: &Cluster) -> SocketAddr {
    cluster.wait_for("condition=Ready", "pod/app");
    SocketAddr::new(cluster.field("pod/app", ".status.podIP").parse().expect("an IP"), 8080)
}

fn wait_for_body(cluster: &Cluster, address: SocketAddr, path: &str, expected: &str) {
    cluster.poll(|| {
        let body = get_until_ok(address, path).0.body;
        if body == expected { Ok(()) } else { Err(body) }
    });
}

#[test]
fn wasm_init_container_runs_again_after_a_reboot_without_a_server() {
    test_support::require_root!();
    let mut cluster = Cluster::split();
    cluster.import("probe.wasm", "coracle.local/probe:v1");
    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");
    let init =
        format!("{{name: init, image: 'coracle.local/probe:v1', args: [write, /data/users, present], {MOUNTS}}}");
    cluster.apply(&Pod::http("app").data(IN_MEMORY).spec(format!("initContainers: [{init}]")));
    let address = address(&cluster);

    // A restart of only the runtime loses nothing.
    cluster.kill_runtime();
    wait_for_body(&cluster, address, "/cat/data/users", "present");
    let sandboxes = fs::read_dir(cluster.data().join("agent/runtime/sandboxes")).expect("list directory");
    assert_eq!(sandboxes.flatten().filter(|entry| entry.path().is_dir()).count(), 1);
    assert_eq!(cluster.field("pod/app", ".status.initContainerStatuses[0].restartCount"), "0");

    reboot_offline(&mut cluster);
    wait_for_body(&cluster, address, "/cat/data/users", "present");
    cluster.start();
    cluster.wait_for("jsonpath={.status.initContainerStatuses[0].restartCount}=1", "pod/app");
}

#[test]
fn secret_volume_is_not_on_disk_and_returns_after_a_reboot_without_a_server() {
    test_support::require_root!();
    check_secret_volume(&["env"]);
}

#[test]
fn rootless_secret_volume_is_not_on_disk_and_returns_after_a_reboot_without_a_server() {
    test_support::require_root!();
    check_secret_volume(&["unshare", "--map-user=1000", "--map-group=1000"]);
}

/// `wrapper` runs the agent.
fn check_secret_volume(wrapper: &[&str]) {
    const PASSWORD: &str = "correct-horse-battery";
    let agent = || {
        let plain = coracle();
        let mut command = Command::new(wrapper[0]);
        command.args(&wrapper[1..]).arg(plain.get_program());
        command.envs(plain.get_envs().filter_map(|(name, value)| Some((name, value?))));
        command
    };
    let mut cluster = Cluster::split();
    cluster.shut_down_node();
    cluster.start_agent_with(agent());

    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");
    cluster.kubectl(&["create", "secret", "generic", "db", &format!("--from-literal=password={PASSWORD}")]);
    // The inner mount makes the kubelet write a second copy.
    cluster.apply(&Pod::http("app").data("secret: {secretName: db}").volume_at("inner", "/data/inner", "emptyDir: {}"));
    let address = address(&cluster);
    wait_for_body(&cluster, address, "/cat/data/password", PASSWORD);
    let token = get_until_ok(address, "/cat/var/run/secrets/kubernetes.io/serviceaccount/token").0.body;

    cluster.kill();
    cluster.shut_down_node();
    let mut grep = Command::new("grep");
    let found = grep.args(["-rlF", "-e", PASSWORD, "-e", &token]).arg(cluster.data().join("agent")).output();
    assert_eq!(String::from_utf8_lossy(&found.expect("run grep").stdout), "");

    cluster.start_agent_with(agent());
    wait_for_body(&cluster, address, "/cat/data/password", PASSWORD);
}

#[test]
fn linux_init_container_sets_up_the_new_network_namespace_after_a_reboot_without_a_server() {
    test_support::require_root!();
    let (mut cluster, image) = linux::cluster_with(Cluster::split_with);
    let init = format!(
        "{{name: init, image: '{image}', command: [sh, -c, 'echo present >/data/users; ip route add blackhole 192.0.2.0/24'], \
        securityContext: {{capabilities: {{add: [NET_ADMIN]}}}}, {MOUNTS}}}"
    );
    let script = "ip route | grep -o blackhole >>/data/users; exec httpd -f -p 8080 -h /data";
    cluster
        .apply(&Pod::shell("app", &image, "Always", script).data(IN_MEMORY).spec(format!("initContainers: [{init}]")));
    let address = address(&cluster);
    wait_for_body(&cluster, address, "/users", "present\nblackhole\n");

    reboot_offline(&mut cluster);
    wait_for_body(&cluster, address, "/users", "present\nblackhole\n");
}
