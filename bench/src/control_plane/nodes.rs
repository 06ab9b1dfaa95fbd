//! Simulated nodes. Each has its own identity and connections, and sends the requests of a kubelet without running anything.

use std::{collections::HashSet, net::Ipv4Addr, sync::Arc, time::Duration};

use futures::{StreamExt, TryStreamExt, stream};
use http::Method;
use kube::Client;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::{Value, json};
use tokio::{sync::watch, task::JoinSet, time::MissedTickBehavior};

use crate::{
    cluster::{self, Cluster, PodWatch, core_path, send},
    deadline::{next_of, with_deadline},
    error::BenchError,
};

pub const PODS_PER_NODE: usize = 110;
pub const IMAGE: &str = "coracle.local/simulated:v1";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
const RENEW_INTERVAL: Duration = Duration::from_secs(10);
const CONCURRENT_REGISTRATIONS: usize = 16;

/// Registered nodes, which renew their Leases until this is dropped.
pub struct Nodes {
    nodes: Vec<Arc<Node>>,
    /// They end only with an error.
    tasks: JoinSet<Result<(), BenchError>>,
    /// The number of Pods whose Ready status the API server has acknowledged.
    ready_pods: watch::Sender<usize>,
    _open_files: RaisedFileLimit,
}

struct Node {
    name: String,
    ip: Ipv4Addr,
    client: Client,
}

impl Nodes {
    pub async fn register(cluster: &Cluster, count: usize) -> Result<Self, BenchError> {
        // Nothing connects to a simulated node. Its IP is a loopback address in case something tries.
        Self::register_in(cluster, Ipv4Addr::new(127, 1, 0, 0), count).await
    }

    /// Like [`Self::register`], with the node IPs that follow `subnet`.
    pub async fn register_in(cluster: &Cluster, subnet: Ipv4Addr, count: usize) -> Result<Self, BenchError> {
        let nodes = Vec::new();
        let tasks = JoinSet::new();
        let ready_pods = watch::Sender::new(0);
        let mut this = Self { nodes, tasks, ready_pods, _open_files: RaisedFileLimit::new() };

        let registrations = stream::iter((1..).take(count)).map(|number| Node::register(cluster, subnet, number));
        let mut registrations = registrations.buffer_unordered(CONCURRENT_REGISTRATIONS);
        while let Some((node, lease)) = registrations.try_next().await? {
            // Spread the renewals over their interval.
            let delay = RENEW_INTERVAL.mul_f64(this.nodes.len() as f64 / count as f64);
            let node = Arc::new(node);
            this.tasks.spawn(node.clone().renew(lease, delay));
            this.nodes.push(node);
        }
        Ok(this)
    }

    /// Opens each node's Pod watch. From now on, the nodes report their Pods as Ready.
    pub async fn run_pods(&mut self) -> Result<(), BenchError> {
        for node in &self.nodes {
            let selector = format!("fieldSelector=spec.nodeName%3D{}", node.name);
            let watch = PodWatch::open(&node.client, "/api/v1/pods", &selector).await?;
            self.tasks.spawn(node.clone().run_pods(watch, self.ready_pods.clone()));
        }
        Ok(())
    }

    /// Returns a future that waits until the nodes have reported `count` Pods as Ready.
    pub fn ready_pods(&self, count: usize) -> impl Future<Output = Result<(), BenchError>> + use<> {
        let mut ready = self.ready_pods.subscribe();
        async move {
            loop {
                let done = *ready.borrow_and_update();
                if done >= count {
                    return Ok(());
                }
                let changed = async { ready.changed().await.map_err(|error| BenchError::Other(error.to_string())) };
                with_deadline(&next_of("Ready Pods", done, count), changed).await?;
            }
        }
    }

    /// Awaits `work`, unless a node fails first.
    pub async fn during<T>(&mut self, work: impl Future<Output = Result<T, BenchError>>) -> Result<T, BenchError> {
        tokio::select! {
            result = work => result,
            Some(Ok(Err(error))) = self.tasks.join_next() => Err(BenchError::Other(format!("a simulated node failed: {error}"))),
        }
    }
}

