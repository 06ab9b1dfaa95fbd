//! A Wasm and a Linux Deployment, each with a Service, an Ingress and one Pod per node.
//!
//! Their Pods have a readiness probe every second, and a grace period of 2 s.

use std::{
    collections::HashSet,
    net::SocketAddr,
    time::{Duration, Instant},
};

use http::Method;
use serde_json::json;

use super::site::{NAMES, NODES, Site};
use crate::{
    Arguments,
    cluster::{Cluster, PodSummary, Workload, core_path, from_json, group_path},
    containers::images::save_busybox,
    deadline::poll,
    error::BenchError,
    processes::Processes,
};

pub const WASM: &str = "wasm";
pub const LINUX: &str = "linux";
const LINUX_IMAGE: &str = "coracle.local/busybox:v1";
const GRACE_PERIOD_SECONDS: u32 = 2;

/// A Wasm Pod responds with its name, and a Linux Pod with an ID that changes when its container restarts.
pub struct App {
    /// Also the host of its Ingress.
    pub name: &'static str,
    /// The cluster IP, with the port of both the Service and the Pods.
    pub service: SocketAddr,
}

pub async fn deploy(arguments: &Arguments, site: &Site) -> Result<Vec<App>, BenchError> {
    let archive = site.file("busybox.tar");
    save_busybox(&archive, LINUX_IMAGE).map_err(BenchError::file(&archive))?;
    site.import(&archive, LINUX_IMAGE).await?;
    site.import(&arguments.guest, &arguments.image).await?;

    let port = arguments.port;
    let env = json!([{"name": "POD_NAME", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}]);
    let script = format!("cat /proc/sys/kernel/random/uuid > /index.html && exec httpd -f -p {port} -h /");
    let workloads = [
        (WASM, Workload::new(WASM, &arguments.image, port).container("env", env)),
        (LINUX, Workload::new(LINUX, LINUX_IMAGE, port).container("command", json!(["sh", "-c", script]))),
    ];

    let cluster = Cluster::connect(Some(site.kubeconfig()), Processes::All).await?;
    let mut apps = Vec::new();
    for (name, workload) in workloads {
        let probe = json!({"httpGet": {"path": "/", "port": port}, "periodSeconds": 1});
        let workload = workload.replicas(NODES).grace_period(GRACE_PERIOD_SECONDS).container("readinessProbe", probe);
        apps.push(App { name, service: cluster.deploy_with_cluster_ip(&workload).await? });

        let backend = json!({"service": {"name": name, "port": {"number": port}}});
        let rule = json!({"host": name, "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]}});
        let ingress = json!({"metadata": {"name": name}, "spec": {"rules": [rule]}});
        cluster.create(&group_path("networking.k8s.io/v1", "ingresses"), &ingress).await?;
    }
    cluster.explained(spread(site, &apps).await).await?;
    Ok(apps)
}

/// Waits until every node is schedulable and runs exactly one Ready Pod of each app.
pub async fn spread(site: &Site, apps: &[App]) -> Result<(), BenchError> {
    for name in NAMES {
        let schedulable = async || {
            let node = site.request(0, Method::GET, &format!("/api/v1/nodes/{name}")).await?;
            let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
            let is_ready = conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True");
            Ok((is_ready && node["spec"]["taints"][0].is_null()).then_some(()))
        };
        poll(&format!("{name} to be Ready and without taints"), schedulable).await?;
    }
    futures::future::try_join_all(apps.iter().map(|app| app.spread(site))).await.map(drop)
}

impl App {
    /// Lists the Pods that have not terminated.
    pub async fn pods(&self, site: &Site, through: usize) -> Result<Vec<PodSummary>, BenchError> {
        let phases = "status.phase!%3DFailed,status.phase!%3DSucceeded";
        let path = core_path(&format!("pods?labelSelector=app%3D{}&fieldSelector={phases}", self.name));
        let mut list = site.request(through, Method::GET, &path).await?;
        from_json(list["items"].take())
    }

    /// Returns the time from `fault` until all replicas are Ready on other nodes than `victim`.
    pub async fn until_replaced(&self, site: &Site, victim: usize, fault: Instant) -> Result<Duration, BenchError> {
        poll(&format!("a replacement of the {} Pod", self.name), async || {
            let pods = self.pods(site, (victim + 1) % NODES).await?;
            let elsewhere = pods.iter().filter(|pod| pod.is_ready() && pod.node() != NAMES[victim]).count();
            Ok((elsewhere >= NODES).then(|| fault.elapsed()))
        })
        .await
    }

    /// Deletes Pods that share a node. The scheduler prefers the empty node for their successors.
    async fn spread(&self, site: &Site) -> Result<(), BenchError> {
        poll(&format!("one {} Pod on each node", self.name), async || {
            let pods = self.pods(site, 0).await?;
            if pods.len() != NODES || pods.iter().any(|pod| !pod.is_ready() || pod.is_terminating()) {
                return Err(BenchError::Other(format!("the Pods have not settled: {pods:?}")));
            }

            let mut nodes = HashSet::new();
            let Some(surplus) = pods.iter().find(|pod| !nodes.insert(pod.node().to_owned())) else {
                return Ok(Some(()));
            };
            site.request(0, Method::DELETE, &core_path(&format!("pods/{}", surplus.name()))).await?;
            Ok(None)
        })
        .await
    }
}
