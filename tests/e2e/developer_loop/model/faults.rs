//! Crashes and restarts, and the wait for the Pods to recover from them.

use std::{fs, net::SocketAddr};

use rustix::process::Signal;
use serde_json::Value;

use super::fleet::Host;
use crate::{cluster::Cluster, http, process::signal};

/// The port of every app.
const PORT: u16 = 8080;
/// The process name of a Go app.
const LINUX_PROGRAM: &str = "app";
/// The Pod label of the Linux target.
const LINUX_LABEL: &str = "coracle.dev/linux";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    RestartServer,
    KillServer,
    /// Kills all Wasm containers too.
    KillRuntime,
    KillLinuxContainers,
    /// Kills all processes, and removes their mounts and cgroups.
    Reboot,
}

/// Each fault with its weight.
pub const WEIGHTS: [(Host, Fault, u32); 7] = [
    (Host::Hub, Fault::RestartServer, 1),
    (Host::Hub, Fault::KillServer, 1),
    (Host::Hub, Fault::KillRuntime, 3),
    (Host::Hub, Fault::KillLinuxContainers, 4),
    (Host::Hub, Fault::Reboot, 3),
    (Host::Site, Fault::KillRuntime, 1),
    (Host::Site, Fault::Reboot, 2),
];

impl Fault {
    /// Returns once every Pod that was ready is ready again.
    pub fn inject(self, cluster: &mut Cluster) {
        let mut before = pods(cluster);
        before.retain(is_ready);

        match self {
            Self::RestartServer => {
                cluster.stop();
                cluster.start();
            }
            Self::KillServer => {
                cluster.kill();
                cluster.start();
            }
            Self::KillRuntime => cluster.kill_runtime(),
            Self::KillLinuxContainers if before.iter().any(has_long_backoff) => return,
            Self::KillLinuxContainers => kill_linux_containers(cluster),
            Self::Reboot => {
                cluster.kill();
                cluster.kill_runtime();
                cluster.host_resources().expect("the runtime has started").clear();
                cluster.start();
            }
        }

        cluster.poll(|| {
            for pod in pods(cluster) {
                if let Some(before) = before.iter().find(|before| before["metadata"]["uid"] == pod["metadata"]["uid"]) {
                    self.check_recovery(before, &pod)?;
                }
            }
            Ok(())
        });
    }

    /// A Pod's status stays ready until the kubelet has noticed the fault, so this also expects a new container and a response.
    fn check_recovery(self, before: &Value, pod: &Value) -> Result<(), String> {
        let name = &pod["metadata"]["name"];
        let must_restart = self == Self::Reboot || (self == Self::KillLinuxContainers && is_linux(pod));
        if !is_ready(pod) || (must_restart && container(pod)["containerID"] == container(before)["containerID"]) {
            return Err(format!("{name} has not recovered: {}", container(pod)));
        }

        let ip = pod["status"]["podIP"].as_str().and_then(|ip| ip.parse().ok()).expect("a ready Pod has an IP");
        http::get(SocketAddr::new(ip, PORT), "/").map_err(|error| format!("{name} does not respond: {error}"))?;
        Ok(())
    }
}

fn kill_linux_containers(cluster: &Cluster) {
    for pid in cluster.host_resources().expect("the runtime has started").processes() {
        if fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name.trim() == LINUX_PROGRAM) {
            // That of a terminating Pod may have exited.
            let _ = signal(pid, Signal::KILL);
        }
    }
}

/// The first restart of a container is immediate, and the second waits for 10 s. Later ones would stall the test.
fn has_long_backoff(pod: &Value) -> bool {
    is_linux(pod) && container(pod)["restartCount"].as_u64() > Some(1)
}

/// Lists the Pods of apps, without those of tasks and those that are terminating.
fn pods(cluster: &Cluster) -> Vec<Value> {
    let list = cluster.get(&["pods", "--selector=pod-template-hash"]);
    let pods = list["items"].as_array().into_iter().flatten();
    pods.filter(|pod| pod["metadata"]["deletionTimestamp"].is_null()).cloned().collect()
}

fn container(pod: &Value) -> &Value {
    &pod["status"]["containerStatuses"][0]
}

fn is_ready(pod: &Value) -> bool {
    container(pod)["ready"] == true
}

fn is_linux(pod: &Value) -> bool {
    pod["metadata"]["labels"][LINUX_LABEL].is_string()
}