impl Node {
    /// Creates the Node and its Lease, and also returns the Lease.
    async fn register(cluster: &Cluster, subnet: Ipv4Addr, number: u32) -> Result<(Self, Value), BenchError> {
        let name = format!("node-{number}");
        // Impersonation applies the Node authorizer, NodeRestriction and flow control, as a kubelet's certificate would.
        let mut config = cluster.config.clone();
        config.auth_info.impersonate = Some(format!("system:node:{name}"));
        config.auth_info.impersonate_groups = Some(vec!["system:nodes".to_owned()]);
        let ip = Ipv4Addr::from_bits(subnet.to_bits() + number);
        let node = Self { client: cluster::client(config)?, name, ip };

        let resources = json!({"cpu": "32", "memory": "128Gi", "pods": PODS_PER_NODE.to_string()});
        let ready = json!({"type": "Ready", "status": "True", "reason": "KubeletReady", "lastHeartbeatTime": now(), "lastTransitionTime": now()});
        let object = json!({
            "metadata": {"name": node.name, "labels": {"kubernetes.io/hostname": node.name, "kubernetes.io/os": "linux"}},
            "status": {
                "capacity": resources,
                "allocatable": resources,
                "conditions": [ready],
                "addresses": [{"type": "InternalIP", "address": ip}],
            },
        });
        node.send(Method::POST, "/api/v1/nodes", &object).await?;

        let spec = json!({"holderIdentity": node.name, "leaseDurationSeconds": 40, "renewTime": now_in_microseconds()});
        let lease = node.send(Method::POST, LEASES, &json!({"metadata": {"name": node.name}, "spec": spec})).await?;
        Ok((node, serde_json::from_str(&lease)?))
    }

    async fn send(&self, method: Method, path: &str, body: &Value) -> Result<String, BenchError> {
        send(&self.client, method, path, Some(body)).await
    }

    async fn renew(self: Arc<Self>, mut lease: Value, delay: Duration) -> Result<(), BenchError> {
        let mut ticks = tokio::time::interval_at(tokio::time::Instant::now() + delay, RENEW_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            lease["spec"]["renewTime"] = now_in_microseconds().into();
            lease = serde_json::from_str(&self.send(Method::PUT, &format!("{LEASES}/{}", self.name), &lease).await?)?;
        }
    }

    /// Patches the status of each new Pod, one at a time like a kubelet's status manager.
    async fn run_pods(
        self: Arc<Self>,
        mut watch: PodWatch,
        ready_pods: watch::Sender<usize>,
    ) -> Result<(), BenchError> {
        let mut started = HashSet::new();
        let mut pod_cidr = None;
        loop {
            let pod = watch.next().await?;
            if !started.insert(pod.name().to_owned()) {
                continue;
            }

            if started.len() == 1 {
                pod_cidr = self.pod_cidr().await?;
            }
            let ip = pod_cidr.map(|first| Ipv4Addr::from_bits(first.to_bits() + 1 + started.len() as u32));
            self.send(Method::PATCH, &core_path(&format!("pods/{}/status", pod.name())), &self.running_status(ip))
                .await?;
            ready_pods.send_modify(|count| *count += 1);
        }
    }

    /// The first IP of the node's Pod CIDR. In the userspace datapath, there are too few for every node.
    async fn pod_cidr(&self) -> Result<Option<Ipv4Addr>, BenchError> {
        let node = send(&self.client, Method::GET, &format!("/api/v1/nodes/{}", self.name), None).await?;
        let node: Value = serde_json::from_str(&node)?;
        Ok(node["spec"]["podCIDR"].as_str().and_then(|cidr| cidr.split('/').next()?.parse().ok()))
    }

    fn running_status(&self, ip: Option<Ipv4Addr>) -> Value {
        let now = now();
        let conditions = ["PodReadyToStartContainers", "Initialized", "ContainersReady", "Ready"]
            .map(|condition| json!({"type": condition, "status": "True", "lastTransitionTime": now}));
        let container = json!({
            "name": "c", "image": IMAGE, "imageID": IMAGE, "containerID": "simulated://c",
            "ready": true, "started": true, "restartCount": 0, "state": {"running": {"startedAt": now}},
        });
        json!({"status": {
            "phase": "Running", "startTime": now, "hostIP": self.ip, "podIP": ip,
            "conditions": conditions, "containerStatuses": [container],
        }})
    }
}

fn now() -> String {
    format_now("%Y-%m-%dT%H:%M:%SZ")
}

fn now_in_microseconds() -> String {
    format_now("%Y-%m-%dT%H:%M:%S%.6fZ")
}

#[expect(clippy::disallowed_methods, reason = "a node reports the real time")]
fn format_now(format: &str) -> String {
    jiff::Timestamp::now().strftime(format).to_string()
}

/// Raises the limit on open files for many connections. The old limit is restored on drop, since later clusters inherit it.
pub struct RaisedFileLimit(Rlimit);

impl RaisedFileLimit {
    pub fn new() -> Self {
        let limit = getrlimit(Resource::Nofile);
        // If this fails, so will a connection, with a clear error.
        let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
        Self(limit)
    }
}

impl Drop for RaisedFileLimit {
    fn drop(&mut self) {
        // Lowering the soft limit cannot fail.
        let _ = setrlimit(Resource::Nofile, self.0);
    }
}
