//! Devices from device plugins and DRA drivers, which are pseudo-terminals here. These tests require root.

mod claims;
mod plugin;
mod plugins;

use std::{path::Path, time::Duration};

use plugin_api::{
    Client,
    pod_resources::{ContainerResources, GetRequest},
};
use test_support::Pty;

use crate::{cluster::Cluster, manifest::Pod};

/// The path of the device in a container.
const PORT: &str = "/dev/ttyUSB0";
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a Linux Pod that behaves like [`wasm_echo`].
fn linux_echo(name: &str, image: &str) -> Pod {
    let script = format!("exec 3<>{PORT}; echo opened; while read line <&3; do echo \"echo: $line\" >&3; done; exit 1");
    Pod::shell(name, image, "Always", &script)
}

/// Returns a Wasm Pod that writes each line from [`PORT`] back to it.
fn wasm_echo(name: &str, restart: &str) -> Pod {
    Pod::probe(name, &["echo-device", PORT]).restart(restart)
}

fn wait_for_log(cluster: &Cluster, pod: &str, text: &str) {
    cluster.poll(|| {
        let output = cluster.try_kubectl(&["logs", pod]);
        if String::from_utf8_lossy(&output.stdout).contains(text) { Ok(()) } else { Err(format!("{output:?}")) }
    });
}

/// Waits until the Pod's current container has opened its device, and exchanges a line with it.
fn assert_echoes(cluster: &Cluster, pod: &str, pty: &Pty) {
    wait_for_log(cluster, pod, "opened");
    pty.write_line(pod);
    assert_eq!(pty.read_line(), format!("echo: {pod}"));
}

fn wait_for_health(cluster: &Cluster, pod: &str, health: &str) {
    let path = ".status.containerStatuses[0].allocatedResourcesStatus[0].resources[0].health";
    cluster.wait_for(&format!("jsonpath={{{path}}}={health}"), &format!("pod/{pod}"));
}

/// Returns the first container of a Pod, according to the pod resources API.
fn pod_resources(kubelet_dir: &Path, pod: &str) -> ContainerResources {
    let request = GetRequest { pod_name: pod.to_owned(), pod_namespace: "default".to_owned() };
    let call = async { Client::new(kubelet_dir.join("pod-resources/kubelet.sock")).call(request, CALL_TIMEOUT).await };
    let response = tokio::runtime::Runtime::new().expect("start runtime").block_on(call).expect("get pod resources");
    response.pod_resources.expect("response has a Pod").containers.remove(0)
}
